//! Appends. The primary of the region in which a file ends chooses each offset, and commits the data
//! there before it serves the next append. See decision 39.
//!
//! | module | purpose |
//! |---|---|
//! | `file_end` | finding the end of the whole appends; deciding an append that spans two regions |
//! | `place` | committing an append exactly once |

mod file_end;
mod place;

use std::rc::Rc;
use std::time::Duration;

use bb_context::authorize::check_capability;
use bb_partition::PartitionHost;
use bb_proto::meta::{RegionEnd, decode, encode};
use bb_proto::{Code, Commit, Failure, Fid, Rights};
use bb_runtime::boxed;
use bb_transport::{Incoming, Response};
use futures_util::future::LocalBoxFuture;

use self::file_end::FileEnd;
use crate::context::FileContext;
use crate::opens::{FileLock, FileLocks};
use crate::records::Records;

/// Limits the wait for a file's earlier appends, so that retries do not pile up during an outage.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves the appends to the files that end in a shard's regions.
pub struct Appends {
    ctx: FileContext,
    records: Rc<Records>,
    /// Serializes the appends to each file.
    locks: FileLocks,
}

impl Appends {
    pub(crate) fn new(ctx: FileContext, records: Rc<Records>) -> Self {
        Self { ctx, records, locks: FileLocks::default() }
    }

    /// Handles `Append`.
    ///
    /// # Errors
    /// Those of a commit. After [`Code::Busy`] or [`Code::Fenced`], an append is in doubt.
    #[inline(never)]
    pub fn serve_append<'a>(
        &'a self,
        host: &'a PartitionHost,
        request: Incoming,
    ) -> LocalBoxFuture<'a, Result<Response, Failure>> {
        boxed(|| async move {
            let partition = host.addressed(&request.header)?;
            let commit = Commit::decode(&request.body)
                .map_err(|error| Failure::new(Code::Invalid, error.to_string()))?;
            check_capability(&self.ctx.shared, &commit.capability, Rights::WRITE, &request.peer)?;
            let wanted = place::validate(&commit, partition.id())?;
            let fid = commit.capability.fid;
            let _lock = self.lock_end(fid).await?;
            let mut end =
                FileEnd::find(&self.ctx, &self.records, &partition, fid, wanted.offset).await?;
            end.check_known()?;
            let outcome = end.append(host, request, commit).await;
            Ok(Response::body(encode(&end.reply(outcome?))))
        })
    }

    /// Handles `RegionEnd`.
    ///
    /// # Errors
    /// The file has no record, or a partition is unavailable.
    #[inline(never)]
    pub fn serve_region_end<'a>(
        &'a self,
        host: &'a PartitionHost,
        request: &'a Incoming,
    ) -> LocalBoxFuture<'a, Result<Response, Failure>> {
        boxed(|| async move {
            let partition = host.addressed(&request.header)?;
            let RegionEnd { fid, offset, reserve } = decode(&request.body)?;
            let _lock = self.lock_end(fid.into()).await?;
            let end =
                FileEnd::find(&self.ctx, &self.records, &partition, fid.into(), offset).await?;
            if reserve > 0 {
                end.check_known()?;
            }
            let outcome = end.reserve(reserve).await?;
            Ok(Response::body(encode(&end.reply(outcome))))
        })
    }

    async fn lock_end(&self, fid: Fid) -> Result<FileLock, Failure> {
        let lock = self.ctx.rt.timeout(LOCK_TIMEOUT, self.locks.lock(fid)).await;
        lock.map_err(|_| Failure::new(Code::Busy, "earlier appends to the file are in progress"))
    }
}

//! Sets a file's times on the BFS and in its record.

use std::rc::Rc;

use bb_bfs::anchor::anchored;
use bb_bfs::{Times, confirmed};
use bb_partition::file::record::recorded_mtime;
use bb_partition::file::{FileChange, FileMutation};
use bb_partition::{Mutation, Partition};
use bb_proto::meta::{BfsStamp, FileTimes, NewTime};
use bb_proto::{Code, Failure, ServiceClass, TruncateEpoch};
use bb_runtime::boxed;
use futures_util::future::LocalBoxFuture;

use super::{Records, check_tenure};
use crate::context::{FileContext, fid_of, to_failure};
use crate::stamp::UNKNOWN_NS;

impl FileContext {
    /// Sets times with the caller's credentials.
    ///
    /// # Errors
    /// Those of utimensat(2).
    #[inline(never)]
    pub fn set_times_on_bfs<'a>(
        &'a self,
        request: &'a FileTimes,
    ) -> LocalBoxFuture<'a, Result<(), Failure>> {
        boxed(|| async move {
            let (caller, path) = (&request.credentials, anchored(&request.bfs_handle, b""));
            let now_ns = self.rt.wall().0;
            let ns = |time: Option<NewTime>| time.map(|time| time.ns.unwrap_or(now_ns));
            let times = Times { atime_ns: ns(request.atime), mtime_ns: ns(request.mtime) };
            let set = || match [request.atime, request.mtime] {
                [Some(NewTime { ns: None }), Some(NewTime { ns: None })] => {
                    self.bfs.touch(caller, &path)
                }
                _ => self.bfs.utimens(caller, &path, times),
            };
            confirmed(&*self.bfs, self.retry_if_stale(set).await).await.map_err(|e| to_failure(&e))
        })
    }
}

impl Records {
    /// Holds the file's lock until the stamp is refreshed. A stat or open in between would see an
    /// unexplained mtime, and put the file's dirty data in conflict.
    pub(crate) async fn set_times(
        &self,
        partition: &Rc<Partition>,
        request: &FileTimes,
    ) -> Result<(), Failure> {
        let fid = fid_of(&request.bfs_handle);
        let tenure = partition.tenure();
        let _lock = self.locks.lock(fid).await;
        check_tenure(partition, tenure)?;
        self.ctx.set_times_on_bfs(request).await?;
        // Without a record, the mtime on the BFS applies.
        let Some(record) = self.record(partition, fid) else { return Ok(()) };
        let found = self.ctx.retry_if_stale(|| self.ctx.bfs.stat(&request.bfs_handle)).await;
        let found = found.map_err(|error| to_failure(&error))?;
        let mtime_ns = request.mtime.and_then(|time| time.ns).unwrap_or(found.mtime_ns);
        let (epoch, mtime_ns) = (TruncateEpoch(0), recorded_mtime(mtime_ns));
        let raise = FileChange::RaiseSize { epoch, size: 0, mtime_ns };
        let is_changing =
            partition.has_pending(|m| matches!(m, Mutation::File(of) if of.fid == fid));
        let record = match self.record(partition, fid) {
            // The stamp is up to date, so its change can follow in the same log write.
            Some(now) if !is_changing && now.rare.is_none() && now.stamp.mtime_ns != UNKNOWN_NS => {
                let raise = Mutation::File(FileMutation { fid, change: raise });
                partition.submit_ahead(tenure, ServiceClass::Client, raise).await?;
                now
            }
            _ => match self.change_within(partition, tenure, fid, raise).await {
                // An eviction releases the lock before the log has applied it.
                Err(failure) if failure.kind() == Code::StaleFile => return Ok(()),
                result => result.map(|_| self.record(partition, fid).unwrap_or(record))?,
            },
        };
        if record.stamp.mtime_ns != UNKNOWN_NS {
            // Keep the old size, so that an out-of-band size change is still detected.
            let stamp = BfsStamp { size: record.stamp.size, mtime_ns: found.mtime_ns };
            self.change_within(partition, tenure, fid, FileChange::SetStamp { stamp }).await?;
        }
        // A direct write right after a change to the present time would leave the same mtime.
        let before = request.before.filter(|_| self.ctx.is_settled(found.mtime_ns));
        self.accept_own_change(partition, fid, before).await?;
        self.advance_ctime(partition, fid).await
    }
}

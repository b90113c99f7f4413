//! Tells a cache above the client whether a file has changed. See invariant 28 (read-only opens).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::rc::Rc;

use bb_proto::meta::{self, CHANGES_FILES_MAX, FileChanges, FileChangesReply};
use bb_proto::{Code, Fid, Kind, PartitionId};
use futures_channel::oneshot;

use super::File;
use crate::client::Inner;
use crate::connection::rpc::Request;
use crate::error::{Error, Result};

/// A file has the same number twice only if no writer has reported a change in between. A writer
/// reports each write within about a second, and before an unlock or a close returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangeNumber(NonZeroU64);

impl ChangeNumber {
    /// The number of a file that is cached under the lease of its tree. No server reaches it.
    pub(crate) const LEASED: Self = Self(NonZeroU64::MAX);

    pub(crate) fn from_wire(number: u64) -> Option<Self> {
        NonZeroU64::new(number).map(Self)
    }
}

struct Query {
    fid: Fid,
    answer: oneshot::Sender<Result<u64>>,
}

/// The queries that have yet to be sent. Those for one partition share a request.
#[derive(Default)]
pub(crate) struct ChangeQueries(RefCell<BTreeMap<PartitionId, Vec<Query>>>);

impl File {
    /// The file's number as of the latest open, lock or [poll](Self::poll_changes) through this
    /// open. Later reads see all changes before that. `None` if the file may be changing unnoticed.
    pub fn change_number(&self) -> Option<ChangeNumber> {
        self.current().change_number.get()
    }

    /// Brings the [change number](Self::change_number) up to date. Poll many files concurrently.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn poll_changes(&self) -> Result<()> {
        let Some(file) = self.unless_cached().await? else { return Ok(()) };
        let inner = file.inner();
        let number = ChangeNumber::from_wire(inner.query_changes(file.fid()).await?);
        if number.is_none() {
            // A new primary keeps a number only once it knows of an open.
            inner.reclaim_if_moved(&file.inode).await;
        }
        if file.change_number.replace(number) != number || number.is_none() {
            file.discard_cached_state();
        }
        Ok(())
    }
}

impl Inner {
    async fn query_changes(self: &Rc<Self>, fid: Fid) -> Result<u64> {
        let (answer, answered) = oneshot::channel();
        let partition = self.record_partition(fid);
        {
            let mut queries = self.change_queries.0.borrow_mut();
            let queue = queries.entry(partition).or_default();
            if queue.is_empty() {
                // The tasks that are ready run first, and add their queries.
                self.rt().spawn(self.clone().send_queries(partition));
            }
            queue.push(Query { fid, answer });
        }
        answered.await.unwrap_or_else(|_| Err(Error::errno_of(libc::ESHUTDOWN, "")))
    }

    async fn send_queries(self: Rc<Self>, partition: PartitionId) {
        let mut queries = self.change_queries.0.borrow_mut().remove(&partition).unwrap_or_default();
        while !queries.is_empty() {
            let batch = queries.split_off(queries.len().saturating_sub(CHANGES_FILES_MAX));
            let fids = batch.iter().map(|query| query.fid.into()).collect();
            let request = Request::new(Kind::FileChanges, meta::encode(&FileChanges { fids }));
            let reply = match self.rpc.call(partition, &request).await {
                Ok(reply) => meta::decode::<FileChangesReply>(&reply.body).map_err(Error::from),
                // An older server has no numbers.
                Err(error) if error.is(Code::Unsupported) => Ok(FileChangesReply::default()),
                Err(error) => Err(error),
            };
            for (at, query) in batch.into_iter().enumerate() {
                let number =
                    reply.as_ref().map(|reply| reply.numbers.get(at).copied().unwrap_or(0));
                // The caller may have given up.
                let _ = query.answer.send(number.map_err(Error::clone));
            }
        }
    }
}

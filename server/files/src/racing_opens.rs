//! Orders an open after an unlink that has already found the file closed.
//!
//! Such an unlink creates no hidden link, so the open would get a file that it cannot read. The
//! open that has created the file cannot follow the unlink, so it gets the deleted file, if that was
//! still empty.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_bfs::{BfsError, confirmed};
use bb_context::expiry_queue::{ExpiryQueue, Retention};
use bb_partition::Partition;
use bb_proto::meta::{BfsHandle, FileHandle};
use bb_proto::{Failure, Fid};
use bb_runtime::Instant;

use super::context::to_failure;
use super::service::FileService;

/// Longer than an open takes from its lookup to the file's partition.
const RETENTION: Retention = Retention { time: Duration::from_secs(10), min: 0, max: 16_384 };
/// An open waits no longer for an unlink, whose server may have failed.
const WAIT_MAX: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The closed files whose last link is being removed or was just removed.
#[derive(Default)]
pub(super) struct Removals {
    /// The start time, and whether the file's record showed it to be empty.
    began: RefCell<BTreeMap<Fid, (Instant, bool)>>,
    expiry: RefCell<ExpiryQueue<(Fid, Instant)>>,
}

impl Removals {
    pub fn begin(&self, fid: Fid, now: Instant, is_empty: bool) {
        let mut began = self.began.borrow_mut();
        self.expiry.borrow_mut().push(now, (fid, now), RETENTION, |(old, at)| {
            if began.get(&old).is_some_and(|removal| removal.0 == at) {
                began.remove(&old);
            }
        });
        began.insert(fid, (now, is_empty));
    }

    /// Notes that the file has survived.
    pub fn cancel(&self, fid: Fid) {
        self.began.borrow_mut().remove(&fid);
    }

    pub fn began(&self, fid: Fid) -> Option<Instant> {
        self.began.borrow().get(&fid).map(|removal| removal.0)
    }

    pub fn was_empty(&self, fid: Fid) -> bool {
        self.began.borrow().get(&fid).is_some_and(|removal| removal.1)
    }
}

impl FileService {
    /// Whether the handle of a file whose removal has begun no longer resolves.
    pub(super) async fn is_gone(&self, file: &BfsHandle) -> bool {
        let found = self.ctx.retry_if_stale(|| self.ctx.bfs.stat(file)).await;
        confirmed(&*self.ctx.bfs, found).await == Err(BfsError::Errno(libc::ESTALE))
    }

    /// Waits for the outcome of the removal that `began` before the open `handle` was registered.
    ///
    /// # Errors
    /// `StaleFile` if the file is gone. The open has then ended.
    pub(super) async fn await_removal(
        &self,
        partition: &Rc<Partition>,
        handle: &FileHandle,
        began: Instant,
    ) -> Result<(), Failure> {
        let (ctx, fid) = (&self.ctx, handle.capability.fid.into());
        let Some(file) = &handle.bfs_handle else { return Ok(()) };
        while !self.is_gone(file).await {
            if self.removals.began(fid).is_none() || ctx.rt.now() >= began + WAIT_MAX {
                return Ok(());
            }
            ctx.rt.sleep(POLL_INTERVAL).await;
        }
        self.opens.remove(fid, handle.open_id);
        if let Some(record) = self.records.record(partition, fid) {
            self.after_close(partition, fid, &record);
        }
        Err(to_failure(&BfsError::Errno(libc::ESTALE)))
    }
}

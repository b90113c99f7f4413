//! The locks of fcntl(2) and flock(2).

use std::ops::Range;
use std::time::Duration;

use bb_client::{Lock, LockConflict, LockOwner};
use fuser::{Errno, LockType};

use super::{FileCall, errno};

/// The kernel releases a flock(2) lock only after close(2) has returned. A non-blocking request
/// waits this long, so that a program which closes, reopens and locks a file does not meet its own
/// lock. HDF5 does that.
const RELEASE_DELAY: Duration = Duration::from_millis(200);

/// The last offset of a lock that extends to the end of the file.
const OFFSET_MAX: u64 = i64::MAX.cast_unsigned();

/// Converts the kernel's first and last offset.
pub const fn byte_range(first: u64, last: u64) -> Range<u64> {
    first..if last >= OFFSET_MAX { u64::MAX } else { last + 1 }
}

impl FileCall {
    /// Takes or releases a lock.
    pub async fn set_lock(
        self,
        owner: LockOwner,
        range: Range<u64>,
        kind: LockType,
        pid: u32,
        waits: bool,
    ) -> Result<(), Errno> {
        let (open, worker) = (self.open.clone(), self.worker.clone());
        if kind == LockType::Unlock {
            return worker
                .to_completion(async move {
                    if open.file.has_locks(owner) && open.is_cached && open.is_writable() {
                        // This writes back the pages of a mapping.
                        self.drop_unclaimed_pages().await;
                    }
                    open.file.unlock(owner, range).await.map_err(errno)
                })
                .await;
        }
        if let Some(node) = crate::mount::lock(&self.mount.nodes).get(open.node) {
            node.was_locked = true;
        }
        let patience = match owner {
            LockOwner::Flock(_) => RELEASE_DELAY,
            LockOwner::Fcntl(id) => {
                open.lock_owners.borrow_mut().insert(id);
                Duration::ZERO
            }
        };
        let lock = Lock { owner, range, exclusive: kind == LockType::Write, pid };
        open.file.lock(&lock, (!waits).then_some(patience)).await.map_err(errno)?;
        // The previous holder may have changed the file.
        self.drop_unclaimed_pages().await;
        Ok(())
    }

    /// Returns the first and last offset, the kind and the process of a conflicting lock.
    pub async fn test_lock(
        self,
        owner: u64,
        range: Range<u64>,
        kind: LockType,
    ) -> Result<(u64, u64, LockType, u32), Errno> {
        let lock = Lock {
            owner: LockOwner::Fcntl(owner),
            range,
            exclusive: kind == LockType::Write,
            pid: 0,
        };
        Ok(match self.open.file.test_lock(&lock).await.map_err(errno)? {
            None => (0, 0, LockType::Unlock, 0),
            Some(LockConflict { range, exclusive, pid, is_local, .. }) => {
                let kind = if exclusive { LockType::Write } else { LockType::Read };
                // Another host's process id would name an unrelated process here.
                (range.start, (range.end - 1).min(OFFSET_MAX), kind, if is_local { pid } else { 0 })
            }
        })
    }
}

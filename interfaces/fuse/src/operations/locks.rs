//! The locks of fcntl(2) and flock(2).

use std::ops::Range;
use std::time::Duration;

use bb_client::{Lock, LockConflict, LockOwner};
use fuser::Errno;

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
    /// Takes or releases a lock. `kind` is `F_RDLCK`, `F_WRLCK` or `F_UNLCK`.
    pub async fn set_lock(
        self,
        owner: LockOwner,
        range: Range<u64>,
        kind: i32,
        pid: u32,
        waits: bool,
    ) -> Result<(), Errno> {
        let (open, worker) = (self.open.clone(), self.worker.clone());
        if kind == libc::F_UNLCK {
            return worker
                .to_completion(async move {
                    if open.file.has_locks(owner) && open.is_cached && open.is_writable() {
                        // This writes back the pages of a mapping.
                        self.drop_cached_pages(0..u64::MAX).await;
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
        let lock = Lock { owner, range, exclusive: kind == libc::F_WRLCK, pid };
        open.file.lock(&lock, (!waits).then_some(patience)).await.map_err(errno)?;
        // The previous holder may have changed the file.
        self.drop_outdated_pages().await;
        Ok(())
    }

    /// Returns the first and last offset, the kind and the process of a conflicting lock.
    pub async fn test_lock(
        self,
        owner: u64,
        range: Range<u64>,
        kind: i32,
    ) -> Result<(u64, u64, i32, u32), Errno> {
        let lock = Lock {
            owner: LockOwner::Fcntl(owner),
            range,
            exclusive: kind == libc::F_WRLCK,
            pid: 0,
        };
        Ok(match self.open.file.test_lock(&lock).await.map_err(errno)? {
            None => (0, 0, libc::F_UNLCK, 0),
            Some(LockConflict { range, exclusive, pid, is_local, .. }) => {
                let kind = if exclusive { libc::F_WRLCK } else { libc::F_RDLCK };
                // Another host's process id would name an unrelated process here.
                (range.start, (range.end - 1).min(OFFSET_MAX), kind, if is_local { pid } else { 0 })
            }
        })
    }
}

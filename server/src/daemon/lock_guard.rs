//! Keeps a server that has stopped from exiting while it could still change the backing file system.

use std::pin::pin;

use bb_bfs::fencing::quiesce;
use bb_bfs::posix::PosixBfs;
use bb_runtime::uring::{self, IoDriver, UringOptions};

use super::service_manager;

/// Keeps the process's lock files open. Dropping it blocks until they may be released.
pub(super) struct LockGuard {
    bfs: PosixBfs,
    /// The server's own executor would go on running its tasks.
    executor: bb_runtime::Executor,
}

impl LockGuard {
    pub(super) fn new(bfs: PosixBfs) -> Result<Self, uring::UringError> {
        let options = UringOptions { driver: IoDriver::Epoll, ..UringOptions::for_reactor() };
        Ok(Self { bfs, executor: uring::executor(&options)?.0 })
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        let rt = self.executor.rt();
        self.executor.block_on(async {
            let mut done = pin!(quiesce(&rt, &self.bfs));
            while rt.timeout(service_manager::interval(), done.as_mut()).await.is_err() {
                service_manager::notify_quiescing();
            }
        });
    }
}

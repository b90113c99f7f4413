//! Batches directory fsyncs: concurrent callers for one directory share a single call.

use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use crate::BfsError;

/// Identifies a directory by device and inode.
pub(super) type DirectoryId = ((u32, u32), u64);

/// The fsync state of each directory that has waiters.
#[derive(Default)]
pub(super) struct DirFsyncBatcher {
    all: Mutex<BTreeMap<DirectoryId, Arc<DirFsync>>>,
}

#[derive(Default)]
struct DirFsync {
    state: Mutex<State>,
    ended: Condvar,
}

#[derive(Default)]
struct State {
    /// Number of fsyncs started. `ended` counts the completed ones. At most one is in flight.
    begun: u64,
    ended: u64,
    /// The number and error of the last failed fsync.
    failed: Option<(u64, BfsError)>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl DirFsyncBatcher {
    /// Returns after a call of `sync` that started after this call has completed. Among the callers
    /// that wait for the same `id`, only one runs `sync`.
    ///
    /// # Errors
    /// The error of that `sync` call or of a later one.
    pub fn sync(
        &self,
        id: DirectoryId,
        sync: impl Fn() -> Result<(), BfsError>,
    ) -> Result<(), BfsError> {
        let directory = lock(&self.all).entry(id).or_default().clone();
        let result = directory.wait(sync);
        let mut all = lock(&self.all);
        // Drop under the lock, so that the last caller sees that it is the last.
        drop(directory);
        if all.get(&id).is_some_and(|directory| Arc::strong_count(directory) == 1) {
            all.remove(&id);
        }
        result
    }
}

impl DirFsync {
    fn wait(&self, sync: impl Fn() -> Result<(), BfsError>) -> Result<(), BfsError> {
        let mut state = lock(&self.state);
        let needed = state.begun + 1;
        while state.ended < needed {
            if state.begun > state.ended {
                state = self.ended.wait(state).unwrap_or_else(PoisonError::into_inner);
                continue;
            }
            state.begun += 1;
            let number = state.begun;
            drop(state);
            let result = sync();
            state = lock(&self.state);
            state.ended = number;
            if let Err(error) = result {
                state.failed = Some((number, error));
            }
            self.ended.notify_all();
        }
        match &state.failed {
            Some((number, error)) if *number >= needed => Err(error.clone()),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::thread;
    use std::time::Duration;

    use super::*;

    const ID: DirectoryId = ((8, 1), 7);

    /// Simulates the duration of an fsync.
    fn sleep(time: Duration) {
        let nothing = Mutex::new(());
        drop(Condvar::new().wait_timeout(lock(&nothing), time));
    }

    #[test]
    fn shared_fsync_covers_all_earlier_changes() {
        let batcher = DirFsyncBatcher::default();
        // Entries created, entries covered by the last fsync, and number of fsyncs.
        let (created, durable, calls) = (AtomicU64::new(0), AtomicU64::new(0), AtomicU64::new(0));
        let one = || {
            for _ in 0..50 {
                let needed = created.fetch_add(1, Ordering::SeqCst) + 1;
                let sync = || {
                    let found = created.load(Ordering::SeqCst);
                    sleep(Duration::from_micros(200));
                    calls.fetch_add(1, Ordering::SeqCst);
                    durable.store(found, Ordering::SeqCst);
                    Ok(())
                };
                batcher.sync(ID, sync).expect("syncs");
                assert!(durable.load(Ordering::SeqCst) >= needed);
            }
        };
        thread::scope(|scope| (0..8).for_each(|_| drop(scope.spawn(one))));
        assert!(calls.into_inner() < 8 * 50, "calls are shared");
        assert!(lock(&batcher.all).is_empty(), "nothing is left behind");
    }

    #[test]
    fn error_reaches_its_waiters_but_not_later_callers() {
        let batcher = DirFsyncBatcher::default();
        let begun = AtomicU64::new(0);
        let failing = || {
            begun.fetch_add(1, Ordering::SeqCst);
            sleep(Duration::from_millis(5));
            Err(BfsError::Errno(libc::EIO))
        };
        thread::scope(|scope| {
            let threads: Vec<_> =
                (0..6).map(|_| scope.spawn(|| batcher.sync(ID, failing))).collect();
            for thread in threads {
                thread.join().expect("no panic").expect_err("all fail");
            }
        });
        assert!(begun.into_inner() <= 6);
        batcher.sync(ID, || Ok(())).expect("a later call gets its own result");
    }
}

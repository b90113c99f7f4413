//! Shares fsync errors among all writers of a file.
//!
//! The kernel reports a writeback error only to the next fsync on a descriptor, and then treats the
//! pages as clean. Several tasks may write parts of one file and fsync separately. An error that
//! one of them receives must therefore reach all of them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use bb_mutants::Mutant;
use bb_proto::Fid;
use bb_proto::meta::BfsHandle;
use bb_runtime::sync::Semaphore;

use super::{Bfs, BfsError};

/// Files that this process writes on the backing file system.
#[derive(Default)]
pub struct Writers {
    files: RefCell<BTreeMap<Fid, Weak<FileFsyncState>>>,
}

struct FileFsyncState {
    /// Allows one fsync at a time, because each must see the previous one's error.
    lock: Semaphore,
    /// Number of fsyncs started.
    begun: Cell<u64>,
    /// Number of failed fsyncs. `error` holds the last error.
    failed: Cell<u64>,
    error: RefCell<Option<BfsError>>,
}

/// One task's registration as a writer of a file.
pub struct WriterRegistration {
    file: Rc<FileFsyncState>,
    /// The failure count at registration. Earlier failures do not affect this writer.
    failures_before: u64,
}

impl Writers {
    /// Registers a writer. Call it before writing.
    pub fn begin(&self, fid: Fid) -> WriterRegistration {
        let mut files = self.files.borrow_mut();
        let file = files.get(&fid).and_then(Weak::upgrade).unwrap_or_else(|| {
            files.retain(|_, file| file.strong_count() > 0);
            let lock = Semaphore::new(1);
            let (begun, failed, error) = (Cell::new(0), Cell::new(0), RefCell::default());
            let file = Rc::new(FileFsyncState { lock, begun, failed, error });
            files.insert(fid, Rc::downgrade(&file));
            file
        });
        let failures_before = file.failed.get();
        WriterRegistration { file, failures_before }
    }
}

impl WriterRegistration {
    /// Makes this writer's data durable. One fsync serves all callers that arrived before it
    /// started.
    ///
    /// # Errors
    /// The error of this fsync, or of any other fsync of the file since this writer registered,
    /// because that may have concerned its data.
    pub async fn fsync(&self, bfs: &dyn Bfs, bfs_handle: &BfsHandle) -> Result<(), BfsError> {
        let FileFsyncState { lock, begun, failed, error } = &*self.file;
        let begun_at_call = begun.get();
        let _lock = lock.acquire(1).await;
        let mut own = Ok(());
        if begun.get() == begun_at_call {
            begun.set(begun_at_call + 1);
            own = bfs.fsync(bfs_handle).await;
            if let Err(fsync_error) = &own {
                failed.set(failed.get() + 1);
                *error.borrow_mut() = Some(fsync_error.clone());
            }
        }
        if failed.get() == self.failures_before || Mutant::OwnFsyncOnly.is_active() {
            return own;
        }
        error.borrow().clone().map_or(own, Err)
    }
}

//! Shares fsync errors among all writers of a file.
//!
//! The kernel reports a writeback error only to the next fsync on a descriptor, and then treats the
//! pages as clean. Several tasks may write parts of one file and fsync separately. An error that
//! one of them receives must therefore reach all of them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use bb_mutants::Mutant;
use bb_proto::Fid;
use bb_proto::meta::BfsHandle;

use super::{Bfs, BfsError};

/// Files that this process writes on the backing file system. Its shards share the descriptors, so
/// they share this table too.
#[derive(Clone, Default)]
pub struct Writers {
    files: Arc<Mutex<BTreeMap<Fid, Weak<FileFsyncState>>>>,
}

#[derive(Default)]
struct FileFsyncState {
    /// The last error. The lock allows one fsync at a time, because each must see the previous
    /// one's error.
    error: futures_util::lock::Mutex<Option<BfsError>>,
    /// Number of fsyncs started.
    begun: AtomicU64,
    /// Number of failed fsyncs.
    failed: AtomicU64,
}

/// One task's registration as a writer of a file.
pub struct WriterRegistration {
    file: Arc<FileFsyncState>,
    /// The failure count at registration. Earlier failures do not affect this writer.
    failures_before: u64,
}

impl Writers {
    /// Registers a writer. Call it before writing.
    pub fn begin(&self, fid: Fid) -> WriterRegistration {
        let mut files = self.files.lock().unwrap_or_else(PoisonError::into_inner);
        let file = files.get(&fid).and_then(Weak::upgrade).unwrap_or_else(|| {
            files.retain(|_, file| file.strong_count() > 0);
            let file = Arc::default();
            files.insert(fid, Arc::downgrade(&file));
            file
        });
        let failures_before = file.failed.load(Ordering::SeqCst);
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
        let FileFsyncState { error, begun, failed } = &*self.file;
        let begun_at_call = begun.load(Ordering::SeqCst);
        let mut error = error.lock().await;
        let mut own = Ok(());
        if begun.load(Ordering::SeqCst) == begun_at_call {
            begun.store(begun_at_call + 1, Ordering::SeqCst);
            own = bfs.fsync(bfs_handle).await;
            if let Err(fsync_error) = &own {
                failed.fetch_add(1, Ordering::SeqCst);
                *error = Some(fsync_error.clone());
            }
        }
        let has_failed = failed.load(Ordering::SeqCst) != self.failures_before;
        if !has_failed || Mutant::OwnFsyncOnly.is_active() {
            return own;
        }
        error.clone().map_or(own, Err)
    }
}

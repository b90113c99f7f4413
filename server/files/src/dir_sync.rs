//! Makes the directory entries of written files durable.
//!
//! Data acknowledged by close or fsync must be reachable after a power cut, so the file's directory
//! entry must be durable too. See invariant 8 (namespace operations). That takes an fsync of the
//! directory on the BFS.
//!
//! The fsync starts when a file is opened for writing. A close therefore need not wait for it, or
//! for a BFS that has become unavailable since. Files in one directory share an fsync. The open
//! supplies the path, so the entry is found with one lookup instead of by handle.
//!
//! If an fsync of a directory has no effect on the BFS, a metadata barrier takes its place, and the
//! files of all directories share it. See decision 12.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bb_bfs::{Bfs, BfsError, Touched, confirmed};
use bb_mutants::Mutant;
use bb_partition::Partition;
use bb_proto::meta::BfsHandle;
use bb_proto::{Failure, Fid};
use futures_channel::oneshot;

use super::context::{FileContext, to_failure};
use super::records::{Records, stale};

/// Minimum number of files cached as durable, at 16 bytes each. An evicted file costs one more
/// directory fsync.
const DURABLE_CACHE_LEN: usize = 1 << 15;

/// Tracks which files have a durable directory entry.
#[derive(Default)]
pub(super) struct DirSync {
    /// Files with a durable entry, in two generations: current and previous.
    durable: RefCell<[BTreeSet<Fid>; 2]>,
    /// Files whose directory fsync is in flight or queued, with the tasks that wait for it.
    pending: RefCell<BTreeMap<Fid, Vec<oneshot::Sender<bool>>>>,
    /// For each directory, the files queued for the fsync after the one in flight. `None` stands
    /// for the barrier.
    queued: RefCell<BTreeMap<Option<Vec<u8>>, Vec<QueuedFile>>>,
}

/// A file queued for a directory fsync.
struct QueuedFile {
    fid: Fid,
    directory: Vec<u8>,
    name: Vec<u8>,
    bfs_handle: BfsHandle,
}

/// True if names and removals become durable only through [`Bfs::commit_metadata`].
pub fn needs_barrier(bfs: &dyn Bfs) -> bool {
    !bfs.properties().fsyncs_directories && !Mutant::TrustDirectoryFsync.is_active()
}

/// The changes on which the names of these files depend. Their directories may be new too.
fn touched_by(files: Vec<QueuedFile>) -> Vec<Touched> {
    let mut directories = BTreeSet::new();
    let mut touched = Vec::new();
    for file in files {
        directories.insert(file.directory);
        touched.push(Touched::File(file.bfs_handle));
    }
    touched.extend(directories.into_iter().map(Touched::Lineage));
    touched
}

impl DirSync {
    /// Starts the directory fsync for a file that was opened for writing at `path`. Its close will
    /// need the entry to be durable.
    pub fn on_open(
        self: &Rc<Self>,
        ctx: &FileContext,
        fid: Fid,
        bfs_handle: BfsHandle,
        path: &[u8],
    ) {
        let Some(cut) = path.iter().rposition(|byte| *byte == b'/') else { return };
        let is_known = self.is_durable(fid) || self.pending.borrow().contains_key(&fid);
        if is_known || Mutant::ForgetName.is_active() {
            return;
        }
        self.pending.borrow_mut().insert(fid, Vec::new());
        let directory = (!needs_barrier(&*ctx.bfs)).then(|| path[..cut].to_vec());
        let wanted = QueuedFile {
            fid,
            directory: path[..cut].to_vec(),
            name: path[cut + 1..].to_vec(),
            bfs_handle,
        };
        let mut next = self.queued.borrow_mut();
        if let Some(others) = next.get_mut(&directory) {
            others.push(wanted);
            return;
        }
        next.insert(directory.clone(), vec![wanted]);
        let (this, task_ctx) = (self.clone(), ctx.clone());
        ctx.rt.spawn(async move { this.sync(&task_ctx, directory).await });
    }

    fn is_durable(&self, fid: Fid) -> bool {
        self.durable.borrow().iter().any(|files| files.contains(&fid))
    }

    fn add(&self, fid: Fid) {
        let [now, before] = &mut *self.durable.borrow_mut();
        if now.len() == DURABLE_CACHE_LEN {
            *before = std::mem::take(now);
        }
        now.insert(fid);
    }

    /// Fsyncs `directory` repeatedly until no file is queued for it.
    async fn sync(&self, ctx: &FileContext, directory: Option<Vec<u8>>) {
        loop {
            let wanted = self.queued.borrow_mut().get_mut(&directory).map(std::mem::take);
            let wanted = wanted.unwrap_or_default();
            if wanted.is_empty() {
                let queue = self.queued.borrow_mut().remove(&directory);
                assert!(queue.is_some(), "one task fsyncs each directory");
                return;
            }
            let fids: Vec<Fid> = wanted.iter().map(|file| file.fid).collect();
            let found = if let Some(directory) = &directory {
                let files = wanted.into_iter().map(|file| (file.name, file.bfs_handle));
                ctx.bfs.fsync_names(directory, files.collect()).await
            } else {
                // Each entry existed before its open reached this server.
                ctx.bfs.commit_touched(touched_by(wanted)).await.map(|()| vec![true; fids.len()])
            };
            // After an error, close retries by handle. That cannot mask the error, because a file
            // system whose journal write failed accepts no further writes.
            let found = found.unwrap_or_default();
            for (at, fid) in fids.into_iter().enumerate() {
                assert!(self.pending.borrow().contains_key(&fid), "a queued file is pending");
                self.complete(fid, found.get(at) == Some(&true));
            }
        }
    }

    fn complete(&self, fid: Fid, is_durable: bool) {
        if is_durable {
            self.add(fid);
        }
        let waiting = self.pending.borrow_mut().remove(&fid);
        for one in waiting.unwrap_or_default() {
            // The waiter may have been cancelled.
            let _ = one.send(is_durable);
        }
    }

    /// Waits for the fsync that the open started, if it is still pending. Returns true if the entry
    /// is durable.
    async fn wait_durable(&self, fid: Fid) -> bool {
        if self.is_durable(fid) {
            return true;
        }
        let receiver = self.pending.borrow_mut().get_mut(&fid).map(|waiting| {
            let (sender, receiver) = oneshot::channel();
            waiting.push(sender);
            receiver
        });
        match receiver {
            Some(receiver) => receiver.await.unwrap_or(false),
            None => false,
        }
    }

    /// Makes a file's inode and directory entry durable on the BFS. Does nothing for an unlinked
    /// file.
    ///
    /// # Errors
    /// A BFS error, or `StaleFile` if the file has no record.
    pub async fn make_name_durable(
        &self,
        ctx: &FileContext,
        records: &Records,
        partition: &Partition,
        fid: Fid,
    ) -> Result<(), Failure> {
        if Mutant::ForgetName.is_active() || self.wait_durable(fid).await {
            return Ok(());
        }
        let record = records.record(partition, fid).ok_or_else(stale)?;
        // The name of a file in a write-back tree is in the log.
        if record.rare().hidden || record.key.tree().is_some() {
            return Ok(());
        }
        // The file was renamed, was opened on another node or long ago, or the earlier fsync
        // failed.
        let named = if needs_barrier(&*ctx.bfs) {
            ctx.bfs.commit_metadata().await
        } else {
            let (bfs, bfs_handle) = (&ctx.bfs, records.bfs_handle(&record.key));
            match ctx.retry_if_stale(|| bfs.fsync_name(&bfs_handle)).await {
                // The file may still exist, and a client takes `StaleFile` to mean that it does
                // not. A sync of the whole file system covers its name wherever it is.
                Err(BfsError::Errno(libc::ESTALE)) => bfs.fsync_removals(None).await.map(drop),
                named => named,
            }
        };
        confirmed(&*ctx.bfs, named).await.map_err(|error| to_failure(&error))?;
        self.add(fid);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durable_cache_keeps_recent_files_and_is_bounded() {
        let names = DirSync::default();
        let last = 5 * DURABLE_CACHE_LEN as u128;
        for fid in 0..=last {
            names.complete(Fid(fid), true);
        }
        assert!((0..DURABLE_CACHE_LEN as u128).all(|back| names.is_durable(Fid(last - back))));
        assert!(!names.is_durable(Fid(0)));
        let count: usize = names.durable.borrow().iter().map(BTreeSet::len).sum();
        assert!(count <= 2 * DURABLE_CACHE_LEN);
    }
}

//! Pending removals: files that may have lost their last link.
//!
//! A file's buffered data is dropped only after the removal is durable on the BFS. Otherwise a
//! power cut could bring the name back without its data. This takes an fsync of the directory,
//! which runs in the background. Removals that arrive during one fsync share the next. If an fsync
//! of a directory has no effect on the BFS, all directories share a metadata barrier instead.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_bfs::Touched;
use bb_files::needs_barrier;
use bb_mutants::Mutant;
use bb_partition::Partition;
use bb_partition::session::{NamespaceIntent, Removal, SessionChange};
use bb_proto::meta::{BfsHandle, NamespaceOp};
use bb_proto::{Fid, SessionId};
use bb_runtime::sync::Semaphore;

use super::WriteThrough;

/// Maximum number of directory fsyncs in flight. Each occupies a BFS thread that clients also need.
const FSYNCS_IN_FLIGHT: u64 = 2;
/// Maximum number of drop notifications in flight. Each causes BFS calls at its receiver.
const NOTIFICATIONS_IN_FLIGHT: u64 = 32;
/// The least time between the starts of two fsyncs of one directory. The removals of an `rm -r` then
/// share fsyncs and log writes even on a fast BFS. A single removal does not wait.
const FSYNC_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct PendingRemovals {
    /// For each directory, the removals since its last fsync started. `None` stands for directories
    /// that are gone or no longer known, and for the barrier.
    queued: RefCell<BTreeMap<Option<Vec<u8>>, Vec<PendingRemoval>>>,
    fsyncs: Semaphore,
    notifications: Semaphore,
}

impl Default for PendingRemovals {
    fn default() -> Self {
        let (fsyncs, notifications) =
            (Semaphore::new(FSYNCS_IN_FLIGHT), Semaphore::new(NOTIFICATIONS_IN_FLIGHT));
        Self { queued: RefCell::default(), fsyncs, notifications }
    }
}

/// A removal to report to the file's partition. `partition` is the session's partition, which holds
/// the pending removal until then.
struct PendingRemoval {
    fid: Fid,
    removal: Removal,
    /// `None` if an earlier primary logged the removal. A power cut may have undone it since.
    directory: Option<Vec<u8>>,
    partition: Rc<Partition>,
    session: SessionId,
}

/// The file that an operation may remove a link to, and the path of that link.
pub(super) fn removal_of(intent: &NamespaceIntent) -> Option<(&BfsHandle, &[u8])> {
    match &intent.request.op {
        Some(NamespaceOp::Unlink(op)) => Some((intent.source.as_ref()?, &op.path)),
        Some(NamespaceOp::Rename(op)) if replaces(intent) => {
            Some((intent.victim.as_ref()?, &op.to))
        }
        _ => None,
    }
}

/// True if the operation is a rename that replaces its target.
fn replaces(intent: &NamespaceIntent) -> bool {
    match &intent.request.op {
        Some(NamespaceOp::Rename(op)) => op.flags == 0 && intent.victim != intent.source,
        _ => false,
    }
}

/// The changes of these removals, unless the directory of one is unknown.
fn touched_by(removed: &[PendingRemoval]) -> Option<Vec<Touched>> {
    let directories: Option<BTreeSet<_>> =
        removed.iter().map(|one| one.directory.clone()).collect();
    let files = removed.iter().map(|one| Touched::File(one.removal.bfs_handle.clone()));
    Some(directories?.into_iter().map(Touched::Directory).chain(files).collect())
}

impl WriteThrough {
    /// Queues a notification to a file's partition that the file may have lost its last link. The
    /// session table holds the removal until the notification is delivered. `directory` is `None`
    /// for a removal that an earlier primary logged.
    pub(super) fn queue_removal(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        session: SessionId,
        (fid, removal): (Fid, Removal),
        directory: Option<Vec<u8>>,
    ) {
        let partition = partition.clone();
        let queue = directory.clone().filter(|_| !needs_barrier(&*self.ctx.bfs));
        self.enqueue_removal(PendingRemoval { fid, removal, directory, partition, session }, queue);
    }

    fn enqueue_removal(self: &Rc<Self>, removed: PendingRemoval, directory: Option<Vec<u8>>) {
        let mut next = self.removals.queued.borrow_mut();
        if let Some(others) = next.get_mut(&directory) {
            others.push(removed);
            return;
        }
        next.insert(directory.clone(), vec![removed]);
        let this = self.clone();
        self.ctx.rt.spawn(async move { this.flush_removals(directory).await });
    }

    async fn flush_removals(self: &Rc<Self>, directory: Option<Vec<u8>>) {
        loop {
            // More removals may join the batch while this waits for a permit.
            let permit = self.removals.fsyncs.acquire(1).await;
            let removed = self.removals.queued.borrow_mut().get_mut(&directory).map(std::mem::take);
            let removed = removed.unwrap_or_default();
            if removed.is_empty() {
                self.removals.queued.borrow_mut().remove(&directory);
                return;
            }
            let next_at = self.ctx.rt.now() + FSYNC_INTERVAL;
            let is_durable = self.make_durable(directory.as_deref(), &removed).await;
            drop(permit);
            for one in removed {
                if is_durable {
                    let this = self.clone();
                    self.ctx.rt.spawn(async move { this.notify_removal(one).await });
                } else {
                    // The directory is gone. Join the batch that syncs the whole file system.
                    self.enqueue_removal(one, None);
                }
            }
            self.ctx.rt.sleep_until(next_at).await;
        }
    }

    /// Fsyncs `directory`, retrying on errors. Returns false if it no longer exists.
    async fn make_durable(&self, directory: Option<&[u8]>, removed: &[PendingRemoval]) -> bool {
        if Mutant::DropLooseRemoval.is_active() {
            return true;
        }
        loop {
            let flushed = if needs_barrier(&*self.ctx.bfs) {
                let barrier = match touched_by(removed) {
                    Some(touched) => self.ctx.bfs.commit_touched(touched),
                    None => self.ctx.bfs.commit_metadata(),
                };
                barrier.await.map(|()| true)
            } else {
                self.ctx.bfs.fsync_removals(directory).await
            };
            match flushed {
                Ok(is_durable) => return is_durable,
                Err(error) => {
                    tracing::warn!(%error, "cannot make removals durable on the BFS; will retry");
                }
            }
            self.ctx.rt.sleep(crate::RETRY_INTERVAL).await;
        }
    }

    async fn notify_removal(&self, removed: PendingRemoval) {
        let PendingRemoval { fid, removal, directory, partition, session } = removed;
        let is_resumed = directory.is_none();
        loop {
            let permit = self.removals.notifications.acquire(1).await;
            let Err(failure) = self.report_removal(fid, &removal, is_resumed).await else { break };
            drop(permit);
            tracing::warn!(%fid, %failure, "cannot drop the data of a deleted file; will retry");
            self.ctx.rt.sleep(crate::RETRY_INTERVAL).await;
        }
        // If this record is lost, the notification is repeated after a restart.
        let change =
            SessionChange::RemovalNotified { fid, had_evidence: removal.last_link.is_some() };
        let _ = self.log_no_wait(&partition, session, change).await;
    }
}

//! Connects syncs with the names of write-back trees. A requested sync also publishes its file, and
//! a pass syncs the files that it publishes.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;

use bb_files::FileService;
use bb_partition::Partition;
use bb_partition::region::mutation::Range;
use bb_proto::engine::FlushProgress;
use bb_proto::meta::{BfsHandle, Residency as Kind};
use bb_proto::{Code, Failure, Fid, PartitionId};
use bb_runtime::boxed;
use bb_runtime::sync::Notify;
use futures_util::future::{Either, LocalBoxFuture, select};

use super::ResidencyService;
use super::file_jobs::{FileJob, Origin};
use super::file_run::unless_cancelled;
use super::flush::may_need_sync;

/// Publishes names. The write-back trees implement it, because they depend on this module.
pub trait Publisher {
    /// Gives a file of a tree a backing file that a sync may change. The caller holds the file lock.
    fn claim_file<'a>(self: Rc<Self>, file: BfsHandle) -> LocalBoxFuture<'a, Result<(), Failure>>;

    /// Publishes the names of a file, if it is in a write-back tree.
    fn publish_file<'a>(self: Rc<Self>, file: BfsHandle)
    -> LocalBoxFuture<'a, Result<(), Failure>>;

    /// Publishes the trees whose roots are in `partition`, and adds to the progress of a flush.
    fn publish_trees(
        self: Rc<Self>,
        partition: PartitionId,
        progress: &RefCell<FlushProgress>,
    ) -> LocalBoxFuture<'_, ()>;
}

#[derive(Default)]
pub(super) struct Publishing {
    trees: OnceCell<Rc<dyn Publisher>>,
    /// The files whose requested sync has written their data, and waits for a pass.
    waiting: RefCell<BTreeSet<Fid>>,
    began: Notify,
}

impl Publishing {
    /// See [`Publisher::claim_file`].
    pub(super) async fn claim_backing(
        &self,
        files: &FileService,
        job: &FileJob,
    ) -> Result<(), Failure> {
        let record = job.quiescent_record()?;
        let Some(trees) = self.trees.get().filter(|_| record.key.tree().is_some()) else {
            return Ok(());
        };
        trees.clone().claim_file(files.records.bfs_handle(&record.key)).await?;
        // The file was rewritten since its conflict, and the tree keeps the other version beside it.
        if record.rare().conflict && record.stamp.size == 0 {
            job.change_file(bb_partition::file::FileChange::SetConflict { conflict: false })
                .await?;
        }
        Ok(())
    }

    /// Publishes the file of a requested sync that has succeeded, if it is in a write-back tree.
    pub(super) async fn publish_synced(
        &self,
        files: &FileService,
        job: &FileJob,
    ) -> Result<(), Failure> {
        let Publishing { trees, waiting, began } = self;
        let record = job.partition.file(job.fid).filter(|record| record.key.tree().is_some());
        let Some((trees, record)) = trees.get().zip(record).filter(|_| job.is_requested_sync())
        else {
            return Ok(());
        };
        let is_first = waiting.borrow_mut().insert(job.fid);
        assert!(is_first, "one sync of a file runs at a time");
        began.notify_all();
        let published = unless_cancelled(
            job,
            trees.clone().publish_file(files.records.bfs_handle(&record.key)),
        )
        .await;
        waiting.borrow_mut().remove(&job.fid);
        published?
    }

    /// See [`Publisher::publish_trees`].
    pub(super) async fn publish_trees(
        &self,
        partition: PartitionId,
        progress: &RefCell<FlushProgress>,
    ) {
        if let Some(trees) = self.trees.get() {
            trees.clone().publish_trees(partition, progress).await;
        }
    }
}

impl ResidencyService {
    /// Makes syncs and flushes publish the names of write-back trees.
    pub fn attach(&self, trees: Rc<dyn Publisher>) {
        assert!(self.publishing.trees.set(trees).is_ok(), "a shard has one set of trees");
    }

    /// Syncs a file for a pass, and returns the bytes written.
    #[inline(never)]
    pub fn sync_to_publish<'a>(
        self: &'a Rc<Self>,
        partition: &'a Rc<Partition>,
        fid: Fid,
        payer: Option<bb_proto::qos::Payer>,
    ) -> LocalBoxFuture<'a, Result<u64, Failure>> {
        boxed(|| async move {
            let Publishing { waiting, began, .. } = &*self.publishing;
            let is_synced = || waiting.borrow().contains(&fid);
            let Some(record) =
                partition.file(fid).filter(|record| may_need_sync(record) && !is_synced())
            else {
                return Ok(0);
            };
            if record.rare().truncating.is_none() {
                let _ = self.files.records.raise_to_regions(partition, fid, &record).await;
            }
            let mut job =
                FileJob::new(self.queue.new_op(), fid, partition.clone(), Kind::Sync, Range::ALL);
            job.origin = Origin::Flush;
            job.charge_to(payer);
            let job = self.queue.submit(&self.runner, job);
            // A requested sync that is ahead in the file's line keeps its turn until this pass
            // ends.
            let overtaken = async {
                while !is_synced() {
                    began.notified().await;
                }
            };
            match select(pin!(job.result()), pin!(overtaken)).await {
                // The record was evicted or dropped meanwhile.
                Either::Left((Err(failure), _))
                    if failure.kind() == Code::StaleFile && job.record().is_err() =>
                {
                    Ok(0)
                }
                Either::Left((result, _)) => result.map(|()| job.bytes_done.get()),
                Either::Right(_) => Ok(0),
            }
        })
    }
}

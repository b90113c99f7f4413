//! Drops a file's buffered data after its last link is removed.
//!
//! The data is dropped only when no client has the file open and there is positive evidence that
//! the file has no other name. `ESTALE` alone is none. See invariants 8 (namespace operations) and
//! 11 (BFS identity).

use std::rc::Rc;

use bb_bfs::{BfsError, confirmed};
use bb_mutants::Mutant;
use bb_partition::file::{FileChange, FileMutation, FileRecord};
use bb_partition::region::mutation::{RegionId, RegionMutation};
use bb_partition::{Mutation, Partition};
use bb_proto::meta::{BfsHandle, FileDrop, RegionName};
use bb_proto::{Code, Failure, Fid, Kind, RegionIndex, ServiceClass};
use bb_runtime::boxed;
use futures_util::future::LocalBoxFuture;

use super::Drops;
use super::retention::{REPLACEMENT_WAIT, may_retain};
use crate::context::{hidden_name, to_failure};
use crate::records::check_tenure;

/// The links that a file has on the BFS.
enum Links {
    /// The file was deleted.
    None,
    /// The hidden link is the only one.
    OnlyHidden,
    /// The file has a hidden link and a name.
    HiddenAndOther,
    /// The file has no hidden link. It has a name, or at least there is no evidence against that.
    Other,
}

impl Drops {
    pub(crate) async fn handle_last_unlink(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        request: &FileDrop,
    ) -> Result<(), Failure> {
        let fid = Fid::from(request.fid);
        if !request.last_link {
            self.removals.cancel(fid);
        }
        let tenure = partition.tenure();
        let _lock = self.records.lock(fid).await;
        self.records.identify(partition, fid, &request.bfs_handle).await?;
        // A former primary knows neither the record nor the opens, and would delete an open file.
        check_tenure(partition, tenure)?;
        let Some(record) = self.records.record(partition, fid) else {
            // The file is not open and has no buffered data. It may still have a hidden link: if it
            // was open at the unlink, the last close may have removed the record before this
            // request arrived.
            return self.remove_hidden(fid).await;
        };
        if self.records.bfs_handle(&record.key) != request.bfs_handle {
            return Ok(());
        }
        if self.opens.is_open(fid, self.ctx.rt.now()) && !record.rare().dropping {
            if request.last_link && !record.rare().deleted {
                self.records.change(partition, fid, FileChange::SetDeleted).await?;
            } else if !record.rare().hidden {
                self.records.change(partition, fid, FileChange::SetHidden { hidden: true }).await?;
            }
            // Drop the file after the grace period or at the last close.
            self.finish_later(partition, fid);
            return Ok(());
        }
        match self.drop_file(partition, fid, request.last_link).await {
            // The eviction of an unused record was already in the log.
            Err(failure) if failure.kind() == Code::StaleFile && partition.file(fid).is_none() => {
                check_tenure(partition, tenure)?;
                self.remove_hidden(fid).await
            }
            result => result,
        }
    }

    async fn remove_hidden(&self, fid: Fid) -> Result<(), Failure> {
        let removed = self.ctx.bfs.remove_hidden(&hidden_name(fid)).await;
        removed.map_err(|error| to_failure(&error))
    }

    /// Determines which links a file has. `last_link` is the evidence that Burstbay removed its
    /// last one.
    async fn links(
        &self,
        fid: Fid,
        bfs_handle: &BfsHandle,
        last_link: bool,
    ) -> Result<Links, Failure> {
        let bfs = &*self.ctx.bfs;
        if Mutant::DropBeforeBfsAgreed.is_active() {
            return Ok(Links::OnlyHidden);
        }
        if (Mutant::TrustUnmounted.is_active() || Mutant::TrustEstale.is_active())
            && bfs.stat(bfs_handle).await == Err(BfsError::Errno(libc::ESTALE))
        {
            return Ok(Links::None);
        }
        if last_link {
            // A link may have been created out of band at the moment of the removal.
            match confirmed(bfs, bfs.stat(bfs_handle).await).await {
                Err(BfsError::Errno(libc::ESTALE)) => return Ok(Links::None),
                Err(error) => return Err(to_failure(&error)),
                Ok(_) => {}
            }
        }
        let hidden = confirmed(bfs, bfs.hidden_file(&hidden_name(fid)).await).await;
        match hidden.map_err(|error| to_failure(&error))?.map(|file| file.links) {
            Some(1) => Ok(Links::OnlyHidden),
            Some(_) => Ok(Links::HiddenAndOther),
            // Another file system would lack the hidden link too.
            None => bfs.check().await.map(|()| Links::Other).map_err(|error| to_failure(&error)),
        }
    }

    /// Drops a file that is not open, provided that it has no name on the BFS. The caller holds the
    /// file lock.
    pub(super) async fn drop_file(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        fid: Fid,
        last_link: bool,
    ) -> Result<(), Failure> {
        assert!(self.records.is_locked(fid), "a drop needs the file lock");
        let Some(record) = self.records.record(partition, fid) else { return Ok(()) };
        let rare = record.rare();
        let is_in_tree = record.key.tree().is_some();
        let mut may_be_hidden = !is_in_tree;
        let mut is_postponed = false;
        if !rare.dropping {
            let bfs_handle = self.records.bfs_handle(&record.key);
            let links = match is_in_tree {
                true => Links::None,
                false => self.links(fid, &bfs_handle, last_link || rare.deleted).await?,
            };
            match links {
                Links::None => may_be_hidden = false,
                Links::OnlyHidden => {}
                links @ (Links::HiddenAndOther | Links::Other) => {
                    if matches!(links, Links::HiddenAndOther) {
                        self.remove_hidden(fid).await?;
                    }
                    if rare.hidden {
                        self.records
                            .change(partition, fid, FileChange::SetHidden { hidden: false })
                            .await?;
                    }
                    return Ok(());
                }
            }
            if may_be_hidden {
                // The file was open at its unlink, so that did not note it for its creator's open.
                self.removals.begin(fid, self.ctx.rt.now(), record.size == 0);
            }
            self.evictions.note_drop(fid, self.ctx.shared.tick());
            self.claims.borrow_mut().remove_file(fid);
            let has_diverged = rare.emptied || rare.conflict && may_retain(&record);
            if has_diverged {
                Box::pin(self.retain_diverged(partition, fid, &record)).await?;
            }
            is_postponed = !is_in_tree && may_retain(&record);
            let waits = is_postponed || has_diverged || rare.retention.is_some();
            if !may_be_hidden && !waits && self.drop_in_one_write(partition, fid).await? {
                return Ok(());
            }
            self.records.change(partition, fid, FileChange::DropBegin).await?;
        }
        // The hidden link is the evidence, so it is removed only after the decision is logged.
        if may_be_hidden {
            self.remove_hidden(fid).await?;
            // The hidden link has kept the handle valid since the drop began.
            self.evictions.note_drop(fid, self.ctx.shared.tick());
        }
        if is_postponed {
            self.delay_drop(partition, fid, REPLACEMENT_WAIT);
        }
        self.continue_drop(partition, fid).await
    }

    /// Logs all steps of a drop together, if the file's regions are all in the record's partition.
    /// The log keeps their order, so a crash leaves a drop that the next primary resumes. Returns
    /// false if the caller must take the steps one by one.
    async fn drop_in_one_write(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
    ) -> Result<bool, Failure> {
        let local_record = || {
            self.records
                .record(partition, fid)
                .filter(|record| self.is_local(partition, fid, record))
        };
        if local_record().is_none() {
            return Ok(false);
        }
        let tenure = partition.tenure();
        let begin = Mutation::File(FileMutation { fid, change: FileChange::DropBegin });
        partition.submit_ahead(tenure, ServiceClass::Client, begin).await?;
        // No later mutation can register a region, but an earlier one may be unapplied.
        let may_register = partition.has_pending(|mutation| match mutation {
            Mutation::File(of) => of.fid == fid && of.change != FileChange::DropBegin,
            Mutation::Region(RegionMutation::Open { id }) => id.fid == fid,
            _ => false,
        });
        let Some(record) = local_record().filter(|_| !may_register) else { return Ok(false) };
        self.drop_local_regions(partition, tenure, fid, &record).await.map(|()| true)
    }

    fn is_local(&self, partition: &Partition, fid: Fid, record: &FileRecord) -> bool {
        record.regions().all(|region| self.ctx.partition_of(fid, region) == partition.id())
    }

    async fn drop_local_regions(
        &self,
        partition: &Rc<Partition>,
        tenure: Option<u64>,
        fid: Fid,
        record: &FileRecord,
    ) -> Result<(), Failure> {
        for region in record.regions() {
            let (id, tick) = (RegionId { fid, region }, self.ctx.shared.tick());
            let mutation = Mutation::Region(RegionMutation::Drop { id, tick });
            partition.submit_ahead(tenure, ServiceClass::Client, mutation).await?;
        }
        self.records.change_within(partition, tenure, fid, FileChange::DropEnd).await?;
        self.evictions.forget(fid, &self.records.bfs_handle(&record.key)).await;
        Ok(())
    }

    /// Ends a logged drop. `record` was read after that, so it has all regions.
    pub(super) async fn drop_regions(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
        record: &FileRecord,
    ) -> Result<(), Failure> {
        self.evictions.note_drop(fid, self.ctx.shared.tick());
        if self.is_local(partition, fid, record) {
            return self.drop_local_regions(partition, partition.tenure(), fid, record).await;
        }
        let name = |region: RegionIndex| RegionName { fid: fid.into(), region: region.0 };
        self.ctx.notify_regions(Kind::RegionDrop, fid, record.regions(), name).await?;
        self.evictions.note_drop(fid, self.ctx.shared.tick());
        // If this record is lost, the next primary drops the regions again and logs it.
        self.records.change_no_wait(partition, fid, FileChange::DropEnd).await?;
        self.evictions.forget(fid, &self.records.bfs_handle(&record.key)).await;
        Ok(())
    }

    #[inline(never)]
    pub(crate) fn interrupt_and_drop<'a>(
        self: &'a Rc<Self>,
        partition: &'a Rc<Partition>,
        fid: Fid,
        interrupt: LocalBoxFuture<'a, Result<(), Failure>>,
    ) -> LocalBoxFuture<'a, Result<(), Failure>> {
        boxed(|| async move {
            let _lock = self.records.lock(fid).await;
            let is_changing = |record: FileRecord| {
                record.rare().sync.is_some() || record.rare().truncating.is_some()
            };
            if self.records.record(partition, fid).is_some_and(is_changing) {
                interrupt.await?;
            }
            self.drop_file(partition, fid, true).await
        })
    }
}

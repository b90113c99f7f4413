//! The last name of a file is gone: its data goes with it, once nobody has it open and the backing
//! file system agrees (rules 8 and 11). Also what goes on after a restart.

use std::rc::Rc;
use std::time::Duration;

use bb_proto::meta::{Binding, FileDrop, RegionName};
use bb_proto::{Code, Failure, Fid, Kind, RegionIndex};

use super::context::{hidden_name, refusal};
use super::service::FileService;
use crate::bfs::{BfsError, confirmed};
use crate::partition::Partition;
use crate::partition::file::{FileChange, FileRecord};
use crate::planted::{self, Planted};

/// Pause between attempts in the background.
const RETRY: Duration = Duration::from_secs(1);

impl FileService {
    pub(super) async fn last_name_gone(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        ask: &FileDrop,
    ) -> Result<(), Failure> {
        let fid = Fid::from(ask.fid);
        let _lock = self.locks.lock(fid).await;
        let Some(record) = self.record(partition, fid) else {
            // Nobody has it open, and nothing of it is here. But it may have been open when its name was
            // removed, and the last close, which forgot it, was faster than this.
            return self.remove_hidden(fid).await;
        };
        if self.binding(&record.key) != ask.binding {
            return Ok(());
        }
        if self.opens.is_open(fid, self.parts.rt.now()) && !record.rare().dropping {
            if !record.rare().hidden {
                self.change(partition, fid, FileChange::SetHidden { hidden: true }).await?;
            }
            // After the grace, or with the last close.
            self.finish_later(partition, fid);
            return Ok(());
        }
        self.drop_file(partition, fid).await
    }

    async fn remove_hidden(&self, fid: Fid) -> Result<(), Failure> {
        let removed = self.parts.bfs.remove_hidden(&hidden_name(fid)).await;
        removed.map_err(|error| refusal(&error))
    }

    /// Whether a file has any name on the backing file system, a hidden one included.
    async fn has_name(&self, binding: &Binding) -> Result<bool, Failure> {
        let mut found = self.parts.bfs.stat(binding).await;
        if !planted::is(Planted::TrustUnmounted) {
            // An unmounted one says of every file that it is no more.
            found = confirmed(&*self.parts.bfs, found).await;
        }
        match found {
            // Only this says so; any other error says nothing.
            Err(BfsError::Errno(libc::ESTALE)) => Ok(false),
            _ if planted::is(Planted::DropBeforeBfsAgreed) => Ok(false),
            Err(error) => Err(refusal(&error)),
            Ok(_) => Ok(true),
        }
    }

    /// Drops a file that nobody has open, if it has no name on the backing file system. The file
    /// is locked.
    pub(super) async fn drop_file(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
    ) -> Result<(), Failure> {
        let Some(record) = self.record(partition, fid) else { return Ok(()) };
        if !record.rare().dropping {
            let binding = self.binding(&record.key);
            if self.has_name(&binding).await? {
                // Perhaps only the hidden one.
                self.remove_hidden(fid).await?;
                if self.has_name(&binding).await? {
                    // Another name, or a link made behind our back.
                    if record.rare().hidden {
                        self.change(partition, fid, FileChange::SetHidden { hidden: false })
                            .await?;
                    }
                    return Ok(());
                }
            }
            self.change(partition, fid, FileChange::DropBegin).await?;
        }
        // Read again: a region may have been registered while the backing file system was asked.
        let Some(record) = self.record(partition, fid) else { return Ok(()) };
        let name = |region: RegionIndex| RegionName { fid: fid.into(), region: region.0 };
        self.parts.tell_regions(Kind::RegionDrop, fid, record.regions(), name).await?;
        // If it is lost, the next primary drops the regions once more, and ends it.
        self.change_in_passing(partition, fid, FileChange::DropEnd).await
    }

    /// Finishes in the background what a file's record says is not finished; leaves it to the next
    /// primary when this node's tenure ends.
    pub(super) fn finish_later(self: &Rc<Self>, partition: &Rc<Partition>, fid: Fid) {
        let Some(tenure) = partition.tenure() else { return };
        if !self.at_work.borrow_mut().insert((fid, tenure)) {
            return;
        }
        let (this, partition) = (self.clone(), partition.clone());
        self.parts.rt.spawn(async move {
            loop {
                // The grace begins again with each partition that this node takes over. Meanwhile
                // there may be a truncate to finish.
                if this.waits_for_grace(&partition, fid) {
                    this.parts.rt.sleep(RETRY).await;
                    continue;
                }
                let turn = this.finishing.acquire(1).await;
                if this.waits_for_grace(&partition, fid) {
                    continue;
                }
                let Err(failure) = this.finish(&partition, tenure, fid).await else { break };
                drop(turn);
                if failure.kind() != Code::Busy {
                    tracing::warn!(%fid, %failure, "a file's change is not finished; trying again");
                }
                this.parts.rt.sleep(RETRY).await;
            }
            this.at_work.borrow_mut().remove(&(fid, tenure));
        });
    }

    /// True while clients may yet show that they have a file open that lost its last name, and there is
    /// nothing else to be finished: for a truncate they wait.
    fn waits_for_grace(&self, partition: &Partition, fid: Fid) -> bool {
        let only_hidden = |record: FileRecord| {
            let rare = record.rare();
            rare.hidden && !rare.dropping && rare.truncating.is_none()
        };
        self.parts.rt.now() < self.opens.grace_until()
            && self.record(partition, fid).is_some_and(only_hidden)
    }

    /// One attempt. An open file without name is left to its last close.
    async fn finish(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        tenure: u64,
        fid: Fid,
    ) -> Result<(), Failure> {
        let _lock = self.locks.lock(fid).await;
        if partition.tenure() != Some(tenure) {
            return Ok(());
        }
        let Some(record) = self.record(partition, fid) else { return Ok(()) };
        if !record.rare().dropping {
            self.finish_truncate(partition, fid).await?;
        }
        let rare = record.rare();
        if rare.dropping {
            return self.drop_file(partition, fid).await;
        }
        if !rare.hidden || self.opens.is_known(fid) {
            return Ok(());
        }
        if self.opens.is_open(fid, self.parts.rt.now()) {
            // A grace has begun while this waited for the file's turn; no close will come for it.
            return Err(Failure::new(Code::Busy, "somebody may yet show that he has it open"));
        }
        self.drop_file(partition, fid).await
    }

    /// After replay: goes on with what the process before left unfinished in a partition.
    pub fn resume(self: &Rc<Self>, partition: &Rc<Partition>) {
        let unfinished: Vec<Fid> = {
            let state = partition.state();
            let files = state.files.iter().filter(|(_, record)| {
                let rare = record.rare();
                rare.truncating.is_some() || rare.hidden || rare.dropping
            });
            files.map(|(fid, _)| fid).collect()
        };
        for fid in unfinished {
            self.finish_later(partition, fid);
        }
    }
}

//! Passes that an administrator requests. They run one after another.
//!
//! A pass lives in this process's memory. The caller that waits for it starts the unfinished
//! partitions again after a restart or failover.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bb_proto::scrub::{PartitionScrub, ScrubCounts, ScrubProgressReply};
use bb_proto::{Code, Failure, PartitionId};

use super::Scrubber;
use super::walk::Walker;
use crate::redundancy::{is_expendable, is_lost};

/// The number of passes that are kept, finished or not.
const PASSES_MAX: usize = 8;

/// This node's part of a requested pass.
pub(super) struct Pass {
    id: u64,
    partitions: BTreeMap<PartitionId, PartitionScrub>,
    /// The partitions that are not done.
    queue: BTreeSet<PartitionId>,
}

impl Pass {
    pub(super) fn pending(&self) -> usize {
        self.queue.len()
    }
}

impl Scrubber {
    /// Starts the pass `id` on those of `partitions` that this node serves, or on all that it serves
    /// if the list is empty. Partitions that the pass already has are not checked again.
    ///
    /// # Errors
    /// [`Code::Busy`] if too many passes are unfinished.
    pub fn start(&self, id: u64, partitions: &[u32]) -> Result<(), Failure> {
        let mut passes = self.passes.borrow_mut();
        if passes.iter().all(|pass| pass.id != id) {
            if passes.len() >= PASSES_MAX {
                let Some(finished) = passes.iter().position(|pass| pass.queue.is_empty()) else {
                    let detail = format!("{PASSES_MAX} scrub passes are already queued");
                    return Err(Failure::new(Code::Busy, detail));
                };
                passes.remove(finished);
            }
            passes.push_back(Pass { id, partitions: BTreeMap::new(), queue: BTreeSet::new() });
        }
        let pass = passes.iter_mut().find(|pass| pass.id == id).expect("found or added above");
        let wanted: BTreeSet<u32> = partitions.iter().copied().collect();
        for partition in self.host.partitions() {
            let number = partition.id();
            let is_wanted = wanted.is_empty() || wanted.contains(&number.0);
            if is_wanted && !pass.partitions.contains_key(&number) {
                let totals = partition.state().pgs.totals();
                let total_bytes = totals.allocated_bytes + totals.inline_bytes;
                let entry =
                    PartitionScrub { partition: number.0, total_bytes, ..Default::default() };
                pass.partitions.insert(number, entry);
                pass.queue.insert(number);
            }
        }
        self.requested.notify_all();
        Ok(())
    }

    /// This node's part of the pass `id`, and the repairs that are outstanding here.
    pub fn progress(&self, id: u64) -> ScrubProgressReply {
        let mut reply = ScrubProgressReply::default();
        if let Some(pass) = self.passes.borrow().iter().find(|pass| pass.id == id) {
            reply.partitions = pass.partitions.values().copied().collect();
        }
        let map = self.env.shared.map();
        for partition in self.host.partitions() {
            reply.served.push(partition.id().0);
            let pgs = &partition.state().pgs;
            for (pg, corrupt) in pgs.corrupt() {
                let Some(pg) = pgs.find_at_home(pg).filter(|pg| pg.is_live_at_home()) else {
                    continue;
                };
                if is_lost(&map, &pg.descriptor, corrupt)
                    && !is_expendable(&map, &partition.state(), pg)
                {
                    reply.lost_groups += 1;
                    reply.lost_blocks += u64::from(corrupt.count_ones());
                } else {
                    reply.repairable_blocks += u64::from(corrupt.count_ones());
                }
            }
        }
        reply
    }

    pub(super) async fn run_requested(self: Rc<Self>) {
        loop {
            let requested = self.requested.notified();
            let next = self.passes.borrow().iter().find(|p| !p.queue.is_empty()).map(|p| p.id);
            match next {
                Some(id) => self.run_pass(id).await,
                None => requested.await,
            }
        }
    }

    async fn run_pass(&self, id: u64) {
        let mut walker = Walker::requested(self);
        while let Some(number) = self.with_pass(id, |pass| pass.queue.first().copied()).flatten() {
            let add = |counts| {
                self.with_pass(id, |pass| {
                    pass.partitions.entry(number).and_modify(|entry| entry.counts += counts);
                });
            };
            let is_done = match self.host.partition(number) {
                Some(partition) => walker.walk(&partition, |_| true, add).await,
                None => false,
            };
            self.with_pass(id, |pass| {
                pass.queue.remove(&number);
                if is_done {
                    pass.partitions.entry(number).and_modify(|entry| entry.done = true);
                } else {
                    pass.partitions.remove(&number);
                }
            });
        }
        let mut counts = ScrubCounts::default();
        self.with_pass(id, |pass| {
            pass.partitions.values().for_each(|entry| counts += entry.counts);
        });
        tracing::info!(?counts, "finished the requested scrub of this node's partitions");
        self.record_pass(counts);
    }

    fn with_pass<T>(&self, id: u64, action: impl FnOnce(&mut Pass) -> T) -> Option<T> {
        self.passes.borrow_mut().iter_mut().find(|pass| pass.id == id).map(action)
    }
}

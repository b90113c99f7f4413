//! Counts a shard's files of a scratch directory, and removes those that were used least recently.
//!
//! An eviction is an ordinary unlink, so a reader that has opened the file keeps all of it.

use std::collections::BinaryHeap;
use std::ops::Bound::{Excluded, Unbounded};
use std::rc::Rc;

use bb_partition::names::mutation::{Local, NameChange};
use bb_partition::names::records::Inode;
use bb_partition::region::mutation::RegionId;
use bb_proto::scratch::{IdleFile, Survey, SurveyAction, SurveyReply};
use bb_proto::{Code, Failure, RegionIndex, ServiceClass};
use futures_util::{StreamExt, stream};

use super::reads::CLOCK_SKEW_MAX_NS;
use super::{Hosted, NameHost, mutation};
use crate::write_back::busy;
use crate::write_back::view::View;

/// The inodes that a search examines without yielding.
const SEARCH_BATCH: usize = 2_000;
/// These share their log writes.
const EVICTIONS_IN_FLIGHT: usize = 64;
/// When the memory for names is full, this part of a shard's files is evicted.
const NAMES_DIVISOR: usize = 16;

/// A closed file, ordered by its last use.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    file: IdleFile,
    inode: u64,
    /// The index of its partition among those that were searched.
    place: usize,
}

/// The `count` closed files that were used least recently, and no later than `until_ns`.
async fn oldest(places: &[Hosted], count: usize, until_ns: i64) -> Vec<Candidate> {
    let mut found = BinaryHeap::new();
    for (place, hosted) in places.iter().enumerate() {
        let mut after = Some(0);
        while let Some(start) = after.take() {
            {
                let state = hosted.partition.state();
                let inodes = state.names.tree(hosted.id()).inodes();
                let batch = inodes.range((Excluded(start), Unbounded)).take(SEARCH_BATCH);
                for (examined, (number, inode)) in (1..).zip(batch) {
                    after = (examined == SEARCH_BATCH).then_some(*number);
                    let file = hosted.idle(*number, inode).filter(|file| file.used_ns <= until_ns);
                    found.extend(file.map(|file| Candidate { file, inode: *number, place }));
                    if found.len() > count {
                        found.pop();
                    }
                }
            }
            hosted.view.trees.ctx.rt.yield_now().await;
        }
    }
    found.into_sorted_vec()
}

/// Evicts those files, and returns the number that are gone. The others wait for a later search.
async fn evict_oldest(places: &[Hosted], count: usize, until_ns: i64) -> u64 {
    let evict = async |chosen: Candidate| {
        let evicted = places[chosen.place].evict(chosen.inode, chosen.file).await;
        evicted.inspect_err(|failure| tracing::debug!(%failure, "cannot evict a file")) == Ok(true)
    };
    let chosen = stream::iter(oldest(places, count, until_ns).await);
    let results = chosen.map(evict).buffer_unordered(EVICTIONS_IN_FLIGHT);
    results.fold(0, async |sum, is_evicted| sum + u64::from(is_evicted)).await
}

impl NameHost {
    fn places_of(self: &Rc<Self>, tree: u64) -> Vec<Hosted> {
        self.partitions.partitions().filter_map(|partition| self.hosted(&partition, tree)).collect()
    }

    /// Handles `Kind::ScratchSurvey`.
    pub(super) async fn survey(self: &Rc<Self>, survey: Survey) -> Result<SurveyReply, Failure> {
        let tree = self.trees.tree(survey.tree).ok_or_else(|| busy("this node lacks the tree"))?;
        let places = self.places_of(survey.tree);
        let partitions = u32::try_from(places.len()).unwrap_or(u32::MAX);
        let mut reply = SurveyReply { partitions, ..SurveyReply::default() };
        match survey.action {
            Some(SurveyAction::Count(count)) => {
                reply.held_bytes = self.partitions.allowances.end(tree.id, count);
                for hosted in &places {
                    hosted.count(&mut reply);
                }
            }
            Some(SurveyAction::Oldest(())) => {
                let found = oldest(&places, SurveyReply::OLDEST_MAX, i64::MAX).await;
                reply.oldest = found.into_iter().map(|candidate| candidate.file).collect();
            }
            Some(SurveyAction::Evict(until_ns)) => {
                reply.evicted = evict_oldest(&places, SurveyReply::OLDEST_MAX, until_ns).await;
            }
            None => return Err(Failure::new(Code::Unsupported, "unknown survey")),
        }
        Ok(reply)
    }
}

impl Hosted {
    /// Records an open as the file's access time. A crash can lose that, which costs only the file's
    /// place in the order.
    pub(super) async fn note_use(&self, number: u64) -> Result<(), Failure> {
        let atime_ns = Some(self.view.trees.ctx.rt.wall().0);
        let change =
            mutation(NameChange::Local(Box::new(Local { atime_ns, ..self.local(number) })));
        self.partition.submit_unawaited(ServiceClass::Reclaim, change).await
    }

    /// Describes a regular file that has a name and is closed. After a failover, only its mark tells
    /// whether it may be open.
    fn idle(&self, number: u64, inode: &Inode) -> Option<IdleFile> {
        if inode.kind() != libc::S_IFREG || inode.links == 0 {
            return None;
        }
        let fid = self.view.fid(number);
        let files = &self.host.files;
        if files.opens.is_known(fid)
            || inode.open_tick != 0 && files.is_in_use(&self.partition, fid)
        {
            return None;
        }
        let state = self.partition.state();
        let record = state.files.get(fid);
        let written_ns = record.map_or(0, |record| record.mtime_ns);
        // A user can set the times to the future, but not the ctime.
        let now_ns = self.view.trees.ctx.rt.wall().0;
        let uses = [inode.atime_ns, written_ns].into_iter();
        let used_ns =
            uses.filter(|ns| *ns <= now_ns + CLOCK_SKEW_MAX_NS).fold(inode.ctime_ns, i64::max);
        Some(IdleFile { used_ns, bytes: record.map_or(0, |record| record.size) })
    }

    /// Adds the partition's data. Removed files do not count while they wait for their drop, which
    /// takes a minute after a failover.
    fn count(&self, reply: &mut SurveyReply) {
        let state = self.partition.state();
        let mut held_bytes = state.regions.bytes_in_scratch(self.id());
        let removed = state.names.tree(self.id()).unlinked().iter();
        let removed = removed.map(|number| self.view.fid(*number));
        for fid in removed.filter(|fid| !self.host.files.opens.is_known(*fid)) {
            let Some(record) = state.files.get(fid) else { continue };
            let first = state.regions.get(RegionId { fid, region: RegionIndex(0) });
            held_bytes -= first.map_or(0, |region| region.fragments().counts().bytes());
            let beyond = record.size.saturating_sub(1 << record.region_log2);
            reply.leaving_bytes = reply.leaving_bytes.saturating_add(beyond);
        }
        reply.held_bytes += held_bytes;
    }

    /// Removes all names of a file, unless it was used since the search. Returns whether it is gone.
    async fn evict(&self, number: u64, found: IdleFile) -> Result<bool, Failure> {
        let is_unused = |inode: &Inode| self.idle(number, inode) == Some(found);
        let evicts = self.view.trees.tree(self.id()).is_some_and(|tree| tree.evicts());
        let Some(inode) = self.inode(number).filter(|inode| evicts && is_unused(inode)) else {
            return Ok(false);
        };
        // This ends any exclusive lease from the time before the directory began to evict.
        let view = View { holder: Some(0), ..self.view.clone() };
        for name in view.current_names(number, &inode).await? {
            let slot = view.slot(name.directory, &name.name).await?;
            if slot.entry.current != number
                || !view.commit_in_series(view.plan_eviction(&slot).await?).await?
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Evicts the partition's files that have been unused for too long.
    pub(super) async fn expire(&self) -> Result<(), Failure> {
        let Some(seconds) = self.view.tree.scratch().and_then(|settings| settings.idle_seconds)
        else {
            return Ok(());
        };
        let idle_ns = i64::try_from(seconds).unwrap_or(i64::MAX).saturating_mul(1_000_000_000);
        let until_ns = self.view.trees.ctx.rt.wall().0.saturating_sub(idle_ns);
        while evict_oldest(std::slice::from_ref(self), SurveyReply::OLDEST_MAX, until_ns).await > 0
        {
        }
        Ok(())
    }

    /// Makes room for a name, in a directory that evicts. Returns false if no room is about to come.
    pub(super) async fn evict_for_names(&self) -> bool {
        if !self.view.tree.evicts() {
            return false;
        }
        let _turn = self.host.retirements.lock(self.view.tree.root()).await;
        let places = self.host.places_of(self.id());
        let mut inodes = 0;
        for hosted in &places {
            let state = hosted.partition.state();
            let table = state.names.tree(self.id());
            let is_leaving = |number: &u64| !self.host.files.opens.is_known(self.view.fid(*number));
            if table.unlinked().iter().any(is_leaving) {
                return true;
            }
            inodes += table.inodes().len();
        }
        let count = inodes.div_ceil(NAMES_DIVISOR).min(SurveyReply::OLDEST_MAX);
        evict_oldest(&places, count, i64::MAX).await > 0
    }
}

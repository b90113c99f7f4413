//! Tells whether a tree has open files, also just after a failover.
//!
//! Opens are kept in memory, and a new primary learns them only within a minute. Each sweep
//! therefore marks the open files in their inodes, and the end of a tree waits only for those.

use super::{Hosted, NameHost};
use bb_partition::names::mutation::Local;
use bb_proto::write_back::synthetic_key;
use bb_proto::{Failure, RegionIndex};
use std::collections::BTreeSet;
use std::rc::Rc;

/// The mark of a file that stays open is renewed after this many ticks.
const RENEWAL_TICKS: u32 = 20;
/// A client reclaims its opens within 60 ticks, so the file of an older mark is closed.
const MARK_TICKS: u32 = RENEWAL_TICKS + 60;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OpenFile {
    partition: bb_proto::PartitionId,
    tenure: Option<u64>,
    tree: u64,
    inode: u64,
}

impl NameHost {
    fn open_files(&self) -> BTreeSet<OpenFile> {
        if !self.trees.is_in_use() {
            return BTreeSet::new();
        }
        let in_tree = |fid| {
            let partition =
                self.partitions.partition(self.trees.ctx.partition_of(fid, RegionIndex(0)))?;
            let key = partition.file(fid).filter(|record| !record.rare().dropping)?.key;
            let (tree, inode) = synthetic_key(key.handle_type, &key.handle)?;
            Some(OpenFile { partition: partition.id(), tenure: partition.tenure(), tree, inode })
        };
        self.files.open_files().into_iter().filter_map(in_tree).collect()
    }

    fn tick(&self) -> u32 {
        u32::try_from(self.trees.ctx.shared.tick().0).unwrap_or(u32::MAX).max(1)
    }

    /// Marks the open files, and unmarks those that have been closed since the last sweep.
    pub(super) fn mark_open_files(self: &Rc<Self>) {
        let open = self.open_files();
        let before = self.marked.replace(open.clone());
        for file in open.union(&before) {
            let partition = self
                .partitions
                .partition(file.partition)
                .filter(|partition| partition.tenure() == file.tenure);
            let Some(hosted) = partition.and_then(|partition| self.hosted(&partition, file.tree))
            else {
                continue;
            };
            let Some(inode) = hosted.inode(file.inode) else { continue };
            let tick = if open.contains(file) { self.tick() } else { 0 };
            if tick == 0 || inode.open_tick == 0 || tick.abs_diff(inode.open_tick) >= RENEWAL_TICKS
            {
                let local = Local { open_tick: Some(tick), ..hosted.local(file.inode) };
                self.trees.ctx.rt.spawn(async move { hosted.change(local).await });
            }
        }
    }
}

impl Hosted {
    /// Fails with `EBUSY` if a file is open, and with `EAGAIN` while that is unknown.
    pub(super) fn check_closed(&self) -> Result<(), Failure> {
        let own = |inode| OpenFile {
            partition: self.partition.id(),
            tenure: self.tenure,
            tree: self.id(),
            inode,
        };
        if self.host.open_files().range(own(0)..=own(u64::MAX)).next().is_some() {
            return Err(Failure::errno(
                libc::EBUSY,
                "a file in the tree is open; a killed program's files close after a minute",
            ));
        }
        let oldest = self.host.tick().saturating_sub(MARK_TICKS);
        for (number, inode) in self.partition.state().names.tree(self.id()).inodes() {
            if inode.open_tick > oldest
                && !self.host.marked.borrow().contains(&own(*number))
                && self.host.files.is_in_use(&self.partition, self.view.fid(*number))
            {
                let why =
                    "a server has just taken over, and learns within a minute which files are open";
                return Err(Failure::errno(libc::EAGAIN, why));
            }
        }
        Ok(())
    }
}

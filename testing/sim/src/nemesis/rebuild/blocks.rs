//! The event that corrupts blocks.

use std::time::Duration;

use futures_util::future::try_join;

use super::RebuildNemesis;
use crate::check::redundancy::{Group, REBUILD_TIMEOUT, Survey, wait_until_steady};

/// How often all files are read until every corrupt block must have been found.
const READS_MAX: usize = 10;

impl RebuildNemesis<'_> {
    /// Corrupts blocks that a reader will find, and then blocks that only a scrub finds.
    pub(super) async fn rot(&self) -> Result<(), String> {
        let world = self.world;
        // A reader needs the start of the first block, unless the group consists of copies.
        let is_read = |group: &&Group| {
            group.members.len() > 1 + group.parity && self.files.iter().any(|f| f.fid == group.fid)
        };
        for group in Survey::take(world).groups.iter().filter(is_read) {
            self.corrupt(group, 0, false)?;
        }
        // A hedged read, or one that loses its connection, gets by without the corrupt block.
        for _ in 0..READS_MAX {
            self.read_everything().await?;
            world.rt.sleep(Duration::from_secs(3)).await;
            if self.damage().is_none() {
                break;
            }
        }
        self.wait_for_repairs().await.map_err(|why| format!("after reads: {why}"))?;

        for group in Survey::take(world).groups.iter().filter(|_| world.one_in(2)) {
            // A prestaged group has no parity. The servers must drop it instead of repairing it.
            let count = 1 + usize::try_from(world.draw(group.parity.max(1) as u64)).unwrap_or(0);
            for index in world.choose((0..group.members.len()).collect(), count) {
                self.corrupt(group, index, true)?;
            }
        }
        try_join(self.operator.scrub(REBUILD_TIMEOUT), self.follow_rebuild()).await?;
        self.wait_for_repairs().await.map_err(|why| format!("after a scrub: {why}"))
    }

    /// Flips a bit in the first page of a block, or in any page.
    fn corrupt(&self, group: &Group, index: usize, anywhere: bool) -> Result<(), String> {
        let world = self.world;
        let found = world.find_block(group.members[index].device, group.id, index);
        let (disk, range) = found.ok_or_else(|| format!("{} lacks block {index}", group.id))?;
        disk.flip_bit(range.start + if anywhere { world.draw(range.end - range.start) } else { 0 });
        world.tally.borrow_mut().rotten_blocks += 1;
        self.rotten.borrow_mut().insert(group.id);
        Ok(())
    }

    /// Describes a corrupted block that is not intact on its disk.
    fn damage(&self) -> Option<String> {
        let rotten = self.rotten.borrow();
        Survey::take(self.world).check_blocks(self.world, true, |id| !rotten.contains(&id)).err()
    }

    /// Waits until all corrupted groups are intact on the disks.
    async fn wait_for_repairs(&self) -> Result<(), String> {
        self.ctx.log_event(|| format!("{} groups need a repair", self.rotten.borrow().len()));
        let problem = || Survey::take(self.world).unfinished().or_else(|| self.damage());
        wait_until_steady(self.world).await?;
        self.world.wait_for(REBUILD_TIMEOUT, problem).await
    }
}

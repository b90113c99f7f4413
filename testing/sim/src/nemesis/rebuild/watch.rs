//! The checks that hold at every moment of a rebuild.

use std::time::Duration;

use super::RebuildNemesis;
use crate::check::redundancy::Survey;

/// The time between two surveys. It is shorter during a drain, where a block that is freed too
/// early would be missing only briefly.
const INTERVAL: Duration = Duration::from_millis(200);
const DRAIN_INTERVAL: Duration = Duration::from_millis(20);

impl RebuildNemesis<'_> {
    /// Checks that every member has its block, and that a drain moves no two blocks onto one node.
    /// Returns only when the run has failed.
    pub(super) async fn watch(&self) -> Result<(), String> {
        let world = self.world;
        let mut before = Survey::take(world);
        while !self.ctx.has_failed() {
            world.rt.sleep(if self.keeps_spread.get() { DRAIN_INTERVAL } else { INTERVAL }).await;
            let now = Survey::take(world);
            now.check_blocks(world, false, |id| self.rotten.borrow().contains(&id))?;
            let mut replaced = 0;
            for group in &now.groups {
                let Some(old) = before.group(group.id) else { continue };
                let members = old.members.iter().zip(&group.members);
                let moved = members.filter(|(old, new)| old.device != new.device).count();
                replaced += moved as u64;
                let (had, has) = (now.spread(old), now.spread(group));
                if self.keeps_spread.get() && has < had {
                    return Err(format!("a drain moved {} from {had} nodes to {has}", group.id));
                }
            }
            world.tally.borrow_mut().members_replaced += replaced;
            before = now;
        }
        Ok(())
    }
}

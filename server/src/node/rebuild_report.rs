//! Adds the rebuild of all shards to the node's observations, for the cluster's event log.

use std::rc::Rc;
use std::time::Duration;

use bb_proto::observations::RebuildWork;

use super::Shard;

const INTERVAL: Duration = Duration::from_secs(1);

impl Shard {
    /// Returns at once on any shard but the first.
    pub(super) async fn report_rebuild(self: Rc<Self>) {
        while self.id().is_first() && !self.stopping.get() {
            let shards = self.links.call_all(async |shard| shard.partitions.rebuild_status().await);
            let mut work = RebuildWork::default();
            for status in shards.await {
                work.partitions += u64::from(status.partitions);
                work.pending_blocks += status.pending_blocks;
                work.done_blocks += status.done_blocks;
                work.stuck_groups += status.unplaceable_groups + status.lost_groups;
            }
            self.ctx.shared.process_wide.observations.update(|own| own.rebuild = work);
            self.ctx.rt.sleep(INTERVAL).await;
        }
    }
}

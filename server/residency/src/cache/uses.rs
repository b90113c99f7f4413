//! Ends the use of regions that are no longer read, and refreshes the access times of the others.
//!
//! A read of one byte makes the BFS apply its own rule for the access time. Setting that time
//! would also change the ctime.

use std::rc::Rc;
use std::time::Duration;

use bb_partition::Partition;
use bb_runtime::limiter::Rate;
use futures_util::stream::{self, StreamExt};

use crate::ResidencyService;

const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest delay of a refresh. A file that is deleted meanwhile costs no call on the BFS.
const REFRESH_DELAY: Duration = Duration::from_millis(500);
/// The regions of a partition whose use ends in one round.
const EXPIRED_MAX: usize = 1_024;
const REFRESHES_PER_NODE: Rate = Rate::per_second(500);
/// The files of a partition that are refreshed before the next partition has its turn.
const REFRESHES_PER_TURN: usize = 64;
const REFRESHES_IN_FLIGHT: usize = 4;

impl ResidencyService {
    /// Never returns.
    pub(crate) async fn expire_uses(self: Rc<Self>) {
        loop {
            self.ctx.rt.sleep(EXPIRY_INTERVAL).await;
            for partition in self.partitions.all() {
                let now = self.ctx.shared.tick();
                partition.state.borrow_mut().regions.expire_uses(now, EXPIRED_MAX);
            }
        }
    }

    /// Never returns.
    pub(crate) async fn refresh_access_times(self: Rc<Self>) {
        let rate = REFRESHES_PER_NODE.divided_by(self.ctx.shared.shard.count.into());
        loop {
            let take = |partition: &Rc<Partition>| {
                let regions = &mut partition.state.borrow_mut().regions;
                Vec::from_iter(
                    std::iter::from_fn(|| regions.take_accessed()).take(REFRESHES_PER_TURN),
                )
            };
            let files: Vec<_> = self.partitions.all().iter().flat_map(take).collect();
            self.ctx.rt.sleep(rate.cost(files.len() as u64).max(REFRESH_DELAY)).await;
            let refresh = async |fid| {
                if let Err(failure) = self.reader.read_first_byte(fid).await {
                    tracing::debug!(%fid, %failure, "cannot refresh an access time");
                }
            };
            stream::iter(files).for_each_concurrent(REFRESHES_IN_FLIGHT, refresh).await;
        }
    }
}

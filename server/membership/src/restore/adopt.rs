//! Moves a server to the generation that a restore has started.

use std::rc::Rc;
use std::time::Duration;

use bb_bfs::Bfs;
use bb_cluster::{ClusterMap, ClusterState, DeviceState};
use bb_context::Context;
use bb_proto::{DeviceId, Tick};
use bb_runtime::boxed;
use futures_util::future::LocalBoxFuture;

use super::record;
use crate::Membership;
use crate::local::LocalStore;
use crate::raft::storage::RaftReplay;
use crate::raft::voter::{VoterError, found_raft_group};

/// How often a running server looks for a restored map.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Makes a starting server continue from the latest restored map, if it has not seen that yet. The
/// founder also creates the new Raft group in `raft_log`. A crash only repeats the steps.
///
/// Call it after the process has taken its lock. A restore then either sees the lock, or is seen
/// here or by [`Membership::watch_for_restore`].
///
/// # Errors
/// [`VoterError`].
#[inline(never)]
pub fn adopt_restored_map<'a>(
    ctx: &'a Context,
    local: &'a LocalStore,
    raft_log: &'a mut RaftReplay,
) -> LocalBoxFuture<'a, Result<(), VoterError>> {
    boxed(|| async move {
        let shared = &ctx.shared;
        if let Some(ClusterState { map, annex, .. }) =
            record::latest_after(&*ctx.bfs, &shared.map()).await?
        {
            tracing::warn!(
                epoch = map.epoch,
                "the Raft majority was restored; continuing from the restored cluster map"
            );
            local.adopt(&map, annex).await?;
            ctx.caller.set_rails(&map.rails());
            shared.set_map(with_local_changes(ctx, map));
        }
        shared.set_annex(local.annex());
        let start = shared.map().generation_start();
        local.set_generation(shared.map().generation());
        shared.set_tick(Tick(start));
        let is_founder = start != 0
            && shared.map().epoch == start
            && shared.map().node(shared.node).is_some_and(|node| node.voter == start);
        if is_founder && raft_log.recovered().voter().is_none_or(|voter| voter.0 != start) {
            let map = local.map()?;
            let restored = record::read(&*ctx.bfs, &map, map.generation()).await?;
            let events = restored.map(|state| state.events).unwrap_or_default();
            let state = ClusterState {
                annex: local.annex(),
                events,
                ..ClusterState::new(map, Tick(start))?
            };
            // A server of the old generation can grant a lease until it sees the restored map.
            let wait = Duration::from_millis(state.longest_lease_ms()) + 2 * WATCH_INTERVAL;
            tracing::warn!(?wait, "creating a new Raft group after the old leases have expired");
            ctx.rt.sleep(wait).await;
            *raft_log = found_raft_group(&ctx.rt, &ctx.log, start, start, state).await?;
        }
        Ok(())
    })
}

/// Repeats what start-up has changed in its copy of the map: this node's address, and the devices
/// that it starts without.
fn with_local_changes(ctx: &Context, mut map: ClusterMap) -> ClusterMap {
    let (me, before) = (ctx.shared.node.0, ctx.shared.map());
    for node in map.nodes.iter_mut().filter(|node| node.id == me) {
        node.address = ctx.shared.address.0.to_string();
    }
    for device in map.devices.iter_mut().filter(|device| device.node == me) {
        if before.device(DeviceId(device.id)).is_some_and(|d| d.state() == DeviceState::Failed) {
            device.set_state(DeviceState::Failed);
        }
    }
    map
}

impl Membership {
    /// Restarts this process when a restore has started a new generation.
    #[inline(never)]
    pub fn watch_for_restore(self: Rc<Self>, bfs: Rc<dyn Bfs>) -> LocalBoxFuture<'static, ()> {
        boxed(|| async move {
            while self.env.lifecycle.is_running() {
                match record::latest_after(&*bfs, &self.env.shared.map()).await {
                    Ok(Some(_)) => return self.process.restart_after_restore(),
                    Ok(None) => {}
                    Err(error) => {
                        tracing::debug!(%error, "cannot look for a restored map; will retry");
                    }
                }
                self.env.rt.sleep(WATCH_INTERVAL).await;
            }
        })
    }
}

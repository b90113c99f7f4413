//! The nemesis of lasting partial faults. The random workload checks safety meanwhile.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::try_join;

use crate::bfs::BfsFaults;
use crate::check::liveness::{self, HOLD_MIN};
use crate::check::redundancy::wait_until_steady;
use crate::workload::RunContext;
use crate::world::{PartialFault, PartialKind, World, network};

/// Shows a slow oscillation, and is shorter than the timeouts of the clients that must wait.
const HOLD_MAX: Duration = Duration::from_secs(200);
/// The number of bursts in which the workload gets its operations.
const BURSTS: u32 = 8;
/// The planner has no more work if the map stays the same for this long.
const PLANNER_IDLE_TIME: Duration = Duration::from_secs(5);

/// Runs one liveness check. The caller must hold all operations back.
pub async fn run_partial_nemesis(ctx: Rc<RunContext>, kind: PartialKind) {
    add_latency(&ctx.world);
    let run = async {
        settle(&ctx.world).await?;
        hold_faults(&ctx, &[kind], ctx.held_back.get()).await
    };
    if let Err(why) = run.await {
        ctx.violation(why);
    }
    ctx.held_back.set(0);
}

/// Makes calls last long enough for a fault to interrupt them.
pub(super) fn add_latency(world: &World) {
    world.net.set_config(network(&world.setup));
    world
        .bfs
        .set_faults(BfsFaults { latency_max: Duration::from_millis(2), ..BfsFaults::default() });
}

/// Checks liveness under up to K faults of these kinds, and releases `operations` meanwhile.
pub(super) async fn hold_faults(
    ctx: &RunContext,
    kinds: &[PartialKind],
    operations: u64,
) -> Result<(), String> {
    let world = &ctx.world;
    let faults = draw_faults(world, kinds);
    let hold = if world.one_in(8) { HOLD_MAX } else { HOLD_MIN };
    ctx.log_event(|| format!("for {hold:?}: {faults:?}; machine {:?} leads", world.leader()));
    ctx.log_event(|| format!("fence command: {}", world.has_fence_command()));
    let bursts = async {
        for _ in 0..BURSTS {
            ctx.release(operations / u64::from(BURSTS));
            // The last burst meets the repair.
            world.rt.sleep(hold / (BURSTS - 1)).await;
        }
        Ok::<(), String>(())
    };
    let checked = try_join(Box::pin(liveness::check(world, &faults, hold)), bursts).await;
    let (longest, ()) = checked.map_err(|why| format!("{why}; faults: {faults:?}"))?;
    ctx.log_event(|| format!("the cluster has healed; the longest round took {longest:.1?}"));
    Ok(())
}

/// Waits until the cluster tolerates K faults, and its roles have stopped moving.
pub(super) async fn settle(world: &World) -> Result<(), String> {
    liveness::wait_until_unimpaired(world).await?;
    wait_until_steady(world).await?;
    let mut seen = (None, world.rt.now());
    let changing = || {
        let (epoch, now) = (world.map().map(|map| map.epoch), world.rt.now());
        if epoch != seen.0 {
            seen = (epoch, now);
        }
        (now.since(seen.1) < PLANNER_IDLE_TIME).then(|| "the map keeps changing".to_owned())
    };
    world.wait_for(HOLD_MAX, changing).await
}

/// Any primary may be hit, with any peer. The Raft leader and the primary's backups are favoured,
/// because most pairs of a large cluster exchange little.
fn draw_faults(world: &World, kinds: &[PartialKind]) -> Vec<PartialFault> {
    let map = world.map().unwrap_or_default();
    let node = |at: usize| world.machines[at].entry().map_or(0, |entry| entry.id);
    let led_by = |at: usize| {
        let id = node(at);
        map.partitions.iter().filter(move |partition| partition.primary == id)
    };
    let pick = |all: &[usize], is_favoured: &dyn Fn(usize) -> bool| {
        let all = world.choose(all.to_vec(), all.len());
        all.iter().copied().find(|at| is_favoured(*at)).unwrap_or(all[0])
    };
    let mut healthy: Vec<usize> = world.joined_machines().map(|it| it.number()).collect();
    let count = if world.one_in(4) { 1 } else { world.setup.tolerated_failures() };
    let mut faults = Vec::new();
    for _ in 0..count {
        let kind = world.choose(kinds.to_vec(), 1)[0];
        let mut primaries = healthy.clone();
        primaries.retain(|at| led_by(*at).count() > 0);
        let leader = world.leader().filter(|_| world.one_in(4));
        let machine = pick(&primaries, &|at| Some(at) == leader);
        healthy.retain(|at| *at != machine);
        let peer = match world.draw(4) {
            0 => pick(&healthy, &|_| true),
            1 => pick(&healthy, &|at| Some(at) == world.leader()),
            _ => pick(&healthy, &|at| led_by(machine).any(|it| it.backups.contains(&node(at)))),
        };
        let fault = PartialFault { kind, machine, peer };
        if kind == PartialKind::AllMountsHung {
            // This fault alone affects more than K nodes.
            return vec![fault];
        }
        faults.push(fault);
    }
    faults
}

//! The rebuild nemesis: loses blocks permanently while the clients run, and acts as the operator.
//!
//! A run is a short sequence of events. Each event gives the rebuild work, disturbs the rebuild
//! with the cluster nemesis's faults, reads every file, and waits for full redundancy. Every event
//! is followed by K new failures, which only a correct rebuild survives.

mod blocks;
mod devices;
mod nodes;
mod watch;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bb_client::ClientOptions;
use bb_cluster::{ClusterMap, Policy, candidates};
use bb_proto::PgId;
use bb_proto::meta::NodeStatus;
use futures_util::future::{Either, select, try_join};

use super::cluster::ClusterNemesis;
use crate::bfs::BfsFaults;
use crate::check::final_state::read_whole;
use crate::check::redundancy::{REBUILD_TIMEOUT, Survey, wait_until_steady};
use crate::scenario::profile::Scenario;
use crate::workload::{ClientHost, FixedFile, RunContext};
use crate::world::{ClientProcess, Machine, Operator, World, network};

const FIXED_FILES: usize = 16;
/// The policy's grace periods in these runs, in seconds. Longer ones only add idle time.
const SHORT_GRACE_S: i32 = 5;
/// The longest delay of a message during a rebuild. An undelayed rebuild of a run's few hundred
/// blocks would end before any fault or periodic task could interfere.
const REBUILD_DELAY: Duration = Duration::from_millis(40);

/// A step of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Event {
    /// K devices are lost.
    LoseDevices,
    /// K nodes are lost and ejected.
    LoseNodes,
    /// K nodes stay down until their blocks are replaced, and then return.
    ReturnLate,
    /// A node or a device is drained.
    Drain,
    /// The remaining machines join.
    Grow,
    /// Up to K blocks are corrupted in some groups.
    Rot,
    /// Clients fill the devices, and then one is lost.
    LoseDeviceWhenFull,
    /// K nodes are down while every file is read.
    Outage,
}

impl Event {
    fn for_run(world: &World) -> Vec<Self> {
        let loss = if world.one_in(2) { Self::LoseDevices } else { Self::LoseNodes };
        let first = match world.setup.scenario {
            Scenario::RebuildNode => Self::LoseNodes,
            Scenario::RebuildReturn => Self::ReturnLate,
            Scenario::RebuildDrain => Self::Drain,
            Scenario::RebuildGrow => Self::Grow,
            Scenario::RebuildRot => Self::Rot,
            Scenario::RebuildFull => return vec![Self::LoseDeviceWhenFull, Self::Outage],
            _ => Self::LoseDevices,
        };
        vec![first, loss, Self::Outage]
    }
}

/// The state of the nemesis.
struct RebuildNemesis<'a> {
    ctx: &'a Rc<RunContext>,
    world: &'a World,
    operator: Operator<'a>,
    /// Injects the faults that end by themselves.
    transient: Rc<ClusterNemesis>,
    files: Vec<FixedFile>,
    /// The number of client operations in one burst.
    burst: Cell<u64>,
    /// Groups with an injected corruption that may not be repaired yet.
    rotten: RefCell<BTreeSet<PgId>>,
    /// Set while no group may lose a node.
    keeps_spread: Cell<bool>,
}

/// Runs the events of the scenario. The clients get their operations in bursts at the moments when
/// they can interfere, so the caller must hold all of them back.
pub async fn run_rebuild_nemesis(ctx: Rc<RunContext>, hosts: Vec<Rc<ClientHost>>) {
    if let Err(why) = run(&ctx, hosts).await {
        ctx.violation(why);
    }
    ctx.held_back.set(0);
}

async fn run(ctx: &Rc<RunContext>, hosts: Vec<Rc<ClientHost>>) -> Result<(), String> {
    let world = &*ctx.world;
    let writer = connect(world).await?;
    let files = FixedFile::write_many(world, &writer.client, FIXED_FILES).await?;
    world.kill_client(&writer);
    world.net.set_config(network(&world.setup));
    world
        .bfs
        .set_faults(BfsFaults { latency_max: Duration::from_millis(2), ..BfsFaults::default() });
    let nemesis = RebuildNemesis {
        ctx,
        world,
        operator: Operator::new(world)?,
        transient: Rc::new(ClusterNemesis::new(ctx, hosts)),
        files,
        burst: Cell::new(0),
        rotten: RefCell::default(),
        keeps_spread: Cell::new(false),
    };
    let (events, watch) = (Box::pin(nemesis.run_events()), Box::pin(nemesis.watch()));
    match select(events, watch).await {
        Either::Left((result, _)) | Either::Right((result, _)) => result,
    }
}

/// Connects a client whose timeout outlasts every injected outage.
async fn connect(world: &World) -> Result<Rc<ClientProcess>, String> {
    world
        .connect(ClientOptions {
            command_timeout: Duration::from_secs(400),
            request_timeout: Duration::from_secs(2),
            ..ClientOptions::default()
        })
        .await
}

impl RebuildNemesis<'_> {
    async fn run_events(&self) -> Result<(), String> {
        let events = Event::for_run(self.world);
        self.burst.set(self.ctx.held_back.get() / (2 * events.len() as u64 + 2));
        // With the short grace period, most outages also start a rebuild.
        let is_eager = self.world.one_in(2) || events.contains(&Event::ReturnLate);
        let percent = self.world.choose(vec![5, 20, 100], 1).pop();
        let policy = Policy {
            rebuild_after_s: is_eager.then_some(SHORT_GRACE_S),
            rebuild_percent: percent,
            ..Policy::default()
        };
        self.operator.set(policy).await?;
        self.release_burst();
        for event in events {
            if event != Event::Grow {
                self.restore_cluster().await?;
            }
            self.release_burst();
            self.world.sleep_up_to(Duration::from_secs(1)).await;
            self.ctx.log_event(|| format!("event: {event:?}"));
            let result = match event {
                Event::LoseDevices => self.lose_devices().await,
                Event::LoseNodes => self.lose_nodes().await,
                Event::ReturnLate => self.return_late().await,
                Event::Drain => self.drain().await,
                Event::Grow => self.grow().await,
                Event::Rot => self.rot().await,
                Event::LoseDeviceWhenFull => self.lose_device_when_full().await,
                Event::Outage => self.outage().await,
            };
            result.map_err(|why| format!("{event:?}: {why}"))?;
        }
        Ok(())
    }

    /// Lets the clients run some more operations.
    fn release_burst(&self) {
        self.ctx.release(self.burst.get());
    }

    fn map(&self) -> Result<Rc<ClusterMap>, String> {
        self.world.map().ok_or_else(|| "no running node has a cluster map".to_owned())
    }

    /// Up to `count` random machines of the cluster.
    fn pick_machines(&self, count: usize) -> Vec<Rc<Machine>> {
        self.world.choose(self.world.joined_machines().cloned().collect(), count)
    }

    /// Follows a rebuild that is about to start: disturbs it, reads every file meanwhile, and waits
    /// until it has done all that the cluster allows.
    async fn follow_rebuild(&self) -> Result<(), String> {
        self.release_burst();
        let disturbed = async {
            self.disturb().await;
            self.check_reported_end().await
        };
        try_join(disturbed, self.read_everything()).await?;
        let finished =
            self.world.wait_for(REBUILD_TIMEOUT, || Survey::take(self.world).unfinished());
        finished.await.map_err(|why| format!("the rebuild does not finish: {why}"))
    }

    /// Injects up to two faults, the first of them as soon as the rebuild makes progress.
    async fn disturb(&self) {
        let world = self.world;
        let faults = world.draw(3);
        let delay =
            |delay| world.machines.iter().for_each(|m| world.net.slow_down(&m.address, delay));
        let work = || Survey::take(world).work_left().len();
        delay(REBUILD_DELAY);
        let (mut most, deadline) = (work(), world.rt.now() + Duration::from_secs(8));
        while world.rt.now() < deadline {
            world.rt.sleep(REBUILD_DELAY).await;
            match work() {
                left if left < most => break,
                left => most = left,
            }
        }
        for _ in 0..faults {
            world.sleep_up_to(5 * REBUILD_DELAY).await;
            world.tally.borrow_mut().rebuild_faults += u64::from(work() > 0);
            self.transient.inject_fault().await;
            delay(Duration::ZERO);
        }
        world.sleep_up_to(Duration::from_secs(2)).await;
        delay(Duration::ZERO);
    }

    /// Waits until the status reports the end of the rebuild, as `--wait` does. No group that
    /// existed before may then have a failed member, unless the status reports an obstacle.
    async fn check_reported_end(&self) -> Result<(), String> {
        let (world, before) = (self.world, Survey::take(self.world));
        let deadline = world.rt.now() + REBUILD_TIMEOUT;
        loop {
            let status = self.operator.status().await;
            let sum = |field: fn(&NodeStatus) -> u64| status.iter().map(field).sum::<u64>();
            let now = Survey::take(world);
            let is_current = status.iter().all(|node| node.rebuild.epoch == now.map.epoch)
                && sum(|node| node.rebuild.partitions.into()) == now.map.partitions.len() as u64;
            let pending = sum(|node| node.rebuild.pending_blocks);
            // A group with too many members offline has no work pending until they return.
            if is_current && pending == 0 && sum(|node| node.unreadable_groups) == 0 {
                let is_old = |id| before.group(id).is_some();
                let degraded =
                    now.groups.iter().find(|g| is_old(g.id) && now.failed_members(g) > 0);
                return match degraded.filter(|_| sum(|node| node.rebuild.unplaceable_groups) == 0) {
                    Some(group) => Err(format!(
                        "the status reports full redundancy, but {} has a failed member",
                        group.id
                    )),
                    None => Ok(()),
                };
            }
            if world.rt.now() >= deadline {
                let reported: Vec<_> = status.iter().map(|node| node.rebuild).collect();
                return Err(format!("the rebuild does not finish: {reported:?}"));
            }
            world.rt.sleep(Duration::from_millis(300)).await;
        }
    }

    /// Reads every file with a new client, which has nothing cached.
    async fn read_everything(&self) -> Result<(), String> {
        let (ctx, reader) = (self.ctx, connect(self.world).await?);
        for file in &self.files {
            file.verify(&reader.client).await?;
        }
        for at in 0..ctx.names.len() {
            let (Some(_guard), entry) = (ctx.names.lock_shared(at), ctx.names.get(at)) else {
                continue;
            };
            let Some(id) = entry.file else { continue };
            let read = read_whole(ctx, &reader, &entry.path, id).await;
            // The workload abandons a name whose client was killed, and may then unlink it.
            if ctx.names.get(at).path == entry.path {
                read.map_err(|error| format!("cannot read {}: {error}", entry.path))?;
            }
        }
        self.world.kill_client(&reader);
        ctx.log_event(|| "every file was read".to_owned());
        Ok(())
    }

    /// The number of nodes that survive K failures: N+K separate the blocks, and 2K+1 voters keep
    /// the quorum.
    fn nodes_needed(&self) -> usize {
        let setup = &self.world.setup;
        usize::from(setup.data.max(setup.parity + 1) + setup.parity)
    }

    /// Adds devices and nodes until the cluster can survive K more failures, and waits until it
    /// would.
    async fn restore_cluster(&self) -> Result<(), String> {
        let world = self.world;
        wait_until_steady(world).await?;
        let epoch = self.map()?.epoch;
        self.replace_devices().await?;
        let wanted = if world.one_in(2) { self.nodes_needed() } else { world.setup.nodes - 1 };
        while world.joined_machines().count() < wanted {
            self.add_spare().await?;
        }
        if self.map()?.epoch != epoch {
            wait_until_steady(world).await?;
        }
        let survey = Survey::take(world);
        survey.check_blocks(world, true, |_| false)?;
        let usable = candidates(&survey.map, None, |_| 0).len();
        self.ctx
            .log_event(|| format!("{} groups are whole on {usable} devices", survey.groups.len()));
        Ok(())
    }
}

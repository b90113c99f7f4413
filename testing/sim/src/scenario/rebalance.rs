//! Directed tests of rebalancing. Each builds a small cluster of its own, and watches the homes'
//! records while blocks move.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_client::Client;
use bb_cluster::Policy;
use bb_proto::meta::{BlockName, DeviceStatus, encode};
use bb_proto::rebalance::{MoveBlock, MoveTarget, RebalanceState, RebalanceStatus};
use bb_proto::{DeviceId, Kind, PgId, ServiceClass};
use bb_runtime::Rt;
use bb_transport::Outgoing;

use super::file_systems::text;
use super::profile::Scenario;
use super::rebuild::{TIMEOUT, connect, lose_device, wait_for_rebuild};
use crate::check::redundancy::{self, Survey};
use crate::workload::FixedFile;
use crate::world::{Machine, Operator, Setup, World};

const BLOCK_BYTES: usize = 64 << 10;
/// They fill six devices to about 40 %.
const FILES: u64 = 90;
const STEP: Duration = Duration::from_millis(20);
/// Longer than the coordinator takes to notice an imbalance.
const QUIET_TIME: Duration = Duration::from_secs(15);

/// A directed test of rebalancing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RebalanceTest {
    /// A node joins. A reader keeps the fragment maps from before.
    Growth,
    /// The target and then the coordinator lose power while blocks move and files are removed.
    PowerCuts,
    /// A device fails while blocks move.
    RebuildFirst,
    /// Every group spans all nodes, and one node has half the space.
    Limited,
    /// All homes move blocks to one device at the same moment.
    Stampede,
}

impl RebalanceTest {
    /// Runs the test in a new cluster.
    ///
    /// # Errors
    /// A description of the violated guarantee.
    pub async fn run(self, rt: &Rt) -> Result<(), String> {
        let (nodes, late, devices) = if self == Self::Limited { (3, 0, 2) } else { (7, 1, 1) };
        let setup = Setup {
            nodes,
            devices,
            device_bytes: 8 << 20,
            shards: 1..=2,
            data: 2,
            parity: 1,
            partitions: 16,
            window_ticks: 5,
            slices: &[],
            ..Setup::draw(rt, Scenario::NodesCalm)
        };
        let world = World::new(rt, setup);
        world.start_cluster(late).await?;
        let process = connect(&world, None).await?;
        let (client, mut files) = (&process.client, Vec::new());
        for number in 0..FILES {
            // Every second file crosses a region boundary, so that a participant has a stub.
            let offset = ((number % 2) << world.setup.region_log2).saturating_sub(4096);
            let path = format!("/f{number}");
            let written = FixedFile::write(&world, client, path, offset, 2 * BLOCK_BYTES).await;
            files.push(written.map_err(text)?);
        }
        Watch::new(&world).settle(RebalanceState::Balanced).await?;
        match self {
            Self::Growth => Box::pin(growth(&world, &files)).await?,
            Self::PowerCuts => Box::pin(power_cuts(&world, client, &mut files)).await?,
            Self::RebuildFirst => Box::pin(rebuild_first(&world)).await?,
            Self::Stampede => Box::pin(stampede(&world)).await?,
            Self::Limited => Box::pin(limited(&world)).await?,
        }
        let leak = || {
            let stored: u64 = devices_of(&world).iter().map(|device| device.blocks).sum();
            let named = Survey::take(&world).blocks_on(|_| true) as u64;
            (stored != named).then(|| format!("{stored} blocks are stored, and {named} are named"))
        };
        world.wait_for(TIMEOUT, leak).await?;
        Survey::take(&world).check_blocks(&world, true, |_| false)?;
        for file in &files {
            file.verify(client).await?;
        }
        redundancy::check_idle(&world).await
    }
}

fn devices_of(world: &World) -> Vec<DeviceStatus> {
    let shards = world.nodes().into_iter().flat_map(|node| node.shards.clone());
    let all = shards.flat_map(|shard| shard.block_stores()).map(|store| store.status());
    all.filter(|device| device.problem.is_empty()).collect()
}

fn status_of(world: &World) -> Option<RebalanceStatus> {
    world.nodes().first()?.shards[0].rebalance_status()
}

/// Follows the members of all groups.
struct Watch<'a> {
    world: &'a World,
    places: BTreeMap<(PgId, usize), DeviceId>,
    /// The source and the target of each intact block that has moved.
    moves: Vec<(DeviceId, DeviceId)>,
    /// Whether the servers are told that clients are active.
    throttles: bool,
}

impl<'a> Watch<'a> {
    const fn new(world: &'a World) -> Self {
        Self { world, places: BTreeMap::new(), moves: Vec::new(), throttles: false }
    }

    async fn step(&mut self) -> Result<(), String> {
        let survey = Survey::take(self.world);
        for group in &survey.groups {
            let mut has_moved = false;
            for (index, member) in group.members.iter().enumerate() {
                let before = self.places.insert((group.id, index), member.device);
                if let Some(from) = before.filter(|d| *d != member.device && !survey.is_failed(*d))
                {
                    self.moves.push((from, member.device));
                    has_moved = true;
                }
            }
            if has_moved && survey.spread(group) < group.members.len() {
                return Err(format!("a move has put two blocks of {} on one node", group.id));
            }
        }
        for node in self.world.nodes().iter().filter(|_| self.throttles) {
            let context = node.shards[0].context();
            context.shared.note_client(context.rt.now());
        }
        let state = status_of(self.world).map(|status| status.state());
        let is_quiet = state.is_some_and(RebalanceState::is_settled);
        self.world.rt.sleep(if is_quiet { 25 * STEP } else { STEP }).await;
        Ok(())
    }

    async fn until(
        &mut self,
        what: &str,
        mut done: impl FnMut(&Self) -> bool,
    ) -> Result<(), String> {
        let deadline = self.world.rt.now() + 3 * TIMEOUT;
        while !done(self) {
            if self.world.rt.now() >= deadline {
                return Err(format!("timed out waiting for {what}: {:?}", status_of(self.world)));
            }
            self.step().await?;
        }
        Ok(())
    }

    async fn next_move(&mut self) -> Result<(), String> {
        let before = self.moves.len();
        self.until("a move", |watch| watch.moves.len() > before).await
    }

    /// Waits until `state` lasts without a move, and compares it with the devices.
    async fn settle(&mut self, state: RebalanceState) -> Result<(), String> {
        self.throttles = false;
        let world = self.world;
        let (mut since, mut moves) = (world.rt.now(), 0);
        self.until(state.name(), |watch| {
            if watch.moves.len() != moves || status_of(world).is_none_or(|s| s.state() != state) {
                (since, moves) = (world.rt.now(), watch.moves.len());
            }
            world.rt.now().since(since) >= QUIET_TIME
        })
        .await?;
        let per_mille = |device: &DeviceStatus| device.used_bytes * 1000 / device.capacity_bytes;
        let levels: Vec<u64> = devices_of(world).iter().map(per_mille).collect();
        let is_even = levels.iter().all(|one| levels.iter().all(|other| *one <= other + 100));
        if is_even != (state == RebalanceState::Balanced) {
            return Err(format!("the state is {state:?}, but the levels are {levels:?}"));
        }
        Ok(())
    }
}

fn newcomer(world: &World) -> &Rc<Machine> {
    &world.machines[world.machines.len() - 1]
}

async fn growth(world: &World, files: &[FixedFile]) -> Result<(), String> {
    let (reader, mut opened) = (connect(world, None).await?, Vec::new());
    for file in files {
        let one =
            reader.client.open(file.path.as_bytes(), libc::O_RDONLY, 0).await.map_err(text)?;
        file.matches(&one).await.map_err(text)?;
        opened.push(one);
    }
    let mut watch = Watch::new(world);
    watch.step().await?;
    world.add_machine(newcomer(world)).await?;
    watch.settle(RebalanceState::Balanced).await?;
    let sent = |device: DeviceId| watch.moves.iter().filter(|(from, _)| *from == device).count();
    let received = |device: DeviceId| watch.moves.iter().filter(|(_, to)| *to == device).count();
    // The last block may take a device across the goal.
    if watch.moves.iter().any(|(from, _)| sent(*from).min(received(*from)) > 1) {
        return Err(format!("a device has both received and sent blocks: {:?}", watch.moves));
    }
    for (file, one) in files.iter().zip(&opened) {
        if !file.matches(one).await.map_err(text)? {
            return Err(format!("a reader with an old map gets wrong bytes of {}", file.path));
        }
    }
    Ok(())
}

/// Adds the last machine. Each batch of moves then takes about 2 s.
async fn begin_slowly(world: &World) -> Result<Watch<'_>, String> {
    Operator::new(world)?.set(Policy { rebuild_percent: Some(1), ..Policy::default() }).await?;
    world.add_machine(newcomer(world)).await?;
    for disk in world.machines.iter().flat_map(|machine| &machine.disks) {
        disk.set_extra_latency(STEP);
    }
    Ok(Watch { throttles: true, ..Watch::new(world) })
}

async fn power_cuts(
    world: &World,
    client: &Client,
    files: &mut Vec<FixedFile>,
) -> Result<(), String> {
    let mut watch = begin_slowly(world).await?;
    for machine in [newcomer(world), world.first()] {
        watch.until("an assignment", |_| is_copying(world)).await?;
        machine.cut_power();
        for file in files.drain(..4) {
            client.unlink(file.path.as_bytes()).await.map_err(text)?;
        }
        watch.until("the restart", |_| machine.is_serving()).await?;
    }
    watch.settle(RebalanceState::Balanced).await
}

fn is_copying(world: &World) -> bool {
    let mut partitions = world.nodes().into_iter().flat_map(|node| node.partitions());
    partitions.any(|one| one.state().pgs.repairs().any(|(_, repair)| repair.assigned.is_some()))
}

async fn rebuild_first(world: &World) -> Result<(), String> {
    let mut watch = begin_slowly(world).await?;
    watch.next_move().await?;
    lose_device(world, DeviceId(2)).await?;
    let waits = || status_of(world).is_some_and(|status| status.waits_for == "the rebuild");
    watch.until("the pause", |_| waits()).await?;
    // The nodes learn of the pause with the next poll.
    let (paused_at, mut before) = (world.rt.now() + Duration::from_millis(1_500), 0);
    watch
        .until("the rebuild", |watch| {
            if world.rt.now() < paused_at {
                before = watch.moves.len();
            }
            Survey::take(world).work_left().is_empty()
        })
        .await?;
    if watch.moves.len() > before {
        return Err("intact blocks have moved during the rebuild".to_owned());
    }
    watch.settle(RebalanceState::Balanced).await
}

async fn limited(world: &World) -> Result<(), String> {
    lose_device(world, DeviceId(1)).await?;
    wait_for_rebuild(world).await?;
    Watch::new(world).settle(RebalanceState::Limited).await
}

async fn stampede(world: &World) -> Result<(), String> {
    world.add_machine(newcomer(world)).await?;
    // All nodes learn of the device, and the coordinator has yet to start.
    world.rt.sleep(Duration::from_secs(1)).await;
    let survey = Survey::take(world);
    let device = survey.map.devices.last().ok_or("the map has no device")?.id;
    let target = MoveTarget { device, used_bytes_max: 5 * BLOCK_BYTES as u64 };
    let node = world.first().node().ok_or("a server is not running")?;
    let context = node.shards[0].context();
    let calls = survey.groups.iter().map(|group| {
        let block = BlockName { pg: group.id.into(), index: 0 };
        let body =
            encode(&MoveBlock { block, device: group.members[0].device.0, targets: vec![target] });
        let request = Outgoing::new(Kind::MoveBlock, ServiceClass::Background, TIMEOUT, body);
        context.shared.call_primary(&context.rt, &*context.caller, group.id.home, request)
    });
    futures_util::future::join_all(calls).await;
    let taken =
        devices_of(world).iter().find(|one| one.device == device).map_or(0, |one| one.blocks);
    if taken != 5 {
        return Err(format!("a device with a limit of 5 blocks has taken {taken}"));
    }
    Watch::new(world).settle(RebalanceState::Balanced).await
}

//! Directed tests of the rebuild, for the orders of events that random runs rarely reach. Each test
//! builds a small cluster of its own.

use std::rc::Rc;
use std::time::Duration;

use bb_client::{Client, ClientOptions};
use bb_cluster::{Change, DeviceIncarnation, Policy};
use bb_erasure::Geometry;
use bb_proto::{DeviceId, Fid, NodeId};
use bb_runtime::Rt;

use super::file_systems::text;
use super::profile::Scenario;
use super::{beyond_parity, many_devices};
use crate::check::logs;
use crate::check::redundancy::{self, Group, Survey};
use crate::run::GROUPS_LOST;
use crate::workload::FixedFile;
use crate::world::{ClientProcess, Machine, Operator, Setup, World};

const WINDOW_TICKS: u32 = 5;
/// After this time, the members of a new group have asked its home about their blocks.
const CONFIRMATION_TIME: Duration = Duration::from_secs(WINDOW_TICKS as u64 + 6);
/// Time for a rebuild of a few groups, or for freeing their blocks.
pub(super) const TIMEOUT: Duration = Duration::from_secs(40);

/// A directed test of the rebuild.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RebuildTest {
    /// Invariant 5 (member identity): a spare asks about its new block before home has logged it as
    /// a member.
    SlowReplacement,
    /// Invariant 5 (member identity): a reader knows only members that have all been replaced.
    OldDescriptor,
    /// Invariant 15 (space reclamation): a node returns after its confirmed blocks were replaced.
    LateReturn,
    /// Invariant 15 (space reclamation): clients have filled the only spare device.
    FullSpare,
    /// K+1 members of some groups are lost.
    BeyondParity,
    /// Invariant 13 (volatile caches): all devices are reset at once, under load.
    Resets,
    /// More than K devices stop at once, and return.
    Outage,
    /// More than K devices are given up, and are salvaged.
    Salvage,
}

impl RebuildTest {
    /// The test that follows a run of `scenario`.
    pub const fn after(scenario: Scenario) -> Option<Self> {
        match scenario {
            Scenario::RebuildDrain => Some(Self::SlowReplacement),
            Scenario::RebuildNode => Some(Self::OldDescriptor),
            Scenario::RebuildReturn => Some(Self::LateReturn),
            Scenario::RebuildFull => Some(Self::FullSpare),
            Scenario::RebuildDevice | Scenario::RebuildGrow | Scenario::RebuildRot => {
                Some(Self::BeyondParity)
            }
            _ => None,
        }
    }

    /// Runs the test in a new cluster.
    ///
    /// # Errors
    /// A description of the violated guarantee.
    pub async fn run(self, rt: &Rt) -> Result<(), String> {
        let (nodes, parity) = match self {
            Self::BeyondParity if rt.random_below(3) == 0 => (6, 2),
            Self::BeyondParity | Self::OldDescriptor => (5, 1),
            _ => (4, 1),
        };
        let setup = Setup {
            nodes,
            devices: if matches!(self, Self::Outage | Self::Salvage) { 2 } else { 1 },
            device_bytes: if self == Self::FullSpare { 12 << 20 } else { 96 << 20 },
            data: 2,
            parity,
            partitions: 4,
            window_ticks: WINDOW_TICKS,
            ..Setup::draw(rt, Scenario::NodesCalm)
        };
        let world = World::new(rt, setup);
        world.start_cluster(0).await?;
        redundancy::wait_until_steady(&world).await?;
        let process = connect(&world, None).await?;
        let client = &process.client;
        match self {
            Self::SlowReplacement => slow_replacement(&world, client).await?,
            Self::OldDescriptor => old_descriptor(&world, client).await?,
            Self::LateReturn => late_return(&world, client).await?,
            Self::FullSpare => full_spare(&world, client).await?,
            Self::Resets => Box::pin(many_devices::resets(&world, client)).await?,
            Self::Outage => Box::pin(many_devices::outage(&world, client)).await?,
            Self::Salvage => Box::pin(many_devices::salvage(&world, client)).await?,
            Self::BeyondParity => {
                let test = logs::expecting_corruption(Box::pin(beyond_parity::run(&world, client)));
                logs::expecting(GROUPS_LOST, test).await?;
            }
        }
        redundancy::check_idle(&world).await
    }
}

/// Connects a client that caches no data, and keeps its fragment maps for as long as a test runs.
pub(super) async fn connect(
    world: &World,
    geometry: Option<Geometry>,
) -> Result<Rc<ClientProcess>, String> {
    let options = ClientOptions {
        command_timeout: Duration::from_secs(if geometry.is_some() { 2 } else { 60 }),
        read_cache_bytes: 0,
        map_age_max: Duration::from_secs(1_000),
        geometry,
        ..ClientOptions::default()
    };
    world.connect(options).await
}

/// Pulls a device and marks it as failed.
pub(super) async fn lose_device(world: &World, device: DeviceId) -> Result<(), String> {
    world.find_device(device).ok_or("a device has no disk")?.1.set_removed(true);
    let failed = DeviceIncarnation { device: device.0, incarnation: 1 };
    Operator::new(world)?.propose(Change::DeviceFailed(failed)).await
}

/// Waits until the rebuild has done all that the cluster allows.
pub(super) async fn wait_for_rebuild(world: &World) -> Result<(), String> {
    let finished = world.wait_for(TIMEOUT, || Survey::take(world).unfinished()).await;
    finished.map_err(|why| format!("the rebuild does not finish: {why}"))
}

/// A group of the file.
pub(super) fn group_of(world: &World, fid: Fid) -> Result<Group, String> {
    let mut groups = Survey::take(world).groups.into_iter();
    groups.find(|group| group.fid == fid).ok_or_else(|| format!("{fid} has no group"))
}

/// Writes a file that has one group.
async fn write(world: &World, client: &Client, len: usize) -> Result<(FixedFile, Group), String> {
    let file = FixedFile::write(world, client, "/one".to_owned(), 0, len).await.map_err(text)?;
    let group = group_of(world, file.fid)?;
    Ok((file, group))
}

/// The only machine without a block of the group, and its device.
fn spare_of<'a>(world: &'a World, group: &Group) -> Result<(&'a Machine, DeviceId), String> {
    let device = |machine: &Machine| machine.devices.borrow().first().copied().map(DeviceId);
    let mut all = world.machines.iter().filter_map(|machine| Some((&**machine, device(machine)?)));
    let spare = all.find(|(_, device)| group.members.iter().all(|it| it.device != *device));
    spare.ok_or_else(|| "every machine is a member".to_owned())
}

async fn slow_replacement(world: &World, client: &Client) -> Result<(), String> {
    /// Longer than the interval at which the spare asks about its unconfirmed blocks.
    const STALL: Duration = Duration::from_millis(2_500);
    let (file, group) = write(world, client, 100_000).await?;
    world.rt.sleep(CONFIRMATION_TIME).await;
    let (spare, device) = spare_of(world, &group)?;
    let map = Survey::take(world).map;
    let home = map.partition(group.id.home).ok_or("the home is not in the map")?;
    let is_replica = |machine: &&Rc<Machine>| {
        machine.address != spare.address && machine.entry().is_some_and(|it| home.includes(it.id))
    };
    let replica = world.machines.iter().find(is_replica).ok_or("the home has one replica")?;
    // The spare's reply is delayed, so that the log stalls before home receives it.
    world.net.slow_down(&spare.address, Duration::from_millis(50));
    let stall = async {
        let deadline = world.rt.now() + TIMEOUT;
        while world.find_block(device, group.id, 0).is_none() && world.rt.now() < deadline {
            world.rt.sleep(Duration::from_micros(200)).await;
        }
        replica.log_disk.stall();
        world.rt.sleep(STALL).await;
        replica.log_disk.release();
    };
    futures_util::future::join(lose_device(world, group.members[0].device), stall).await.0?;
    wait_for_rebuild(world).await?;
    Survey::take(world).check_blocks(world, true, |_| false)?;
    file.verify(client).await
}

async fn old_descriptor(world: &World, client: &Client) -> Result<(), String> {
    let (file, group) = write(world, client, 100_000).await?;
    let reader = connect(world, None).await?;
    let opened = reader.client.open(file.path.as_bytes(), libc::O_RDONLY, 0).await.map_err(text)?;
    opened.pread(&mut [0], 0).await.map_err(text)?;
    for member in &group.members[..=group.parity] {
        lose_device(world, member.device).await?;
        wait_for_rebuild(world).await?;
    }
    // A write brings the reader's cluster map up to date, so it contacts no old member.
    FixedFile::write(world, &reader.client, "/other".to_owned(), 0, 100_000).await.map_err(text)?;
    match file.matches(&opened).await {
        Ok(true) => Ok(()),
        Ok(false) => Err("a reader with an old descriptor gets wrong bytes".to_owned()),
        Err(error) => Err(format!("a reader with an old descriptor fails: {error}")),
    }
}

async fn late_return(world: &World, client: &Client) -> Result<(), String> {
    let (file, group) = write(world, client, 100_000).await?;
    Operator::new(world)?.set(Policy { rebuild_after_s: Some(2), ..Policy::default() }).await?;
    world.rt.sleep(CONFIRMATION_TIME).await;
    let device = group.members[0].device;
    let (machine, _) = world.find_device(device).ok_or("a device has no disk")?;
    machine.take_out();
    let is_member = |group: Group| group.members[0].device == device;
    let unchanged = || group_of(world, file.fid).map_or(true, is_member);
    world.wait_for(TIMEOUT, || unchanged().then(|| "the block is not replaced".to_owned())).await?;
    machine.bring_back();
    let keeps = || !machine.is_serving() || world.find_block(device, group.id, 0).is_some();
    let leak = || keeps().then(|| format!("device {device} keeps a block that was replaced"));
    world.wait_for(TIMEOUT, leak).await?;
    file.verify(client).await
}

async fn full_spare(world: &World, client: &Client) -> Result<(), String> {
    let (file, group) = write(world, client, 100_000).await?;
    let (_, spare) = spare_of(world, &group)?;
    let lost = group.members[0].device;
    let (machine, _) = world.find_device(lost).ok_or("a device has no disk")?;
    let node = machine.entry().ok_or("a server is not running")?;
    // The node is down while the others are filled, so that it has no other block to rebuild.
    let operator = Operator::new(world)?;
    operator.set(Policy { rebuild_after_s: Some(-1), ..Policy::default() }).await?;
    machine.take_out();
    let is_up = || Survey::take(world).map.node(NodeId(node.id)).is_none_or(|it| it.is_active());
    world.wait_for(TIMEOUT, || is_up().then(|| "the node is not marked down".to_owned())).await?;
    // Groups of one block fill every device, whatever the others hold.
    let filler = connect(world, Some(Geometry::new(1, 0).map_err(text)?)).await?;
    for number in 0.. {
        let path = format!("/filler{number}");
        if FixedFile::write(world, &filler.client, path, 0, 600_000).await.is_err() {
            break;
        }
    }
    world.kill_client(&filler);
    let status = operator.status().await;
    let mut devices = status.iter().flat_map(|node| &node.devices);
    if !devices.any(|device| device.device == spare.0 && device.free_bytes == Some(0)) {
        return Err(format!("the clients have not filled device {spare}"));
    }
    world.remove_node(&node, false).await?;
    wait_for_rebuild(world).await?;
    file.verify(client).await
}

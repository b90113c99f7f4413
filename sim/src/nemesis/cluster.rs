//! The cluster nemesis: injects faults into a multi-node cluster while the clients run. At most K
//! nodes are faulty at a time, unless all of them crash or lose power together.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bb_nvme::{FaultKind, FaultRates, SimDisk};
use bb_proto::{DeviceId, PgBody, PgId};
use bb_transport::sim::SimNetConfig;

use super::node::{bfs_outage, fail_device, kill_client, rot, spare_of};
use crate::bfs::BfsFaults;
use crate::scenario::profile::{Family, Trait};
use crate::workload::{Bench, Place, change_from_outside};
use crate::world::{Machine, disk_rates, network};

/// The cluster must be healthy again within this time after its faults end.
const WHOLE_WITHIN: Duration = Duration::from_secs(90);
/// Longer than it takes to mark an unresponsive node down and to fail its partitions over.
const FAIL_OVER: Duration = Duration::from_secs(12);
/// How long the simulated operator waits before attending to a node with a corrupt log.
const OPERATOR: Duration = Duration::from_secs(20);

/// A fault that the nemesis can inject.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Strike {
    /// A node that was held back joins the cluster.
    LateJoin,
    /// A server stops and restarts.
    Crash,
    /// Up to K servers stop and restart.
    Crashes,
    /// A write to a server's log fails, which makes the server exit.
    FailLog,
    /// One machine or all machines lose power.
    PowerCut,
    PartClient,
    PartServers,
    CutOff,
    SlowDown,
    Stall,
    KillClient,
    BfsOutage,
    /// A device on one of the designated machines corrupts data or fails.
    SpoilDevice,
    /// One block is corrupted in some of the complete parity groups.
    Decay,
    Nothing,
}

impl Strike {
    /// The faults that `nodes-any` draws from.
    const ANY: [Self; 12] = [
        Self::LateJoin,
        Self::Crash,
        Self::Crashes,
        Self::FailLog,
        Self::PowerCut,
        Self::PartClient,
        Self::PartServers,
        Self::CutOff,
        Self::SlowDown,
        Self::Stall,
        Self::KillClient,
        Self::BfsOutage,
    ];

    /// The faults of this run. Repeated entries are proportionally more likely.
    fn all_of(bench: &Bench) -> Vec<Self> {
        use Strike as S;
        let fixed: &[Self] = match bench.family {
            Family::NodesCalm => &[S::LateJoin],
            Family::NodesCrash => &[S::Crashes],
            Family::NodesPower => &[S::Crash, S::PowerCut, S::PowerCut, S::PowerCut],
            Family::NodesNet => {
                &[S::Crash, S::PartClient, S::PartServers, S::PartServers, S::CutOff, S::CutOff]
            }
            Family::NodesSlow => {
                &[S::Crash, S::FailLog, S::Stall, S::Stall, S::SlowDown, S::SlowDown, S::SlowDown]
            }
            Family::NodesDrift => &[S::Crash, S::PartServers, S::CutOff, S::CutOff],
            Family::NodesHot => &[S::Crash, S::CutOff, S::PartServers, S::SlowDown],
            Family::NodesRdma => {
                &[S::Crash, S::Crash, S::PartClient, S::PartServers, S::CutOff, S::KillClient]
            }
            Family::NodesRails => &[S::Nothing],
            Family::NodesRot => &[S::SpoilDevice],
            Family::NodesFull => {
                &[S::Crash, S::CutOff, S::PowerCut, S::PartClient, S::PartServers, S::Nothing]
            }
            Family::NodesAny => {
                let mut some = Self::ANY.to_vec();
                some.retain(|_| bench.world.one_in(2));
                if bench.has(Trait::Rots) {
                    some.push(Self::SpoilDevice);
                } else if bench.has(Trait::Decay) {
                    some.extend([Self::Decay; 2]);
                }
                some.push(Self::Nothing);
                return some;
            }
            _ => &[
                S::Crash,
                S::Crash,
                S::PartClient,
                S::PartServers,
                S::CutOff,
                S::SlowDown,
                S::KillClient,
                S::BfsOutage,
                S::PowerCut,
            ],
        };
        fixed.to_vec()
    }
}

/// The state of the nemesis.
struct Storm {
    bench: Rc<Bench>,
    places: Vec<Rc<Place>>,
    strikes: Vec<Strike>,
    /// The machines that currently have a fault.
    hurt: RefCell<BTreeSet<usize>>,
    /// Whether a log corruption is still to be injected. One per run is enough.
    damages: Cell<bool>,
    /// Machines with a device that loses data. If there are any, no other machine gets a fault,
    /// because that would exceed K.
    sick: Vec<usize>,
    /// Groups that already have a corrupt block. A second one could exceed their parity.
    decayed: RefCell<BTreeSet<PgId>>,
    /// Set while a node is joining. Nodes join one at a time.
    joining: Cell<bool>,
}

/// Marks a machine as faulty until it is dropped.
struct Hurt {
    storm: Rc<Storm>,
    at: usize,
}

impl Hurt {
    fn machine(&self) -> &Rc<Machine> {
        &self.storm.bench.world.machines[self.at]
    }
}

impl Drop for Hurt {
    fn drop(&mut self) {
        self.storm.hurt.borrow_mut().remove(&self.at);
    }
}

/// Injects faults until the run's operations are used up.
pub async fn run_storm(bench: Rc<Bench>, places: Vec<Rc<Place>>) {
    let world = &bench.world;
    let family = bench.family;
    world.net.set_config(network(&world.setup));
    if matches!(family, Family::NodesPower | Family::NodesMixed) {
        // Slow operations are more likely to be in flight when the power fails.
        let slow = FaultRates { slow_ppm: 100_000, ..FaultRates::default() };
        for disk in world.machines.iter().flat_map(|machine| machine.all_disks()) {
            disk.set_rates(slow);
        }
    }
    let sick =
        if bench.has(Trait::Rots) { spare_of(&bench, world.machines.len()) } else { Vec::new() };
    for at in &sick {
        world.machines[*at].disks[0].set_rates(disk_rates());
    }
    let latency_max = Duration::from_millis(2);
    let mut bfs = BfsFaults { latency_max, ..BfsFaults::default() };
    if bench.has(Trait::BadBfs) {
        bfs = BfsFaults {
            io_error_ppm: 4_000,
            race_ppm: 2_000,
            hang_ppm: 4_000,
            hang_max: Duration::from_secs(6),
            ..bfs
        };
    }
    world.bfs.set_faults(bfs);
    let storm = Rc::new(Storm {
        bench: bench.clone(),
        places,
        strikes: Strike::all_of(&bench),
        hurt: RefCell::default(),
        // Not in every run, because such a run spends much of its time waiting for the operator and
        // gets few other faults. Three in four is enough for `./x test` to include this fault
        // reliably.
        damages: Cell::new(
            matches!(family, Family::NodesPower | Family::NodesMixed) && !world.one_in(4),
        ),
        sick,
        decayed: RefCell::default(),
        joining: Cell::new(false),
    });
    // Inject as many concurrent faults as the cluster must survive.
    let count = if matches!(family, Family::NodesMixed | Family::NodesAny) {
        world.setup.spare_nodes()
    } else {
        1
    };
    let fronts: Vec<_> = (0..count).map(|_| world.rt.spawn(storm.clone().blow())).collect();
    for front in fronts {
        let _ = front.await;
    }
}

impl Storm {
    async fn blow(self: Rc<Self>) {
        let world = &self.bench.world;
        while self.bench.left.get() > 0 {
            world.pause(Duration::from_millis(2_000)).await;
            if self.bench.left.get() == 0 {
                return;
            }
            change_from_outside(&self.bench);
            self.strike().await;
        }
    }

    async fn strike(self: &Rc<Self>) {
        let world = &self.bench.world;
        // Corrupt the log as early as possible: it is no longer safe once a group is missing a
        // block.
        if self.damages.get() && self.hurt.borrow().is_empty() && !self.has_degraded_groups() {
            return self.site_power_cut(true).await;
        }
        let at = match self.strikes.len() {
            1 => 0,
            count => usize::try_from(world.draw(count as u64)).unwrap_or(0),
        };
        match self.strikes[at] {
            Strike::LateJoin => self.late_join().await,
            Strike::Crash => self.crash(1).await,
            Strike::Crashes => self.crash(world.setup.spare_nodes()).await,
            Strike::FailLog => self.fail_log().await,
            Strike::PowerCut => self.site_power_cut(false).await,
            Strike::PartClient => self.part_client().await,
            Strike::PartServers => self.part_servers().await,
            Strike::CutOff => self.cut_off().await,
            Strike::SlowDown => self.slow_down().await,
            Strike::Stall => self.stall().await,
            Strike::KillClient => kill_client(&self.bench, &self.places),
            Strike::BfsOutage => bfs_outage(&self.bench).await,
            Strike::SpoilDevice => self.spoil_device().await,
            Strike::Decay => self.decay(),
            Strike::Nothing => {}
        }
    }

    /// Picks a healthy machine for a fault. Returns `None` if K machines are faulty already.
    fn victim(self: &Rc<Self>) -> Option<Hurt> {
        let world = &self.bench.world;
        let mut hurt = self.hurt.borrow_mut();
        if hurt.len() >= world.setup.spare_nodes() {
            return None;
        }
        let may_be_hurt = |at: &usize| self.sick.is_empty() || self.sick.contains(at);
        let well = self.members().into_iter().filter(may_be_hurt).filter(|at| !hurt.contains(at));
        let well: Vec<usize> = well.collect();
        if well.is_empty() {
            return None;
        }
        let at = well[usize::try_from(world.draw(well.len() as u64)).unwrap_or(0)];
        hurt.insert(at);
        Some(Hurt { storm: self.clone(), at })
    }

    /// Marks all machines as faulty together. Returns `None` if any has a fault already.
    fn everybody(self: &Rc<Self>) -> Option<Vec<Hurt>> {
        let mut hurt = self.hurt.borrow_mut();
        // Groups written before all nodes are back are missing blocks. A device that loses data on
        // top of that would exceed K.
        if !hurt.is_empty() || !self.sick.is_empty() {
            return None;
        }
        let all = self.members();
        hurt.extend(&all);
        Some(all.into_iter().map(|at| Hurt { storm: self.clone(), at }).collect())
    }

    /// The indices of the machines that belong to the cluster.
    fn members(&self) -> Vec<usize> {
        let machines = self.bench.world.machines.iter().enumerate();
        machines.filter(|(_, machine)| machine.is_member.get()).map(|(at, _)| at).collect()
    }

    /// Waits for the duration of an outage: either briefly, or usually long enough for a failover.
    async fn outage(&self) {
        let world = &self.bench.world;
        if world.one_in(3) {
            world.rt.sleep(FAIL_OVER / 3).await;
            world.pause(FAIL_OVER).await;
        } else {
            world.pause(Duration::from_millis(2_500)).await;
        }
    }

    async fn whole_again(&self) {
        let world = &self.bench.world;
        if !world.until_whole(WHOLE_WITHIN).await {
            let missing = world.what_is_missing();
            self.bench.violation(format!("the cluster does not become healthy: {missing}"));
        }
    }

    /// Whether any recorded group was committed with a member absent.
    fn has_degraded_groups(&self) -> bool {
        let nodes = self.bench.world.machines.iter().filter_map(|machine| machine.node());
        nodes.flat_map(|node| node.partitions().collect::<Vec<_>>()).any(|partition| {
            let state = partition.state();
            state.pgs.iter().any(|(_, pg)| pg.home.as_ref().is_some_and(|h| h.absent_members != 0))
        })
    }

    async fn late_join(&self) {
        let world = &self.bench.world;
        let Some(machine) = world.machines.iter().find(|machine| !machine.is_member.get()) else {
            return;
        };
        if self.joining.replace(true) {
            return;
        }
        self.bench.note(|| format!("{:?} joins", machine.address));
        world.tally.borrow_mut().joined += 1;
        let joined = world.take_in(machine).await;
        self.joining.set(false);
        if let Err(why) = joined {
            return self.bench.violation(why);
        }
        self.whole_again().await;
    }

    /// Stops up to `most` servers, together or in turn, and restarts them.
    async fn crash(self: &Rc<Self>, most: usize) {
        let world = &self.bench.world;
        let all = world.one_in(12);
        let count = 1 + usize::try_from(world.draw(most as u64)).unwrap_or(0);
        let victims = if all {
            self.everybody().unwrap_or_default()
        } else {
            (0..count).filter_map(|_| self.victim()).collect()
        };
        for hurt in &victims {
            let machine = hurt.machine();
            machine.is_kept_up.set(false);
            let gently = world.one_in(6);
            let address = &machine.address;
            self.bench.note(|| format!("{address:?} stops; graceful: {gently}"));
            if gently {
                machine.stop(Duration::from_secs(5)).await;
            } else {
                machine.kill();
            }
            if world.one_in(2) {
                world.pause(Duration::from_secs(3)).await;
            }
        }
        self.outage().await;
        for hurt in &victims {
            let machine = hurt.machine();
            // Sometimes crash again during recovery.
            while world.one_in(5) {
                machine.start();
                world.pause(Duration::from_millis(200)).await;
                machine.kill();
            }
            self.bench.note(|| format!("{:?} starts", machine.address));
            machine.is_kept_up.set(true);
        }
        if world.one_in(2) {
            self.whole_again().await;
        }
    }

    /// Fails a write to a server's log. The server must restart without losing a device.
    async fn fail_log(self: &Rc<Self>) {
        let world = &self.bench.world;
        let Some(hurt) = self.victim() else { return };
        let machine = hurt.machine();
        let failed = || machine.log_disk.fault_counts().get(FaultKind::WriteError);
        let before = failed();
        self.bench.note(|| format!("the log of {:?} fails", machine.address));
        machine.log_disk.inject(FaultKind::WriteError);
        while failed() == before && self.bench.left.get() > 0 {
            world.rt.sleep(Duration::from_millis(10)).await;
        }
        self.outage().await;
        if self.sick.is_empty() && world.has_given_up_device(machine) {
            let address = &machine.address;
            self.bench.violation(format!("{address:?} lost devices after a failed log write"));
        }
    }

    /// Waits briefly until a disk has unflushed writes for a power cut to lose.
    async fn aim(&self) {
        let world = &self.bench.world;
        let unflushed = || {
            let disks = world.machines.iter().flat_map(|machine| machine.all_disks());
            disks.map(|disk| disk.unflushed_blocks()).sum::<usize>() > 0
        };
        self.wait_until(unflushed, Duration::from_millis(40)).await;
    }

    async fn wait_until(&self, is_so: impl Fn() -> bool, longest: Duration) {
        let rt = &self.bench.world.rt;
        let end = rt.now() + longest;
        while !is_so() && rt.now() < end {
            rt.sleep(Duration::from_micros(20)).await;
        }
    }

    /// Cuts the power of all machines or of one. If `damages` is set, also corrupts one log.
    async fn site_power_cut(self: &Rc<Self>, mut damages: bool) {
        let world = &self.bench.world;
        if !damages && world.one_in(3) {
            // Only one machine.
            let Some(hurt) = self.victim() else { return };
            hurt.machine().is_kept_up.set(false);
            self.aim().await;
            self.bench.note(|| format!("{:?} loses power", hurt.machine().address));
            hurt.machine().cut_power();
            self.outage().await;
            hurt.machine().is_kept_up.set(true);
            return;
        }
        if damages {
            // The corruption must not hit a record that only one log holds. Groups written while a
            // node was offline also rule it out, because they are missing a block until a rebuild.
            self.whole_again().await;
            damages = self.damages.get() && !self.has_degraded_groups();
        }
        let Some(all) = self.everybody() else { return };
        let at = usize::try_from(world.draw(all.len() as u64)).unwrap_or(0);
        let before = if damages { Some(all[at].machine().log_disk.image()) } else { None };
        if damages {
            world.pause(Duration::from_millis(400)).await;
        }
        if world.one_in(3) {
            self.aim().await;
        } else {
            self.wait_until(|| world.bfs.has_loose_bytes(), Duration::from_secs(5)).await;
        }
        self.bench.note(|| "the whole site loses power".to_owned());
        world.tally.borrow_mut().site_power_cuts += 1;
        for hurt in &all {
            let machine = hurt.machine();
            machine.note_devices();
            machine.is_kept_up.set(false);
            machine.cut_power();
        }
        world.bfs.power_cut();
        let hit = before.is_some_and(|before| self.damage_log(all[at].machine(), &before));
        for hurt in &all {
            // With a corrupt log, all other nodes must return promptly. Another failure would
            // exceed K.
            let longest = Duration::from_millis(if hit { 50 } else { 1_000 });
            world.pause(longest).await;
            if !hit && world.one_in(8) {
                world.pause(FAIL_OVER).await;
            }
            hurt.machine().is_kept_up.set(true);
        }
        if hit {
            self.look_after(all[at].machine()).await;
        }
        drop(all);
    }

    /// Corrupts the part of the log that was written since `before`: either a record in the middle
    /// is garbled, or the tail is lost, acknowledged or not. Returns false if nothing was written.
    fn damage_log(&self, machine: &Machine, before: &bb_nvme::SimImage) -> bool {
        const BLOCK: usize = 4096;
        /// The size of the header that begins every group of records.
        const HEAD_BYTES: usize = 64;
        let (world, disk) = (&self.bench.world, &machine.log_disk);
        let bytes = usize::try_from(world.setup.log_bytes).unwrap_or(0);
        let (after, now) = (disk.image(), disk.peek(0, bytes));
        disk.restore(before);
        let then = disk.peek(0, bytes);
        let changed: Vec<usize> = (0..bytes / BLOCK)
            .filter(|n| now[n * BLOCK..(n + 1) * BLOCK] != then[n * BLOCK..(n + 1) * BLOCK])
            .collect();
        let Some(victim) = changed.get(changed.len() / 2) else { return false };
        let address = &machine.address;
        if world.one_in(2) {
            self.bench.note(|| format!("the log of {address:?} has lost {} blocks", changed.len()));
            let devices = machine.devices.borrow();
            world.lost_blocks.borrow_mut().extend(devices.iter());
        } else {
            self.bench.note(|| format!("the log of {address:?} is corrupted at block {victim}"));
            disk.restore(&after);
            let at = victim * BLOCK;
            let rotten: Vec<u8> = now[at..at + HEAD_BYTES].iter().map(|byte| !byte).collect();
            disk.poke(at as u64, &rotten);
        }
        world.tally.borrow_mut().logs_damaged += 1;
        self.damages.set(false);
        true
    }

    /// Acts as the operator for a node with a corrupt log. If the node does not recover by itself,
    /// it is removed, formatted, and joins as a new node.
    async fn look_after(&self, machine: &Rc<Machine>) {
        let world = &self.bench.world;
        world.rt.sleep(OPERATOR).await;
        if machine.is_serving() {
            return self.bench.note(|| format!("{:?} has recovered by itself", machine.address));
        }
        machine.is_kept_up.set(false);
        machine.kill();
        self.bench.note(|| format!("{:?} is removed and replaced", machine.address));
        world.tally.borrow_mut().replaced += 1;
        let entry = world.map().and_then(|map| {
            let mut nodes = map.nodes.iter().filter(|node| !node.has_left());
            nodes.find(|node| node.address == *machine.address.0).cloned()
        });
        let Some(entry) = entry else {
            return self
                .bench
                .violation("the node with the corrupt log is not in the map".to_owned());
        };
        if let Err(why) = world.give_up_node(&entry, false).await {
            return self
                .bench
                .violation(format!("cannot remove the node with the corrupt log: {why}"));
        }
        if let Err(why) = world.take_in(machine).await {
            return self.bench.violation(why);
        }
        self.whole_again().await;
    }

    /// Partitions two servers from each other, in one direction or both.
    async fn part_servers(self: &Rc<Self>) {
        let world = &self.bench.world;
        let Some(one) = self.victim() else { return };
        let other = self.another_than(one.at);
        let (a, b) = (&one.machine().address, &world.machines[other].address);
        let both = world.one_in(2);
        self.bench.note(|| format!("partition from {a:?} to {b:?}; both ways: {both}"));
        if both {
            world.tally.borrow_mut().parted_two_ways += 1;
            world.net.partition(a, b);
        } else {
            world.tally.borrow_mut().parted_one_way += 1;
            world.net.block(a, b);
        }
        self.outage().await;
        world.net.heal(a, b);
        self.bench.note(|| format!("{a:?} and {b:?} are connected again"));
    }

    fn another_than(&self, at: usize) -> usize {
        let count = self.bench.world.machines.len();
        let other = usize::try_from(self.bench.world.draw(count as u64 - 1)).unwrap_or(0);
        if other < at { other } else { other + 1 }
    }

    /// Isolates a server from all other servers, in one direction or both.
    async fn cut_off(self: &Rc<Self>) {
        let world = &self.bench.world;
        let Some(hurt) = self.victim() else { return };
        let own = &hurt.machine().address;
        let way = world.draw(4);
        self.bench.note(|| format!("{own:?} is isolated, mode {way}"));
        world.tally.borrow_mut().cut_off += 1;
        for other in world.machines.iter().map(|machine| &machine.address).filter(|a| *a != own) {
            match way {
                0 => world.net.block(own, other),
                1 => world.net.block(other, own),
                _ => world.net.partition(own, other),
            }
        }
        self.outage().await;
        for other in world.machines.iter().map(|machine| &machine.address) {
            world.net.heal(own, other);
        }
        self.bench.note(|| format!("{own:?} reaches the others again"));
    }

    /// Partitions a client from a server, in one direction or both.
    async fn part_client(self: &Rc<Self>) {
        let world = &self.bench.world;
        let at = usize::try_from(world.draw(self.places.len() as u64)).unwrap_or(0);
        let number = self.places[at].process.borrow().as_ref().map(|process| process.actor.0);
        let Some(number) = number else { return };
        let client = bb_transport::Address::from(format!("client{number}").as_str());
        let at = usize::try_from(world.draw(world.machines.len() as u64)).unwrap_or(0);
        let server = &world.machines[at].address;
        let way = world.draw(3);
        self.bench.note(|| format!("partition of c{number} and {server:?}, mode {way}"));
        world.tally.borrow_mut().partitions += 1;
        match way {
            0 => world.net.block(&client, server),
            1 => world.net.block(server, &client),
            _ => world.net.partition(&client, server),
        }
        world.pause(Duration::from_secs(4)).await;
        world.net.heal(&client, server);
    }

    /// Slows a machine's disks or network for a while.
    async fn slow_down(self: &Rc<Self>) {
        let world = &self.bench.world;
        let Some(hurt) = self.victim() else { return };
        let machine = hurt.machine();
        let way = world.draw(3);
        self.bench.note(|| format!("{:?} is slow, mode {way}", machine.address));
        world.tally.borrow_mut().slow_machines += 1;
        let slow = FaultRates { slow_ppm: 700_000, ..FaultRates::default() };
        if way != 1 {
            machine.all_disks().for_each(|disk| disk.set_rates(slow));
        }
        if way != 0 {
            world.net.slow_down(&machine.address, Duration::from_millis(40));
        }
        world.pause(Duration::from_secs(10)).await;
        machine.all_disks().for_each(|disk| disk.set_rates(FaultRates::default()));
        if self.sick.contains(&hurt.at) {
            machine.disks[0].set_rates(disk_rates());
        }
        world.net.slow_down(&machine.address, Duration::ZERO);
    }

    /// Corrupts a device or fails it permanently, and sometimes kills a server.
    async fn spoil_device(self: &Rc<Self>) {
        let world = &self.bench.world;
        let at = usize::try_from(world.draw(self.sick.len() as u64)).unwrap_or(0);
        let machine = &world.machines[self.sick[at]];
        match world.draw(5) {
            0 => self.crash(1).await,
            1 if machine.is_serving() => {
                fail_device(&self.bench, machine, &machine.disks[0]).await;
            }
            _ => rot(&self.bench, &machine.disks[0]),
        }
    }

    /// Corrupts one block in some groups. Their other blocks are intact, but may be offline when
    /// the group is read.
    fn decay(&self) {
        let world = &self.bench.world;
        world.machines.iter().for_each(|machine| machine.note_devices());
        let mut whole: Vec<(PgId, Vec<DeviceId>)> = Vec::new();
        for partition in world.nodes().iter().flat_map(|node| node.partitions()) {
            let state = partition.state();
            for (_, pg) in state.pgs.iter() {
                let is_whole = pg.home.as_ref().is_some_and(|h| h.absent_members == 0 && !h.dead);
                if let (true, PgBody::Blocks { members, .. }) = (is_whole, &pg.descriptor.body) {
                    let devices = members.iter().map(|member| member.device).collect();
                    whole.push((pg.descriptor.pg, devices));
                }
            }
        }
        whole.sort_unstable();
        // Two servers can both believe that they serve a partition if one of them is isolated.
        whole.dedup();
        let mut decayed = self.decayed.borrow_mut();
        whole.retain(|(pg, _)| !decayed.contains(pg) && world.one_in(3));
        let before = decayed.len();
        for (pg, members) in whole {
            let index = usize::try_from(world.draw(members.len() as u64)).unwrap_or(0);
            let Some((disk, place)) = self.find_block(pg, members[index], index) else { continue };
            disk.rot(place.start + world.draw(place.end - place.start));
            decayed.insert(pg);
        }
        self.bench
            .note(|| format!("corrupted one block in each of {} groups", decayed.len() - before));
    }

    /// The disk and byte range of a block, if its server is running.
    fn find_block(
        &self,
        pg: PgId,
        device: DeviceId,
        index: usize,
    ) -> Option<(&SimDisk, Range<u64>)> {
        self.bench.world.machines.iter().find_map(|machine| {
            let at = machine.devices.borrow().iter().position(|number| *number == device.0)?;
            let place = machine.node()?.place_of(device, pg, u8::try_from(index).ok()?)?;
            Some((&machine.disks[at], place))
        })
    }

    /// Stalls a disk for a while.
    async fn stall(self: &Rc<Self>) {
        let world = &self.bench.world;
        let Some(hurt) = self.victim() else { return };
        let machine = hurt.machine();
        let at = usize::try_from(world.draw(machine.disks.len() as u64 + 1)).unwrap_or(0);
        let disk = machine.disks.get(at).unwrap_or(&machine.log_disk);
        self.bench.note(|| format!("disk {at} of {:?} stalls", machine.address));
        world.tally.borrow_mut().slow_machines += 1;
        disk.stall();
        world.pause(Duration::from_secs(6)).await;
        disk.release();
    }
}

/// Removes all faults and waits until the cluster is healthy.
pub async fn calm_down(bench: &Rc<Bench>) {
    let world = &bench.world;
    world.net.set_config(SimNetConfig::calm());
    world.net.heal_all();
    world.bfs.set_faults(BfsFaults::default());
    world.bfs.set_capacity(1 << 40);
    world.bfs.set_mounted(true);
    for machine in &world.machines {
        for disk in machine.all_disks() {
            disk.set_rates(FaultRates::default());
            disk.release();
        }
        world.net.slow_down(&machine.address, Duration::ZERO);
        machine.is_kept_up.set(machine.is_member.get());
    }
    bench.note(|| "all faults are removed".to_owned());
    if !world.until_whole(WHOLE_WITHIN).await {
        let missing = world.what_is_missing();
        bench.violation(format!("the cluster does not become healthy: {missing}"));
    }
    bench.note(|| "the cluster is healthy".to_owned());
}

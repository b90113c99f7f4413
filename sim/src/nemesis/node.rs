//! The single-node nemesis: injects faults while the clients run.

use std::rc::Rc;
use std::time::Duration;

use bb_nvme::{FaultKind, FaultRates, SimDisk};
use bb_transport::Address;

use crate::bfs::BfsFaults;
use crate::scenario::profile::{Family, Trait};
use crate::workload::{Bench, Place, change_from_outside};
use crate::world::{Machine, disk_rates, network};

/// Longer than any injected outage, so a server that has not restarted by then has a bug.
const START_LIMIT: Duration = Duration::from_secs(90);
/// The longest client partition. It exceeds the window W of invariant 1 (orphan blocks) plus the
/// duration of a put, but not the session lease.
const AWAY_MAX: Duration = Duration::from_secs(18);
/// Time for a reconnected client to renew its session: one request timeout plus a backoff.
const HEARD_AGAIN: Duration = Duration::from_secs(4);
/// The end of the superblock area. Corruption below this offset needs an operator, so none is
/// injected.
const DATA_OFFSET: u64 = 2 << 20;

/// Injects faults until the run's operations are used up.
pub async fn run_chaos(bench: Rc<Bench>, places: Vec<Rc<Place>>) {
    let (world, family) = (&bench.world, bench.family);
    world.net.set_config(network(&world.setup));
    let victims = spare_of(&bench, world.first().disks.len());
    if bench.has(Trait::Rots) {
        for victim in &victims {
            world.first().disks[*victim].set_rates(disk_rates());
        }
    }
    if bench.has(Trait::CutsPower) && !bench.has(Trait::Rots) {
        // Slow operations are more likely to be in flight when the power fails.
        for disk in &world.first().disks {
            disk.set_rates(FaultRates { slow_ppm: 200_000, ..FaultRates::default() });
        }
        world.first().log_disk.set_rates(FaultRates { slow_ppm: 100_000, ..FaultRates::default() });
    }
    if matches!(family, Family::Mixed | Family::Crash) {
        let slow = FaultRates { slow_ppm: 2_000, ..FaultRates::default() };
        world.first().log_disk.set_rates(slow);
    }
    if bench.has(Trait::SlowDevices) && !bench.has(Trait::Rots) {
        // Make one device so slow that a block is often overwritten, freed and reused during a
        // read.
        for (number, disk) in world.first().disks.iter().enumerate() {
            let slow_ppm = if number == 0 { 700_000 } else { 50_000 };
            disk.set_rates(FaultRates { slow_ppm, ..FaultRates::default() });
        }
    }
    world.bfs.set_faults(bfs_faults(&bench));
    while bench.left.get() > 0 {
        world.pause(Duration::from_millis(2_500)).await;
        if bench.left.get() == 0 {
            break;
        }
        strike(&bench, &places, &victims).await;
    }
}

/// Picks K adjacent indices out of `count` devices or machines. Faults stay within this set.
pub fn spare_of(bench: &Bench, count: usize) -> Vec<usize> {
    let first = usize::try_from(bench.world.draw(count as u64)).unwrap_or(0);
    (0..usize::from(bench.world.setup.parity)).map(|n| (first + n) % count).collect()
}

fn bfs_faults(bench: &Bench) -> BfsFaults {
    let hot = bench.has(Trait::SlowDevices);
    let latency_max = Duration::from_millis(if hot { 50 } else { 2 });
    let slow = BfsFaults { latency_max, ..BfsFaults::default() };
    if !bench.has(Trait::BadBfs) {
        return slow;
    }
    let often = if bench.family == Family::Outage { 8 } else { 1 };
    BfsFaults {
        io_error_ppm: 4_000 * often,
        race_ppm: 2_000,
        hang_ppm: 4_000 * often,
        hang_max: Duration::from_secs(6),
        ..slow
    }
}

async fn strike(bench: &Rc<Bench>, places: &[Rc<Place>], victims: &[usize]) {
    let (world, family) = (&bench.world, bench.family);
    change_from_outside(bench);
    match world.draw(8) {
        0..=2 if bench.has(Trait::Kills) || bench.has(Trait::CutsPower) => crash(bench).await,
        3 if bench.has(Trait::KillsClients) => kill_client(bench, places),
        0..=2 if family == Family::Away => part(bench, places, AWAY_MAX).await,
        4 if bench.has(Trait::RoughNetwork) => part(bench, places, Duration::from_secs(3)).await,
        5 if bench.has(Trait::Rots) && !victims.is_empty() => {
            let at = usize::try_from(world.draw(victims.len() as u64)).unwrap_or(0);
            rot(bench, &world.first().disks[victims[at]]);
        }
        3..=6 if family == Family::Outage => bfs_outage(bench).await,
        6 if bench.has(Trait::BadBfs) => bfs_outage(bench).await,
        7 if bench.has(Trait::Stalls) => stall(bench).await,
        5..=7 if bench.has(Trait::FillsUp) => {
            let disks = &world.first().disks;
            let at = usize::try_from(world.draw(disks.len() as u64)).unwrap_or(0);
            bench.note(|| format!("disk {at} fails a write with ENOSPC"));
            disks[at].inject(FaultKind::NoRoom);
        }
        0..=4 if bench.has(Trait::DeviceFails) => {
            fail_device(bench, world.first(), &world.first().disks[victims[0]]).await;
        }
        _ => {}
    }
}

/// Waits briefly until a disk has unflushed writes. Most of the time, a power cut would lose
/// nothing.
async fn aim(bench: &Rc<Bench>) {
    let world = &bench.world;
    for _ in 0..2_000 {
        let disks = world.first().all_disks();
        if disks.map(|disk| disk.unflushed_blocks()).sum::<usize>() > 0 {
            return;
        }
        world.rt.sleep(Duration::from_micros(20)).await;
    }
}

async fn crash(bench: &Rc<Bench>) {
    let world = &bench.world;
    let power = bench.has(Trait::CutsPower) && world.one_in(2);
    let gently = !power && world.one_in(6);
    bench.note(|| format!("the server stops; power cut: {power}, graceful: {gently}"));
    if gently {
        world.first().stop(Duration::from_secs(5)).await;
    } else if power {
        aim(bench).await;
        world.first().cut_power();
    } else {
        world.first().kill();
    }
    world.pause(Duration::from_millis(1_500)).await;
    // Sometimes crash again during recovery.
    while world.one_in(4) {
        world.first().start();
        world.pause(Duration::from_millis(30)).await;
        if world.one_in(2) && bench.has(Trait::CutsPower) {
            world.first().cut_power();
        } else {
            world.first().kill();
        }
    }
    restart(bench).await;
}

async fn restart(bench: &Rc<Bench>) {
    let world = &bench.world;
    if !world.first().start_until_serving(START_LIMIT).await {
        bench.violation(format!("the server does not start: {:?}", world.first().start_mistake()));
    }
    bench.note(|| "the server is serving".to_owned());
}

/// Kills a random client process.
pub fn kill_client(bench: &Bench, places: &[Rc<Place>]) {
    let at = usize::try_from(bench.world.draw(places.len() as u64)).unwrap_or(0);
    let process = places[at].process.borrow_mut().take();
    if let Some(process) = process {
        bench.note(|| format!("c{} is killed", process.actor.0));
        bench.world.tally.borrow_mut().client_kills += 1;
        bench.world.kill_client(&process);
        bench.world.kill_client(&process);
    }
}

/// Partitions a client from the server, in one direction or both.
async fn part(bench: &Bench, places: &[Rc<Place>], longest: Duration) {
    let world = &bench.world;
    let at = usize::try_from(world.draw(places.len() as u64)).unwrap_or(0);
    let number = places[at].process.borrow().as_ref().map(|process| process.actor.0);
    let Some(number) = number else { return };
    let client = Address::from(format!("client{number}").as_str());
    let way = world.draw(3);
    bench.note(|| format!("partition of c{number}, mode {way}"));
    world.tally.borrow_mut().partitions += 1;
    match way {
        0 => world.net.block(&client, &world.first().address),
        1 => world.net.block(&world.first().address, &client),
        _ => world.net.partition(&client, &world.first().address),
    }
    world.pause(longest).await;
    world.net.heal(&client, &world.first().address);
    if longest >= AWAY_MAX {
        // Without this wait, two partitions in a row could outlast the session lease.
        world.rt.sleep(HEARD_AGAIN).await;
    }
}

/// Removes the device, or fails its next write or flush. The server must not use it again; see
/// invariant 13 (volatile caches). Waits until the cluster has marked it failed.
pub async fn fail_device(bench: &Bench, machine: &Machine, disk: &SimDisk) {
    let way = bench.world.draw(3);
    machine.note_devices();
    bench.note(|| format!("{} fails, mode {way}", disk.name()));
    match way {
        0 => disk.set_gone(true),
        1 => disk.inject(FaultKind::WriteError),
        _ => disk.inject(FaultKind::FailedFlush),
    }
    while !bench.world.has_given_up_device(machine) && bench.left.get() > 0 {
        bench.world.rt.sleep(Duration::from_millis(100)).await;
    }
}

/// Corrupts up to 20 random blocks of a device.
pub fn rot(bench: &Bench, disk: &SimDisk) {
    let world = &bench.world;
    let used: Vec<u64> =
        disk.blocks_in_use().into_iter().filter(|offset| *offset >= DATA_OFFSET).collect();
    for _ in 0..used.len().min(20) {
        let block = used[usize::try_from(world.draw(used.len() as u64)).unwrap_or(0)];
        disk.rot(block);
    }
    bench.note(|| format!("corrupted blocks on {}", disk.name()));
}

/// Makes the backing file system full or unmounts it, for a while.
pub async fn bfs_outage(bench: &Bench) {
    let world = &bench.world;
    if world.one_in(2) {
        bench.note(|| "the backing file system is full".to_owned());
        world.bfs.set_capacity(0);
        world.pause(Duration::from_secs(3)).await;
        world.bfs.set_capacity(1 << 40);
    } else {
        bench.note(|| "the backing file system is unmounted".to_owned());
        world.tally.borrow_mut().unmounts += 1;
        world.bfs.set_mounted(false);
        world.pause(Duration::from_secs(3)).await;
        world.bfs.set_mounted(true);
    }
    bench.note(|| "the backing file system has recovered".to_owned());
}

/// Stalls a device for a while.
async fn stall(bench: &Bench) {
    let world = &bench.world;
    let at = usize::try_from(world.draw(world.first().disks.len() as u64 + 1)).unwrap_or(0);
    let disk = world.first().disks.get(at).unwrap_or(&world.first().log_disk);
    bench.note(|| format!("disk {at} stalls"));
    disk.stall();
    world.pause(Duration::from_secs(2)).await;
    disk.release();
}

/// Removes all faults and restarts the server if needed.
pub async fn heal(bench: &Rc<Bench>) {
    let world = &bench.world;
    let calm = bb_transport::sim::SimNetConfig::calm();
    world.net.set_config(calm);
    world.net.heal_all();
    world.bfs.set_faults(BfsFaults::default());
    world.bfs.set_capacity(1 << 40);
    world.bfs.set_mounted(true);
    for disk in world.first().all_disks() {
        disk.set_rates(FaultRates::default());
        disk.release();
    }
    bench.note(|| "all faults are removed".to_owned());
    restart(bench).await;
}

//! The single-node nemesis: injects faults while the clients run.

use std::rc::Rc;
use std::time::Duration;

use bb_nvme::{FaultKind, FaultRates, SimDisk};
use bb_transport::Address;

use crate::bfs::BfsFaults;
use crate::scenario::profile::{Feature, Scenario};
use crate::workload::{ClientHost, RunContext, change_out_of_band};
use crate::world::{Machine, disk_rates, network};

/// Longer than any injected outage, so a server that has not restarted by then has a bug.
const START_TIMEOUT: Duration = Duration::from_secs(90);
/// The longest client partition. It exceeds the window W of invariant 1 (orphan blocks) plus the
/// duration of a put, but not the session lease.
const PARTITION_MAX: Duration = Duration::from_secs(18);
/// Time for a reconnected client to renew its session: one request timeout plus a backoff.
const SESSION_RENEWAL: Duration = Duration::from_secs(4);
/// The end of the superblock area. Corruption below this offset needs an operator, so none is
/// injected.
const DATA_OFFSET: u64 = 2 << 20;

/// Injects faults until the run's operations are used up.
pub async fn run_node_nemesis(ctx: Rc<RunContext>, hosts: Vec<Rc<ClientHost>>) {
    let (world, scenario) = (&ctx.world, ctx.scenario);
    world.net.set_config(network(&world.setup));
    let victims = pick_victims(&ctx, world.first().disks.len());
    if ctx.has(Feature::CorruptDevices) {
        for victim in &victims {
            world.first().disks[*victim].set_rates(disk_rates());
        }
    }
    if ctx.has(Feature::CutsPower) && !ctx.has(Feature::CorruptDevices) {
        // Slow operations are more likely to be in flight when the power fails.
        for disk in &world.first().disks {
            disk.set_rates(FaultRates { slow_ppm: 200_000, ..FaultRates::default() });
        }
        world.first().log_disk.set_rates(FaultRates { slow_ppm: 100_000, ..FaultRates::default() });
    }
    if matches!(scenario, Scenario::Mixed | Scenario::Crash) {
        let slow = FaultRates { slow_ppm: 2_000, ..FaultRates::default() };
        world.first().log_disk.set_rates(slow);
    }
    if ctx.has(Feature::SlowDevices) && !ctx.has(Feature::CorruptDevices) {
        // Make one device so slow that a block is often overwritten, freed and reused during a
        // read.
        for (number, disk) in world.first().disks.iter().enumerate() {
            let slow_ppm = if number == 0 { 700_000 } else { 50_000 };
            disk.set_rates(FaultRates { slow_ppm, ..FaultRates::default() });
        }
    }
    world.bfs.set_faults(bfs_faults(&ctx));
    while ctx.remaining.get() > 0 {
        world.sleep_up_to(Duration::from_millis(2_500)).await;
        if ctx.remaining.get() == 0 {
            break;
        }
        inject_fault(&ctx, &hosts, &victims).await;
        pause_while_lock_lingers(&ctx).await;
    }
}

/// Injects no faults while the clients may be waiting for a dead host's lock. A hundred restarts of
/// an idle server would take long and test little.
pub async fn pause_while_lock_lingers(ctx: &RunContext) {
    while ctx.world.bfs.has_lingering_lock() && ctx.remaining.get() > 0 {
        ctx.world.rt.sleep(Duration::from_secs(1)).await;
    }
}

/// Picks K adjacent indices out of `count` devices or machines. Faults stay within this set.
pub fn pick_victims(ctx: &RunContext, count: usize) -> Vec<usize> {
    let first = usize::try_from(ctx.world.draw(count as u64)).unwrap_or(0);
    (0..usize::from(ctx.world.setup.parity)).map(|n| (first + n) % count).collect()
}

fn bfs_faults(ctx: &RunContext) -> BfsFaults {
    let hot = ctx.has(Feature::SlowDevices);
    let latency_max = Duration::from_millis(if hot { 50 } else { 2 });
    let slow = BfsFaults { latency_max, ..BfsFaults::default() };
    if !ctx.has(Feature::FaultyBfs) {
        return slow;
    }
    let often = if ctx.scenario == Scenario::Outage { 8 } else { 1 };
    BfsFaults {
        io_error_ppm: 4_000 * often,
        race_ppm: 2_000,
        stale_ppm: 10_000 * often,
        hang_ppm: 4_000 * often,
        hang_max: Duration::from_secs(6),
        ..slow
    }
}

async fn inject_fault(ctx: &Rc<RunContext>, hosts: &[Rc<ClientHost>], victims: &[usize]) {
    let (world, scenario) = (&ctx.world, ctx.scenario);
    change_out_of_band(ctx);
    match world.draw(8) {
        0..=2 if ctx.has(Feature::Kills) || ctx.has(Feature::CutsPower) => crash(ctx).await,
        3 if ctx.has(Feature::KillsClients) => kill_client(ctx, hosts),
        0..=2 if scenario == Scenario::Away => partition_client(ctx, hosts, PARTITION_MAX).await,
        4 if ctx.has(Feature::FaultyNetwork) => {
            partition_client(ctx, hosts, Duration::from_secs(3)).await;
        }
        5 if ctx.has(Feature::CorruptDevices) && !victims.is_empty() => {
            let at = usize::try_from(world.draw(victims.len() as u64)).unwrap_or(0);
            corrupt_blocks(ctx, &world.first().disks[victims[at]]);
        }
        3..=6 if scenario == Scenario::Outage => bfs_outage(ctx).await,
        6 if ctx.has(Feature::FaultyBfs) => bfs_outage(ctx).await,
        7 if ctx.has(Feature::Stalls) => stall(ctx).await,
        5..=7 if ctx.has(Feature::FillsUp) => {
            let disks = &world.first().disks;
            let at = usize::try_from(world.draw(disks.len() as u64)).unwrap_or(0);
            ctx.log_event(|| format!("disk {at} fails a write with ENOSPC"));
            disks[at].inject(FaultKind::NoSpace);
        }
        0..=4 if ctx.has(Feature::DeviceFails) => {
            fail_device(ctx, world.first(), &world.first().disks[victims[0]]).await;
        }
        _ => {}
    }
}

/// Waits briefly until a disk has unflushed writes. Most of the time, a power cut would lose
/// nothing.
async fn wait_for_unflushed_writes(ctx: &Rc<RunContext>) {
    let world = &ctx.world;
    for _ in 0..2_000 {
        let disks = world.first().all_disks();
        if disks.map(|disk| disk.unflushed_blocks()).sum::<usize>() > 0 {
            return;
        }
        world.rt.sleep(Duration::from_micros(20)).await;
    }
}

async fn crash(ctx: &Rc<RunContext>) {
    let world = &ctx.world;
    let power = ctx.has(Feature::CutsPower) && world.one_in(2);
    let graceful = !power && world.one_in(6);
    ctx.log_event(|| format!("the server stops; power cut: {power}, graceful: {graceful}"));
    if graceful {
        world.first().stop(Duration::from_secs(5)).await;
    } else if power {
        wait_for_unflushed_writes(ctx).await;
        world.first().cut_power();
    } else {
        world.first().kill();
    }
    world.sleep_up_to(Duration::from_millis(1_500)).await;
    // Sometimes crash again during recovery.
    while world.one_in(4) {
        world.first().start();
        world.sleep_up_to(Duration::from_millis(30)).await;
        if world.one_in(2) && ctx.has(Feature::CutsPower) {
            world.first().cut_power();
        } else {
            world.first().kill();
        }
    }
    restart(ctx).await;
}

async fn restart(ctx: &Rc<RunContext>) {
    let world = &ctx.world;
    if !world.first().start_until_serving(START_TIMEOUT).await {
        ctx.violation(format!("the server does not start: {:?}", world.first().start_failure()));
    }
    ctx.log_event(|| "the server is serving".to_owned());
}

/// Kills a random client process.
pub fn kill_client(ctx: &RunContext, hosts: &[Rc<ClientHost>]) {
    let at = usize::try_from(ctx.world.draw(hosts.len() as u64)).unwrap_or(0);
    let process = hosts[at].process.borrow_mut().take();
    if let Some(process) = process {
        ctx.log_event(|| format!("c{} is killed", process.actor.0));
        ctx.world.tally.borrow_mut().client_kills += 1;
        ctx.world.kill_client(&process);
        ctx.world.kill_client(&process);
    }
}

/// Partitions a client from the server, in one direction or both.
async fn partition_client(ctx: &RunContext, hosts: &[Rc<ClientHost>], longest: Duration) {
    let world = &ctx.world;
    let at = usize::try_from(world.draw(hosts.len() as u64)).unwrap_or(0);
    let number = hosts[at].process.borrow().as_ref().map(|process| process.actor.0);
    let Some(number) = number else { return };
    let client = Address::from(format!("client{number}").as_str());
    let mode = world.draw(3);
    ctx.log_event(|| format!("partition of c{number}, mode {mode}"));
    ctx.note_client_partition();
    match mode {
        0 => world.net.block(&client, &world.first().address),
        1 => world.net.block(&world.first().address, &client),
        _ => world.net.partition(&client, &world.first().address),
    }
    world.sleep_up_to(longest).await;
    world.net.heal(&client, &world.first().address);
    if longest >= PARTITION_MAX {
        // Without this wait, two partitions in a row could outlast the session lease.
        world.rt.sleep(SESSION_RENEWAL).await;
    }
}

/// Removes the device, or fails its next write or flush. The server must not use it again; see
/// invariant 13 (volatile caches). Waits until the cluster has marked it failed.
pub async fn fail_device(ctx: &RunContext, machine: &Machine, disk: &SimDisk) {
    let mode = ctx.world.draw(3);
    machine.record_device_ids();
    ctx.log_event(|| format!("{} fails, mode {mode}", disk.name()));
    match mode {
        0 => disk.set_removed(true),
        1 => disk.inject(FaultKind::WriteError),
        _ => disk.inject(FaultKind::FailedFlush),
    }
    while !ctx.world.has_failed_device(machine) && ctx.remaining.get() > 0 {
        ctx.world.rt.sleep(Duration::from_millis(100)).await;
    }
}

/// Corrupts up to 20 random blocks of a device.
pub fn corrupt_blocks(ctx: &RunContext, disk: &SimDisk) {
    let world = &ctx.world;
    let used: Vec<u64> =
        disk.blocks_in_use().into_iter().filter(|offset| *offset >= DATA_OFFSET).collect();
    for _ in 0..used.len().min(20) {
        let block = used[usize::try_from(world.draw(used.len() as u64)).unwrap_or(0)];
        disk.flip_bit(block);
    }
    ctx.log_event(|| format!("corrupted blocks on {}", disk.name()));
}

/// Makes the backing file system full or unmounts it, for a while.
pub async fn bfs_outage(ctx: &RunContext) {
    let world = &ctx.world;
    if world.one_in(2) {
        ctx.log_event(|| "the backing file system is full".to_owned());
        world.bfs.set_capacity(0);
        world.sleep_up_to(Duration::from_secs(3)).await;
        world.bfs.set_capacity(1 << 40);
    } else {
        ctx.log_event(|| "the backing file system is unmounted".to_owned());
        world.tally.borrow_mut().unmounts += 1;
        world.bfs.set_mounted(false);
        world.sleep_up_to(Duration::from_secs(3)).await;
        world.bfs.set_mounted(true);
    }
    ctx.log_event(|| "the backing file system has recovered".to_owned());
}

/// Stalls a device for a while.
async fn stall(ctx: &RunContext) {
    let world = &ctx.world;
    let at = usize::try_from(world.draw(world.first().disks.len() as u64 + 1)).unwrap_or(0);
    let disk = world.first().disks.get(at).unwrap_or(&world.first().log_disk);
    ctx.log_event(|| format!("disk {at} stalls"));
    disk.stall();
    world.sleep_up_to(Duration::from_secs(2)).await;
    disk.release();
}

/// Removes all faults and restarts the server if needed.
pub async fn heal(ctx: &Rc<RunContext>) {
    let world = &ctx.world;
    let fault_free_net = bb_transport::sim::SimNetConfig::fault_free();
    world.net.set_config(fault_free_net);
    world.net.heal_all();
    world.bfs.set_faults(BfsFaults::default());
    world.bfs.set_capacity(1 << 40);
    world.bfs.set_mounted(true);
    world.bfs.evict_dead_hosts();
    for disk in world.first().all_disks() {
        disk.set_rates(FaultRates::default());
        disk.release();
    }
    ctx.log_event(|| "all faults are removed".to_owned());
    restart(ctx).await;
}

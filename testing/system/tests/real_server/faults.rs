//! Injects faults into one server at a time, while clients verify what they read. Each server has
//! its own network namespace. `./x thrash` runs all kinds of fault for a longer time.

use std::collections::BTreeMap;
use std::time::Duration;

use bb_testkit::{Thresholds, clock};

use crate::destructive_faults::{pull_device, wipe};
use crate::load::{Model, Pace, WriteTimes, check, check_backing, pin_half, under_paced_load};
use crate::mount_load::{create, unshare_descriptors, with_mounts};
use crate::partial_faults::{self, LogMount, Partial, Target};
use crate::support::mount::{TestMount, can_mount};
use crate::support::namespaces::Namespaces;
use crate::support::{TestCluster, bytes, not_run, now, pause, random};

/// A fault of one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    /// SIGKILL, and a new process a little later.
    Kill,
    /// SIGSTOP, then SIGCONT.
    Freeze,
    /// The server's link goes down and comes back.
    Link,
    /// The server's packets to one or all other servers are dropped.
    Blackhole,
    /// SIGTERM, and a new process at once.
    Restart,
    /// SIGKILL, an ejection and a format. The server rejoins empty at the same address.
    Wipe,
    /// One data device disappears, and an empty one replaces it.
    Pull,
    /// A fault that stays for a long time, while the server runs.
    Partial(Partial),
}

impl Fault {
    fn name(self) -> String {
        match self {
            Self::Partial(partial) => format!("{partial:?}"),
            other => format!("{other:?}"),
        }
    }
}

/// Clients get service again within this time, even if a partial fault stays.
const STALL_MAX: Duration = Duration::from_secs(30);
/// The number of new files that must be written while a partial fault stays.
const PROBES: usize = 8;

const TRANSIENT: [Fault; 5] =
    [Fault::Kill, Fault::Freeze, Fault::Link, Fault::Blackhole, Fault::Restart];
/// These destroy blocks. Before each, the cluster must have finished its rebuild.
const DESTRUCTIVE: [Fault; 2] = [Fault::Wipe, Fault::Pull];

#[test]
fn real_faults_of_one_server_at_a_time_are_pauses_and_no_errors() {
    thrash(3, &TRANSIENT, 0, Duration::ZERO, false);
}

/// With four servers, every block can be rebuilt on a node without another block of its group.
#[test]
fn real_wiped_servers_and_pulled_devices_lose_no_acknowledged_byte() {
    thrash(4, &DESTRUCTIVE, 0, Duration::ZERO, false);
}

#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_faults_lose_no_name_of_a_write_back_tree() {
    if can_mount() {
        thrash(5, &[&TRANSIENT[..], &DESTRUCTIVE].concat(), 0, Duration::ZERO, true);
    }
}

/// By default, the faults are too short for a verdict on stalls or on the status. `./x thrash` sets
/// the variables.
#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_partial_faults_lose_no_acknowledged_byte() {
    let number = |name: &str, default: u64| {
        std::env::var(name).map_or(default, |text| text.parse().expect(name))
    };
    let partial = Partial::ALL.map(Fault::Partial);
    let all = [&TRANSIENT[..], &DESTRUCTIVE, &partial].concat();
    let named = |name: &str| {
        let fault = all.iter().find(|fault| fault.name().eq_ignore_ascii_case(name));
        let names: Vec<String> = all.iter().map(|fault| fault.name()).collect();
        *fault.unwrap_or_else(|| panic!("{name} is none of the faults {}", names.join(", ")))
    };
    let chosen: Vec<Fault> = match std::env::var("BB_THRASH_ONLY").as_deref() {
        Err(_) => partial.to_vec(),
        Ok("") => all.clone(),
        Ok(only) => only.split(',').map(named).collect(),
    };
    let is_partial = chosen.iter().any(|fault| partial.contains(fault));
    let length = Duration::from_secs(number("BB_THRASH_FAULT_SECONDS", 15));
    if !is_partial || can_mount() {
        let servers = if is_partial { partial_faults::SERVERS } else { 4 };
        let is_write_back = number("BB_THRASH_WRITE_BACK", 0) == 1;
        thrash(servers, &chosen, number("BB_THRASH_MINUTES", 0), length, is_write_back);
    }
}

/// The surroundings of a cluster.
struct Rig<'a> {
    net: &'a Namespaces,
    logs: &'a [LogMount],
    mounts: &'a [TestMount],
    directory: &'a str,
    /// How long a partial fault stays.
    length: Duration,
    link_repaired: std::cell::Cell<Option<std::time::Instant>>,
}

/// How long a link can stay silent after a fault of 6.5 s, plus the time for the verdict on it.
const LINK_SILENCE_MAX: Duration = Duration::from_secs(10);

/// The results of one kind of fault.
#[derive(Default)]
struct Tally {
    count: u32,
    stall: Duration,
    recovery: Duration,
    /// How often clients waited for longer than [`STALL_MAX`] without a reason.
    violations: u32,
    /// How often the status did not name a partial fault while it lasted.
    unnamed: u32,
}

/// Injects each of the `chosen` faults once, and then random ones until `minutes` have passed.
fn thrash(servers: usize, chosen: &[Fault], minutes: u64, length: Duration, is_write_back: bool) {
    let net = match Namespaces::new(servers) {
        Ok(net) => net,
        Err(why) => return not_run(&why),
    };
    let mut random = random();
    let is_partial = chosen.iter().any(|fault| matches!(fault, Fault::Partial(_)));
    let (logs, mut cluster) = if is_partial {
        partial_faults::start_cluster(&net, chosen.contains(&Fault::Partial(Partial::SlowLog)))
    } else {
        (Vec::new(), TestCluster::balanced(servers, "2+1", Some(&net)))
    };
    let (mounts, mut pace) =
        if is_partial || is_write_back { (2, Pace::PATIENT) } else { (0, Pace::FULL) };
    if is_write_back {
        pace.directory = "/tree";
        cluster.bbctl_ok(&["mkdir", pace.directory]);
        cluster.bbctl_ok(&["tree", "write-back", pace.directory]);
    }
    let mounts: Vec<TestMount> = (0..mounts).map(|_| TestMount::new(&cluster, &[])).collect();
    let rig = Rig {
        net: &net,
        logs: &logs,
        mounts: &mounts,
        length,
        directory: pace.directory,
        link_repaired: None.into(),
    };
    cluster.set_thresholds(Thresholds::LOW).expect("sets the thresholds");
    pin_half(&cluster, pace.directory);
    let (mut tallies, mut mounted) = (BTreeMap::<Fault, Tally>::new(), Model::new());
    let start = now();
    let mut model = under_paced_load(&mut cluster, &mut random, pace, |cluster, random, writes| {
        mounted = with_mounts(&mounts, pace.directory, random.fork(), writes, || {
            let mut first = chosen.to_vec();
            random.shuffle(&mut first);
            while !first.is_empty() || start.elapsed() < Duration::from_secs(60 * minutes) {
                let fault = first.pop().unwrap_or_else(|| chosen[random.usize(0..chosen.len())]);
                inject(fault, cluster, &rig, random, writes, tallies.entry(fault).or_default());
            }
        });
    });
    println!("fault         count  longest stall  longest recovery  too slow  unnamed");
    for (fault, Tally { count, stall, recovery, violations, unnamed }) in &tallies {
        let (name, stall, recovery) = (fault.name(), stall.as_secs_f64(), recovery.as_secs_f64());
        println!(
            "{name:<13} {count:>5} {stall:>12.1} s {recovery:>15.1} s {violations:>9} {unnamed:>8}"
        );
    }
    model.extend(mounted);
    cluster.wait_for_automatic_work(90).expect("syncs and purges");
    check(&cluster, &model);
    check_backing(&cluster, &model);
    println!("all data is correct after {} s", start.elapsed().as_secs());
    assert!(tallies.values().all(|tally| tally.violations == 0), "clients waited for too long");
    assert!(tallies.values().all(|tally| tally.unnamed == 0), "the status did not name a fault");
}

/// Keeps a partial fault in place. Returns false if files that were begun after [`STALL_MAX`] were
/// still not written at its end. Counts the fault in `tally` if the status never named it. A fault
/// that is too short for these verdicts always passes.
fn hold(
    fault: Partial,
    cluster: &TestCluster,
    rig: &Rig<'_>,
    victim: usize,
    random: &mut fastrand::Rng,
    tally: &mut Tally,
) -> bool {
    let count = cluster.servers.len();
    let target = Target {
        net: rig.net,
        server: victim + 1,
        peer: (victim + random.usize(1..count)) % count + 1,
        rail: random.usize(0..2),
        pid: cluster.servers[victim].pid().expect("the server runs"),
        log: rig.logs.get(victim),
    };
    let directory = rig.mounts[random.usize(..rig.mounts.len())].join(&format!(
        ".{}/{}",
        rig.directory,
        random.u64(..)
    ));
    std::fs::create_dir(&directory).expect("creates a directory");
    println!("{fault:?} of server {} (peer {}) begins", target.server, target.peer);
    let began = now();
    let (is_judged, mut is_named) = (rig.length >= 2 * STALL_MAX, false);
    let mut wait_until = |time: Duration| {
        while began.elapsed() < time {
            if is_judged && !is_named {
                pause(1_000);
                is_named = target.is_named(fault, &cluster.status());
                if is_named {
                    println!("  the status names it after {} s", began.elapsed().as_secs());
                }
            }
            pause(50);
        }
    };
    let probe = || {
        // SAFETY: the thread uses only the files that it opens.
        unsafe { unshare_descriptors() };
        for file in 0..PROBES {
            let (path, data) = (directory.join(file.to_string()), bytes(file as u64, 100_000));
            create(&path, &data);
            assert!(std::fs::read(&path).expect("reads") == data, "{} differs", path.display());
        }
    };
    let is_served = std::thread::scope(|scope| {
        target.during(fault, || {
            wait_until(STALL_MAX.min(rig.length / 2));
            let probe = scope.spawn(probe);
            wait_until(rig.length);
            let (is_served, status) = (probe.is_finished(), cluster.status());
            println!("  new files written: {is_served}; state: {}", status["state"]);
            println!("  problems: {}\n  warnings: {}", status["problems"], status["warnings"]);
            is_served
        })
    });
    tally.unnamed += u32::from(is_judged && !is_named);
    is_served || !is_judged
}

/// Injects one fault, and waits for full recovery.
fn inject(
    fault: Fault,
    cluster: &mut TestCluster,
    rig: &Rig<'_>,
    random: &mut fastrand::Rng,
    writes: &WriteTimes,
    tally: &mut Tally,
) {
    let net = rig.net;
    let victim = random.usize(0..cluster.servers.len());
    let number = victim + 1;
    // A fault that outlasts a lease causes a failover. A shorter one does not.
    let length_ms = if random.u32(0..4) == 0 { random.u64(500..3_000) } else { 6_500 };
    if DESTRUCTIVE.contains(&fault) {
        // TCP's backoff keeps a repaired link silent, so an earlier fault can still exclude a node.
        while rig.link_repaired.get().is_some_and(|at| at.elapsed() < LINK_SILENCE_MAX) {
            pause(100);
        }
        cluster.wait_until_rebuilt(120).expect("the cluster recovers");
        cluster.wait_until_full(90);
    }
    let (began, mut is_served) = (now(), true);
    match fault {
        Fault::Partial(partial) => is_served = hold(partial, cluster, rig, victim, random, tally),
        Fault::Kill => {
            cluster.kill(victim);
            pause(length_ms);
            cluster.spawn(victim);
        }
        Fault::Freeze => {
            cluster.pause(victim);
            pause(length_ms);
            cluster.resume(victim);
        }
        Fault::Link => {
            net.link(number, false);
            pause(length_ms);
            net.link(number, true);
        }
        Fault::Blackhole => {
            let others: Vec<usize> =
                (1..=cluster.servers.len()).filter(|other| *other != number).collect();
            let targets = if random.bool() { &others[..1] } else { &others[..] };
            targets.iter().for_each(|other| net.blackhole(number, *other, true));
            pause(length_ms);
            targets.iter().for_each(|other| net.blackhole(number, *other, false));
        }
        Fault::Restart => {
            cluster.stop(victim);
            cluster.spawn(victim);
        }
        Fault::Wipe => wipe(cluster, victim, random.bool()),
        Fault::Pull => pull_device(cluster, victim, random),
    }
    let over = now();
    if matches!(fault, Fault::Link | Fault::Blackhole) {
        rig.link_repaired.set(Some(over));
    }
    if DESTRUCTIVE.contains(&fault) {
        cluster.wait_until_rebuilt(120).expect("the rebuild completes");
    }
    if !rig.mounts.is_empty() {
        // An impaired node gets its roles back after a wait that grows with each relapse.
        cluster.wait_until_balanced(900).expect("every server is a primary again");
    }
    cluster.wait_until_full(90);
    let recovery = over.elapsed();
    // The clients must also make progress before the next fault.
    let recovered = now();
    let progress = || Ok(writes.first_after(over).is_some() && writes.all_progressed(recovered));
    clock::wait("progress of every client", 90, progress)
        .unwrap_or_else(|e| panic!("{fault:?}: {e}"));
    let stall = writes.take_longest_stall();
    if let Fault::Partial(partial) = fault {
        let is_late = rig.length > STALL_MAX && stall > STALL_MAX && !partial.may_block_files();
        tally.violations += u32::from(is_late || !is_served);
    }
    tally.count += 1;
    (tally.stall, tally.recovery) = (tally.stall.max(stall), tally.recovery.max(recovery));
    println!(
        "{} of server {number} for {} ms: longest stall {:.2} s, full redundancy {:.2} s after its \
         end",
        fault.name(),
        over.duration_since(began).as_millis(),
        stall.as_secs_f64(),
        recovery.as_secs_f64()
    );
}

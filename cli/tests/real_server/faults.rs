//! Injects faults into one server at a time, while clients verify what they read. Each server has
//! its own network namespace. `./x thrash` runs all kinds of fault for a longer time.

use std::collections::BTreeMap;
use std::time::Duration;

use bb_testkit::Thresholds;

use crate::destructive_faults::{pull_device, wipe};
use crate::load::{WriteTimes, check, check_backing, pin_half, under_load};
use crate::support::namespaces::Namespaces;
use crate::support::{TestCluster, not_run, now, pause, random};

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
}

const TRANSIENT: [Fault; 5] =
    [Fault::Kill, Fault::Freeze, Fault::Link, Fault::Blackhole, Fault::Restart];
/// These destroy blocks. Before each, the cluster must have finished its rebuild.
const DESTRUCTIVE: [Fault; 2] = [Fault::Wipe, Fault::Pull];

#[test]
fn real_faults_of_one_server_at_a_time_are_pauses_and_no_errors() {
    thrash(3, &TRANSIENT, 0);
}

/// With four servers, every block can be rebuilt on a node without another block of its group.
#[test]
fn real_wiped_servers_and_pulled_devices_lose_no_acknowledged_byte() {
    let Ok(minutes) = std::env::var("BB_THRASH_MINUTES") else { return thrash(4, &DESTRUCTIVE, 0) };
    let all = [&TRANSIENT[..], &DESTRUCTIVE].concat();
    let only = std::env::var("BB_THRASH_ONLY").unwrap_or_default();
    let named = |name: &str| {
        let fault = all.iter().find(|fault| format!("{fault:?}") == name);
        *fault.unwrap_or_else(|| panic!("{name} is none of the faults {all:?}"))
    };
    let chosen = if only.is_empty() { all.clone() } else { only.split(',').map(named).collect() };
    thrash(4, &chosen, minutes.parse().expect("BB_THRASH_MINUTES is a number"));
}

/// Injects each of the `chosen` faults once, and then random ones until `minutes` have passed.
fn thrash(servers: usize, chosen: &[Fault], minutes: u64) {
    let net = match Namespaces::new(servers) {
        Ok(net) => net,
        Err(why) => return not_run(&why),
    };
    let mut random = random();
    let mut cluster = TestCluster::balanced(servers, "2+1", Some(&net));
    cluster.set_thresholds(Thresholds::LOW).expect("sets the thresholds");
    pin_half(&cluster);
    let mut counts: BTreeMap<Fault, u32> = BTreeMap::new();
    let start = now();
    let model = under_load(&mut cluster, &mut random, |cluster, random, writes| {
        let mut all = chosen.to_vec();
        random.shuffle(&mut all);
        for fault in all {
            inject(fault, cluster, &net, random, writes);
            *counts.entry(fault).or_default() += 1;
        }
        while start.elapsed() < Duration::from_secs(60 * minutes) {
            let fault = chosen[random.usize(0..chosen.len())];
            inject(fault, cluster, &net, random, writes);
            *counts.entry(fault).or_default() += 1;
        }
    });
    cluster.wait_for_automatic_work(90).expect("syncs and purges");
    check(&cluster, &model);
    check_backing(&cluster, &model);
    println!("faults: {counts:?} in {} s", start.elapsed().as_secs());
}

/// Injects one fault, and waits for full recovery.
fn inject(
    fault: Fault,
    cluster: &mut TestCluster,
    net: &Namespaces,
    random: &mut fastrand::Rng,
    writes: &WriteTimes,
) {
    let victim = random.usize(0..cluster.servers.len());
    let number = victim + 1;
    // A fault that outlasts a lease causes a failover. A shorter one does not.
    let length_ms = if random.u32(0..4) == 0 { random.u64(500..3_000) } else { 6_500 };
    if DESTRUCTIVE.contains(&fault) {
        cluster.wait_until_rebuilt(120).expect("the cluster recovers");
    }
    let began = now();
    match fault {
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
    if DESTRUCTIVE.contains(&fault) {
        cluster.wait_until_rebuilt(120).expect("the rebuild completes");
    }
    cluster.wait_until_full(90);
    // The clients must also make progress before the next fault.
    while writes.first_after(over).is_none() {
        assert!(over.elapsed() < Duration::from_secs(60), "no write goes through after {fault:?}");
        pause(20);
    }
    println!(
        "{fault:?} of server {number} for {} ms: longest write {:.2} s, full redundancy \
         {:.2} s after its end",
        over.duration_since(began).as_millis(),
        writes.longest_after(began).as_secs_f64(),
        over.elapsed().as_secs_f64()
    );
}

//! Injects faults into one server at a time, while clients verify what they read. Each server has
//! its own network namespace. `./x thrash` runs this test for a longer time.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::load::{WriteTimes, check, check_backing, under_load};
use crate::support::namespaces::Namespaces;
use crate::support::{TestCluster, not_run, now, pause, random};

const SERVERS: usize = 3;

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
}

const FAULTS: [Fault; 5] =
    [Fault::Kill, Fault::Freeze, Fault::Link, Fault::Blackhole, Fault::Restart];

#[test]
fn real_faults_of_one_server_at_a_time_are_pauses_and_no_errors() {
    let net = match Namespaces::new(SERVERS) {
        Ok(net) => net,
        Err(why) => return not_run(&why),
    };
    let mut random = random();
    let minutes: u64 = std::env::var("BB_THRASH_MINUTES")
        .map_or(0, |text| text.parse().expect("BB_THRASH_MINUTES is a number"));
    let only = std::env::var("BB_THRASH_ONLY").unwrap_or_default();
    let is_chosen = |fault: &Fault| only.is_empty() || only.contains(&format!("{fault:?}"));
    let chosen: Vec<Fault> = FAULTS.into_iter().filter(is_chosen).collect();
    assert!(!chosen.is_empty(), "BB_THRASH_ONLY names no fault of {FAULTS:?}");
    let mut cluster = TestCluster::balanced(SERVERS, "2+1", Some(&net));
    let mut counts: BTreeMap<Fault, u32> = BTreeMap::new();
    let start = now();
    let model = under_load(&mut cluster, &mut random, |cluster, random, writes| {
        let mut all = chosen.clone();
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
            let others: Vec<usize> = (1..=SERVERS).filter(|other| *other != number).collect();
            let targets = if random.bool() { &others[..1] } else { &others[..] };
            targets.iter().for_each(|other| net.blackhole(number, *other, true));
            pause(length_ms);
            targets.iter().for_each(|other| net.blackhole(number, *other, false));
        }
        Fault::Restart => {
            cluster.stop(victim);
            cluster.spawn(victim);
        }
    }
    let over = now();
    cluster.wait_until_full(90);
    // The clients must also make progress before the next fault.
    while writes.first_after(over).is_none() {
        assert!(over.elapsed() < Duration::from_secs(60), "no write goes through after {fault:?}");
        pause(20);
    }
    println!(
        "{fault:?} of server {number} for {length_ms} ms: longest write {:.2} s, full redundancy \
         {:.2} s after its end",
        writes.longest_after(began).as_secs_f64(),
        over.elapsed().as_secs_f64()
    );
}

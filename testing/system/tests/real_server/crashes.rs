//! Kills a server with SIGKILL at random times under load, and during automatic syncs and purges.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use bb_client::blocking::Client;
use bb_testkit::{ClusterSpec, Thresholds};

use crate::load::Stop;
use crate::low_thresholds::pin;
use crate::support::cluster::single;
use crate::support::{TestCluster, bytes, now, pause, random, read};

const FILES: u64 = 6;
const KILLS: u32 = 8;

/// Writes, fsyncs, truncates and renames until `stop` is set. Returns the expected contents of all
/// files. Those with an even number are pinned.
pub fn work(
    client: &Client,
    mut random: fastrand::Rng,
    stop: &AtomicBool,
) -> BTreeMap<String, Vec<u8>> {
    let mut model: BTreeMap<String, Vec<u8>> = BTreeMap::new();
    for step in 0.. {
        if stop.load(Ordering::Relaxed) {
            println!("{step} steps");
            break;
        }
        let number = random.u64(0..FILES);
        let path = format!("/f{number}");
        if number.is_multiple_of(2) && !model.contains_key(&path) {
            pin(client, &path);
        }
        let expected = model.entry(path.clone()).or_default();
        let flags = libc::O_RDWR | libc::O_CREAT;
        let file = client.open(path.as_bytes(), flags, 0o644).expect("opens");
        for _ in 0..random.usize(1..4) {
            let at = random.usize(0..600_000);
            let len = [100, 5_000, 40_000, 400_000][random.usize(0..4)];
            let data = bytes(random.u64(..), random.usize(1..len));
            assert_eq!(file.pwrite(&data, at as u64).expect("writes"), data.len());
            expected.resize(expected.len().max(at + data.len()), 0);
            expected[at..at + data.len()].copy_from_slice(&data);
        }
        match random.u32(0..10) {
            0 => {
                let size = random.usize(0..800_000);
                file.truncate(size as u64).expect("truncates");
                expected.resize(size, 0);
            }
            1 => assert!(read(client, &path) == *expected, "{path} at step {step}"),
            _ => file.fsync().expect("fsyncs"),
        }
        file.close().expect("closes");
        if random.u32(0..20) == 0 {
            let to = format!("/f{}", 2 * random.u64(0..FILES / 2) + number % 2);
            if to != path {
                client.rename(path.as_bytes(), to.as_bytes(), 0).expect("renames");
                let moved = model.remove(&path).expect("known");
                model.insert(to, moved);
            }
        }
    }
    model
}

#[test]
fn real_kill_9_loses_no_acknowledged_data() {
    survives_kills(single(256));
}

/// Kills and restarts the server repeatedly under load, verifies all files, and returns the
/// cluster.
pub fn survives_kills(spec: ClusterSpec) -> TestCluster {
    let mut random = random();
    let mut cluster = TestCluster::started(spec);
    cluster.set_thresholds(Thresholds::LOW).expect("sets the thresholds");
    let stop = AtomicBool::new(false);
    let client = cluster.client(60);
    let mut longest = std::time::Duration::ZERO;
    let model = std::thread::scope(|scope| {
        let rng = random.fork();
        let worker = scope.spawn({
            let (client, stop) = (&client, &stop);
            move || work(client, rng, stop)
        });
        let guard = Stop(&stop);
        for kill in 0..KILLS {
            // The other kills may come before the server has finished its recovery.
            if kill % 4 == 0 {
                cluster.wait_for_automatic_work(90).expect("syncs and purges");
            }
            pause(random.u64(20..900));
            cluster.kill(0);
            pause(random.u64(0..200));
            let start = now();
            cluster.start(0);
            longest = longest.max(start.elapsed());
            assert!(!worker.is_finished(), "the workload continues");
        }
        pause(300);
        drop(guard);
        worker.join().expect("no call failed")
    });
    println!("longest restart: {longest:?}");
    client.disconnect().expect("ends");
    // A new client sees the same data, also after one more crash.
    for crash in [false, true] {
        if crash {
            cluster.kill(0);
            cluster.start(0);
        }
        let client = cluster.client(60);
        for (path, data) in &model {
            let found = read(&client, path);
            let differs = found.iter().zip(data).position(|(a, b)| a != b);
            assert!(
                found == *data,
                "{path}: {} bytes, should be {}, first difference at {differs:?}",
                found.len(),
                data.len()
            );
        }
        client.disconnect().expect("ends");
    }
    cluster.bbctl_ok(&["sync", "-r", "/"]);
    for (path, data) in &model {
        let found = std::fs::read(cluster.path("bfs").join(&path[1..])).expect("is there");
        assert!(found == *data, "{path} on the backing file system");
    }
    cluster
}

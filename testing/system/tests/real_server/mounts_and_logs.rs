//! Servers whose backing mount hangs, or whose commit log is slow.

use std::sync::atomic::{AtomicBool, Ordering};

use bb_testkit::ClusterSpec;
use serde_json::Value;

use crate::load::Stop;
use crate::partial_faults::{LogMount, hang_mount, hang_threads};
use crate::support::cluster::{server, spec};
use crate::support::{TestCluster, bytes, is_root, not_run, read, write};

const HUNG: usize = 0;
const SLOW: usize = 4;

fn is_relieved(status: &Value, index: usize, cause: &str) -> bool {
    let mut impairments = status["impairments"].as_array().into_iter().flatten();
    let node = &status["nodes"][index];
    impairments.any(|found| found["node"] == index + 1 && found["cause"] == cause)
        && node["primaries"] == 0
}

/// Gives two of five servers one fault each, and calls `after_repair` once both have ended.
fn with_both_faults(after_repair: impl FnOnce(&TestCluster)) {
    if !is_root() {
        return not_run("tracing a server and mounting bindfs need root");
    }
    let servers = vec![server(1, 128); 5];
    let cluster =
        TestCluster::unformatted(ClusterSpec { geometry: "2+2".to_owned(), ..spec(servers) });
    // The mount must outlive the servers.
    let (log, mut cluster) = (LogMount::new(cluster.directory()), cluster);
    cluster.servers[SLOW].spec.log = log.store(SLOW + 1);
    cluster.configure().expect("bb.conf");
    for index in 0..5 {
        cluster.format(index);
        cluster.start(index);
    }
    cluster.wait_until_balanced(120).expect("the cluster forms");

    let (over, pid) = (AtomicBool::new(false), cluster.servers[HUNG].pid().expect("it runs"));
    let lasts = || !over.load(Ordering::Relaxed);
    std::thread::scope(|scope| {
        let _guard = Stop(&over);
        scope.spawn(|| hang_mount(pid, &lasts));
        scope.spawn(|| log.slow_down(&lasts));
        cluster.wait("the move of the primaries", 120, |status| {
            is_relieved(status, HUNG, "backing_fs") && is_relieved(status, SLOW, "slow_log")
        });
        let client = cluster.client(120);
        for number in 0..8 {
            let path = format!("/file{number}");
            write(&client, &path, &bytes(number, 30_000)).expect("writes");
            assert!(read(&client, &path) == bytes(number, 30_000));
        }
        cluster.wait("a report of both remedies", 60, |_| {
            let health = cluster.client_command("bbadm").arg("health").output().expect("starts");
            let text = String::from_utf8_lossy(&health.stdout);
            health.status.success()
                && text.contains("repair its mount")
                && text.contains("commit log device")
        });
    });
    after_repair(&cluster);
}

#[test]
fn real_work_leaves_a_hung_mount_and_a_slow_log() {
    with_both_faults(|_| {});
}

#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_work_returns_to_a_repaired_mount_and_log() {
    with_both_faults(|cluster| {
        cluster.wait("the return of the primaries", 300, |status| {
            [HUNG, SLOW].iter().all(|index| status["nodes"][index]["primaries"].as_u64() > Some(0))
        });
        let client = cluster.client(120);
        for number in 0..8 {
            assert!(read(&client, &format!("/file{number}")) == bytes(number, 30_000));
        }
    });
}

#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_work_leaves_a_blocked_pool_although_the_probes_succeed() {
    if !is_root() {
        return not_run("tracing a server needs root");
    }
    let servers = vec![server(1, 128); 3];
    let mut cluster =
        TestCluster::unformatted(ClusterSpec { geometry: "2+1".to_owned(), ..spec(servers) });
    let config = cluster.servers[HUNG].config();
    let text = std::fs::read_to_string(&config).unwrap();
    std::fs::write(config, text.replace("[bfs]\n", "[bfs]\nthreads = 1\n")).unwrap();
    for index in 0..3 {
        cluster.format(index);
        cluster.start(index);
    }
    cluster.wait_until_balanced(120).expect("the cluster forms");
    let (over, pid) = (AtomicBool::new(false), cluster.servers[HUNG].pid().expect("it runs"));
    let (client, lasts) = (cluster.client(120), || !over.load(Ordering::Relaxed));
    let write_file = |number| write(&client, &format!("/{number}"), &bytes(number, 100)).unwrap();
    std::thread::scope(|scope| {
        let _guard = Stop(&over);
        scope.spawn(|| hang_threads(pid, b"bfs-data", &lasts));
        scope.spawn(|| (8..).take_while(|_| lasts()).for_each(write_file));
        cluster.wait("the move of the primaries", 120, |status| {
            is_relieved(status, HUNG, "backing_fs")
        });
        (0..8).for_each(write_file);
    });
    cluster.wait_until_balanced(300).expect("the work returns");
    assert!((0..8).all(|number| read(&client, &format!("/{number}")) == bytes(number, 100)));
}

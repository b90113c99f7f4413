//! Helpers for the tests of ejection and drain.

use std::time::Duration;

use bb_client::Observer;
use bb_client::admin::{Change, Policy};
use bb_testkit::{ClusterSpec, ServerSpec, clock};
use serde_json::Value;

use crate::load::Model;
use crate::support::cluster::{server, spec};
use crate::support::{TestCluster, bytes, write};

/// Small servers with two devices each.
pub fn servers(count: usize) -> Vec<ServerSpec> {
    vec![server(2, 256); count]
}

/// Starts a 2+1 cluster of all `servers` but the last `spare` ones, and waits until it is healthy
/// and has three voters.
pub fn start(servers: Vec<ServerSpec>, spare: usize) -> TestCluster {
    let count = servers.len() - spare;
    let mut cluster =
        TestCluster::unformatted(ClusterSpec { status_timeout_seconds: 1, ..spec(servers) });
    for index in 0..count {
        cluster.format(index);
        cluster.start(index);
    }
    cluster.wait("the cluster forms", 60, |status| {
        let nodes = status["nodes"].as_array().into_iter().flatten();
        let primaries = nodes.filter(|node| node["primaries"].as_u64() > Some(0));
        status["state"] == "full"
            && primaries.count() == count
            && status["raft"]["spare_voters"] == 1
    });
    cluster
}

/// Writes enough parity groups that every node has blocks.
pub fn fill(cluster: &TestCluster) -> Model {
    let client = cluster.client(60);
    let files = (0..24).map(|file| (format!("/f{file}"), bytes(file, 200_000)));
    files.inspect(|(path, data)| write(&client, path, data).expect("writes")).collect()
}

/// Runs `bbadm cluster` with `arguments`. Returns its exit status, and its output and errors.
pub fn bbadm(cluster: &TestCluster, arguments: &str) -> (Option<i32>, String) {
    let mut command = cluster.client_command("bbadm");
    command.args(["--timeout", "60", "cluster"]).args(arguments.split(' '));
    let output = command.output().expect("bbadm starts");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    println!("$ bbadm cluster {arguments}\n{text}");
    (output.status.code(), text)
}

/// Runs `bbadm cluster`, which must exit with `code` and print `words`.
#[track_caller]
pub fn expect(cluster: &TestCluster, arguments: &str, code: i32, words: &str) {
    let (status, text) = bbadm(cluster, arguments);
    assert!(status == Some(code) && text.contains(words), "{arguments}: {status:?}: {text}");
}

/// Sets the grace period of automatic ejection.
pub fn set_eject_after(cluster: &TestCluster, seconds: i32) {
    let (executor, ring) = bb_client::executor().expect("an executor");
    let observer = Observer::over_tcp(&executor, &ring, &cluster.addresses(), "test");
    let (observer, timeout) = (observer.expect("an observer"), Duration::from_secs(10));
    executor.block_on(async {
        let map = observer.poll(timeout).await.expect("a map").map;
        let policy = Policy { eject_after_s: Some(seconds), ..Policy::default() };
        let result = observer.propose(&map, Change::Policy(policy), timeout).await;
        assert_eq!(result.expect("a reply").rejection, "");
    });
}

/// The numbers of the voters.
pub fn voters(status: &Value) -> Vec<u64> {
    status["raft"]["voters"].as_array().into_iter().flatten().filter_map(Value::as_u64).collect()
}

/// The index of the Raft leader.
pub fn leader(cluster: &TestCluster) -> usize {
    let status = cluster.wait_for("a leader", 30, |status| status["raft"]["leader"].is_u64());
    let number = status.expect("a leader")["raft"]["leader"].as_u64().expect("a number");
    usize::try_from(number).expect("small") - 1
}

/// The blocks that a node reports.
pub fn blocks(status: &Value, index: usize) -> u64 {
    let devices = status["nodes"][index]["devices"].as_array().into_iter().flatten();
    devices.filter_map(|device| device["blocks"].as_u64()).sum()
}

/// Whether the status has a warning of this kind.
pub fn warns(status: &Value, kind: &str) -> bool {
    status["warnings"].as_array().into_iter().flatten().any(|warning| warning["kind"] == kind)
}

/// Waits until a server has logged `words`.
#[track_caller]
pub fn wait_for_log(cluster: &TestCluster, index: usize, words: &str) {
    clock::wait(words, 60, || Ok(cluster.log(index).contains(words))).expect("is logged");
}

/// Waits until the status is healthy.
#[track_caller]
pub fn wait_until_healthy(cluster: &TestCluster) {
    cluster.wait_until_full(60);
}

/// Waits for a server to exit because it was ejected.
#[track_caller]
pub fn expect_ejected_exit(cluster: &mut TestCluster, index: usize) {
    let status = cluster.servers[index].wait_for_exit(60).expect("exits");
    let log = cluster.log(index);
    assert!(status.code() == Some(3) && log.contains("ejected"), "{status}: {log}");
}

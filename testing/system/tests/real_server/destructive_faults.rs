//! The faults of `faults.rs` that destroy blocks, each with the administrator's repair.

use serde_json::Value;

use crate::support::TestCluster;
use crate::support::cluster::DEVICE_FAILED;

/// Kills, ejects and formats a server, which then rejoins as a new node at the same address. With
/// `rebuild_first`, it rejoins only after the rebuild; otherwise during it.
pub fn wipe(cluster: &mut TestCluster, victim: usize, rebuild_first: bool) {
    let address = cluster.servers[victim].address().to_owned();
    cluster.kill(victim);
    cluster.wipe(victim).expect("wipes");
    cluster.wait("the server is down", 60, |status| node(status, &address)["state"] == "down");
    let eject = ["cluster", "eject", &address, "--yes", "--wait"];
    bbadm(cluster, &eject[..if rebuild_first { 5 } else { 4 }]);
    cluster.format(victim);
    cluster.start(victim);
}

/// Deletes the file of a random data device under its running server, and replaces the device.
pub fn pull_device(cluster: &TestCluster, victim: usize, random: &mut fastrand::Rng) {
    let address = cluster.servers[victim].address();
    let status = cluster
        .wait_for("the server's devices", 60, |status| node(status, address)["reachable"] == true);
    let status = status.expect("the server replies");
    let devices = node(&status, address)["devices"].as_array().expect("devices");
    let device = &devices[random.usize(..devices.len())];
    let path = device["name"].as_str().expect("a path");
    cluster.allow_errors(DEVICE_FAILED);
    std::fs::remove_file(path).expect("pulls the device");
    cluster.wait("the device has failed", 60, |status| {
        let mut devices = node(status, address)["devices"].as_array().into_iter().flatten();
        devices.any(|other| other["device"] == device["device"] && other["given_up"] == true)
    });
    let number = device["device"].to_string();
    bbadm(cluster, &["device", "replace", &number, path, "--sparse", "--wait"]);
}

/// The status of the newest node at `address`, or null.
pub fn node<'a>(status: &'a Value, address: &str) -> &'a Value {
    let nodes = status["nodes"].as_array().into_iter().flatten();
    nodes.rev().find(|node| node["address"] == address).unwrap_or(&Value::Null)
}

#[track_caller]
fn bbadm(cluster: &TestCluster, arguments: &[&str]) {
    let mut command = cluster.client_command("bbadm");
    let output = command.args(["--timeout", "120"]).args(arguments).output().expect("bbadm starts");
    assert!(output.status.success(), "bbadm {arguments:?}: {output:?}");
}

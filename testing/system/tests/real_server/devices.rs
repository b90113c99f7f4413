//! `bbadm device add`, `replace` and `remove` on running servers.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Output;

use bb_testkit::{ClusterSpec, ServerSpec, Store};
use serde_json::Value;

use crate::load::{Model, check, under_load};
use crate::second_cluster::{assert_exit, small};
use crate::support::cluster::{DEVICE_FAILED, server, spec};
use crate::support::{TestCluster, bytes, random, write};

const DEVICE_BYTES: u64 = 64 << 20;

/// A running cluster. Node `n` has the devices `2n - 1` and `2n`.
fn start(nodes: usize, geometry: &str) -> TestCluster {
    let server = ServerSpec { log: Store::File { bytes: 64 << 20 }, ..server(2, 64) };
    let cluster = TestCluster::started(ClusterSpec {
        geometry: geometry.to_owned(),
        partitions: Some(4),
        status_timeout_seconds: 1,
        ..spec(vec![server; nodes])
    });
    cluster.wait_until_full(60);
    cluster
}

/// Runs `bbadm device` with the words of `line`.
fn bbadm(cluster: &TestCluster, line: &str) -> Output {
    let mut command = cluster.client_command("bbadm");
    command.args(["--timeout", "120", "device"]).args(line.split(' '));
    command.output().expect("bbadm starts")
}

/// Runs a command that must succeed, and returns its last JSON object.
#[track_caller]
fn bbadm_ok(cluster: &TestCluster, line: &str) -> Value {
    let output = bbadm(cluster, &format!("{line} --json"));
    assert_exit(&output, 0, &[]);
    let text = String::from_utf8(output.stdout).expect("UTF-8");
    let objects = text.lines().map(|line| serde_json::from_str(line).expect("a JSON line"));
    objects.collect::<Vec<Value>>().pop().expect("a result")
}

/// Lists one more file in a server's bb.conf, and returns its path.
fn configure_device(cluster: &mut TestCluster, index: usize) -> PathBuf {
    let devices = &mut cluster.servers[index].spec.devices;
    let name = format!("device{}", devices.len());
    devices.push(Store::File { bytes: DEVICE_BYTES });
    cluster.configure().expect("configures");
    cluster.servers[index].directory().join(name)
}

fn devices(status: &Value) -> impl Iterator<Item = &Value> {
    let nodes = status["nodes"].as_array().into_iter().flatten();
    nodes.flat_map(|node| node["devices"].as_array().into_iter().flatten())
}

fn ids(status: &Value) -> Vec<u64> {
    devices(status).map(|device| device["device"].as_u64().expect("a number")).collect()
}

fn device(status: &Value, id: u64) -> &Value {
    devices(status).find(|device| device["device"] == id).unwrap_or(&Value::Null)
}

fn blocks(status: &Value, id: u64) -> u64 {
    device(status, id)["blocks"].as_u64().unwrap_or(0)
}

/// Writes files until each device has a block.
fn fill(cluster: &TestCluster) -> Model {
    let (client, mut model) = (cluster.client(60), Model::new());
    while model.len() < 4 || devices(&cluster.status()).any(|device| device["blocks"] == 0) {
        assert!(model.len() < 60, "a device gets no blocks: {:#}", cluster.status());
        let (path, data) = (format!("/f{}", model.len()), bytes(model.len() as u64, 1 << 20));
        write(&client, &path, &data).expect("writes");
        model.insert(path, data);
    }
    client.disconnect().expect("ends");
    model
}

fn wait_until_closed(cluster: &TestCluster, path: &Path) {
    let is_free = || File::open(path).expect("opens").try_lock().is_ok();
    cluster.wait("the server releases the device", 30, |_| is_free());
}

#[track_caller]
fn assert_check_warns(cluster: &TestCluster, words: &[&str]) {
    let output = cluster.bbd(&["check"]).output().expect("bbd starts");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && words.iter().all(|word| text.contains(word)), "{text}");
}

#[test]
fn real_device_added_under_load_takes_blocks_and_survives_a_crash() {
    let mut cluster = start(3, "2+1");
    let path = configure_device(&mut cluster, 1);
    let line = format!("add {} {}", cluster.servers[1].address(), path.display());
    let model = under_load(&mut cluster, &mut random(), |cluster, _, _| {
        let added = bbadm_ok(cluster, &line);
        assert!(added["device"] == 7 && added["state"] == "added", "{added}");
        cluster.wait("blocks on the new device", 60, |status| blocks(status, 7) >= 3);
    });
    cluster.kill(1);
    cluster.start(1);
    cluster.wait_until_full(60);
    assert_eq!(bbadm_ok(&cluster, &line)["state"], "present");
    assert_eq!(ids(&cluster.status()), [1, 2, 3, 4, 7, 5, 6]);
    cluster.kill(2);
    check(&cluster, &model);
}

#[test]
fn real_failed_and_healthy_devices_leave_without_loss_of_redundancy() {
    let mut cluster = start(3, "2+1");
    // The test compares the blocks of single devices.
    crate::membership::expect(&cluster, "rebalance stop", 0, "stopped");
    let model = fill(&cluster);
    let before = cluster.status();

    cluster.allow_errors(DEVICE_FAILED);
    // The cluster is idle, so no request finds the failure.
    fs::remove_file(cluster.servers[1].directory().join("device0")).expect("pulls the device");
    cluster.wait("the failure is noticed", 30, |status| device(status, 3)["given_up"] == true);
    bbadm_ok(&cluster, "replace 2 device0 device0 --sparse --wait");
    assert_eq!(bbadm_ok(&cluster, "remove 1 device1 --yes --wait")["state"], "removed");
    wait_until_closed(&cluster, &cluster.server_file("device1"));
    assert_eq!(bbadm_ok(&cluster, "remove 2")["state"], "removed");

    // The removed device is still in bb.conf, with its old superblock.
    assert_check_warns(&cluster, &["device1 was removed (id 2)"]);
    for index in [0, 1] {
        cluster.kill(index);
        cluster.start(index);
        cluster.wait_until_full(60);
    }
    let after = cluster.status();
    assert_eq!(ids(&after), [1, 4, 7, 5, 6]);
    assert_eq!(blocks(&after, 1), blocks(&after, 4) + blocks(&after, 7), "one block per node");
    // Rebuild writes to the node's other devices, but takes nothing from them.
    assert!(blocks(&after, 1) > blocks(&before, 1) && blocks(&after, 4) >= blocks(&before, 4));
    assert_exit(&bbadm(&cluster, "remove 1 --yes"), 1, &["no device can take the blocks"]);

    cluster.kill(2);
    check(&cluster, &model);
    cluster.wait("node 3 is down", 30, |status| status["nodes"][2]["state"] == "down");
    assert_exit(&bbadm(&cluster, "add 3 device0"), 1, &["the node is down"]);
    assert_exit(&bbadm(&cluster, "remove 5 --yes"), 1, &["node 3 is down", "--force"]);
    assert_eq!(bbadm_ok(&cluster, "remove 5 --yes --force")["state"], "removed");
    cluster.start(2);
    wait_until_closed(&cluster, &cluster.servers[2].directory().join("device0"));
    cluster.wait("node 3 has all its blocks on one device", 60, |status| {
        status["state"] == "full" && blocks(status, 6) == blocks(status, 1)
    });
}

#[test]
fn real_healthy_device_is_replaced_by_copying_even_without_parity() {
    let mut cluster = start(1, "1+0");
    let model = fill(&cluster);
    configure_device(&mut cluster, 0);
    assert_eq!(bbadm_ok(&cluster, "replace 2 device2 --sparse")["state"], "draining");

    // The node finishes the removal by itself, also after a crash.
    cluster.kill(0);
    cluster.start(0);
    cluster.wait("the old device is retired", 120, |status| ids(status) == [1, 3]);
    assert_exit(&bbadm(&cluster, "remove 2 --cancel"), 1, &["already removed"]);
    bbadm_ok(&cluster, "remove 1 --yes --force --wait");
    assert_exit(&bbadm(&cluster, "remove 3 --yes"), 1, &["would be unreadable"]);
    check(&cluster, &model);

    assert_exit(&bbadm(&cluster, "add 1 device1"), 1, &["failed or removed device", "--force"]);
    assert_eq!(bbadm_ok(&cluster, "add 1 device1 --force --sparse")["device"], 4);
    assert_eq!(blocks(&cluster.status(), 4), 0);
}

#[test]
fn real_wrong_names_and_unsafe_devices_change_nothing() {
    let mut cluster = start(1, "1+0");
    let other = TestCluster::formatted(small(1));
    let [xfs, foreign, copy, link, tiny] = [(); 5].map(|()| configure_device(&mut cluster, 0));
    let file = File::create(&xfs).expect("creates");
    file.set_len(DEVICE_BYTES).and_then(|()| file.write_all_at(b"XFSB", 0)).expect("writes");
    fs::rename(other.server_file("device0"), &foreign).expect("moves");
    fs::copy(cluster.server_file("device0"), &copy).expect("copies");
    std::os::unix::fs::symlink(cluster.server_file("log"), &link).expect("links");
    fs::write(&tiny, [0; 8192]).expect("writes");
    let unlisted = cluster.path("unlisted");
    let add_unlisted = format!("add 1 {} --force", unlisted.display());
    let replace_unlisted = format!("replace 1 {}", unlisted.display());
    let epoch = cluster.status()["epoch"].as_u64().expect("an epoch");
    for (line, words) in [
        ("add 9 device2", "no node 9"),
        ("add nowhere device2", "neither a node number"),
        (&add_unlisted, "add a [[device]] table with path ="),
        (&replace_unlisted, "does not list this device"),
        ("add 1 log --force", "does not list this device"),
        ("add 1 device2", "contains an XFS file system; use --force"),
        ("add 1 device3", "contains a Burstbay data device; use --force"),
        ("add 1 device4 --force", "contains device 1 of node 1, which is in service"),
        ("add 1 device5 --force", "is in use"),
        ("add 1 device6", "is too small"),
        ("replace 1 device0", "is device 1 itself"),
        ("replace 9 device2 --force", "no device 9"),
        ("remove 9 --yes", "no device 9"),
        ("remove device0 --yes", "not a device number"),
        ("remove 1 device9 --yes", "has no device 'device9'"),
        ("remove 1", "--yes"),
    ] {
        assert_exit(&bbadm(&cluster, line), 1, &[words]);
    }
    assert_eq!(cluster.status()["epoch"], epoch);
    assert!(!unlisted.exists() && fs::read(&xfs).expect("reads").starts_with(b"XFSB"));

    // Devices that are listed but not added do not prevent a start.
    [copy, link].iter().for_each(|path| fs::remove_file(path).expect("removes"));
    cluster.stop(0);
    assert_check_warns(&cluster, &["belongs to another cluster", "`bbadm device add 1 /"]);
    let output = cluster.bbd(&["run", "--give-up", "9"]).output().expect("bbd starts");
    assert_exit(&output, 3, &["cannot give up device 9: node 1 has the devices [1, 2]"]);
    cluster.start(0);
    assert_eq!(bbadm_ok(&cluster, "add 1 device3 --force --sparse")["device"], 3);
}

#[test]
fn real_node_starts_after_an_interrupted_addition_and_without_a_given_up_device() {
    let mut cluster = start(1, "1+0");
    let (log, saved) = (cluster.server_file("log"), cluster.path("saved"));
    let path = configure_device(&mut cluster, 0);

    // With the earlier log, the device is formatted but the map does not have it.
    cluster.pause(0);
    fs::copy(&log, &saved).expect("copies");
    cluster.resume(0);
    bbadm_ok(&cluster, "add 1 device2 --sparse");
    cluster.kill(0);
    fs::rename(&saved, &log).expect("restores");
    assert_check_warns(&cluster, &["device2 was not added completely"]);
    cluster.start(0);
    wait_until_closed(&cluster, &path);
    assert_eq!(bbadm_ok(&cluster, "add 1 device2")["state"], "added");

    cluster.stop(0);
    cluster.allow_errors(DEVICE_FAILED);
    fs::remove_file(cluster.server_file("device0")).expect("pulls the device");
    cluster.servers[0].spec.run_arguments = vec!["--give-up".to_owned(), "1".to_owned()];
    cluster.start(0);
    cluster.wait("the device is given up", 30, |status| device(status, 1)["given_up"] == true);
    bbadm_ok(&cluster, "replace 1 device0 --sparse --wait");
    assert_eq!(ids(&cluster.status()), [2, 3, 4]);
    check(&cluster, &fill(&cluster));
}

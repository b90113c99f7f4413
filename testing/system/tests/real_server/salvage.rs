//! More than K devices stop and return, or are given up and salvaged.

use std::fs;
use std::path::PathBuf;

use bb_testkit::clock::wait;
use serde_json::Value;

use crate::support::cluster::{DEVICE_FAILED, GROUPS_LOST, server, spec};
use crate::support::{TestCluster, bytes, read, write};

/// With this many groups, any two devices of different servers share some.
const FILES: u64 = 100;
const FILE_BYTES: usize = 200_000;

/// Runs `bbadm`, checks its exit status, and returns all its output.
#[track_caller]
pub fn bbadm(cluster: &TestCluster, status: i32, arguments: &str) -> String {
    let output =
        cluster.client_command("bbadm").args(arguments.split(' ')).output().expect("starts");
    let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("UTF-8");
    assert_eq!(output.status.code(), Some(status), "bbadm {arguments}: {text}");
    text
}

/// Returns the exit status of `bbd salvage`, and the number of blocks that it has copied.
pub fn salvage(cluster: &TestCluster, server: usize, paths: &[PathBuf]) -> (Option<i32>, u64) {
    let output = cluster.servers[server]
        .command()
        .args(["salvage", "--json"])
        .args(paths)
        .output()
        .expect("starts");
    println!("{output:?}");
    let objects = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
    (
        output.status.code(),
        objects.filter_map(|object| object.expect("JSON")["salvaged_blocks"].as_u64()).sum(),
    )
}

pub fn wait_for_log(cluster: &TestCluster, server: usize, text: &str) {
    wait(text, 180, || Ok(cluster.log(server).contains(text))).expect("the server logs it");
}

/// Four servers with two devices each, and files that have blocks on all of them.
fn cluster_with_data() -> TestCluster {
    let cluster = TestCluster::started(spec(vec![server(2, 64).with_shards(2); 4]));
    cluster.wait_until_balanced(60).expect("the cluster forms");
    cluster.allow_errors(DEVICE_FAILED);
    bbadm(&cluster, 0, "cluster set placement deterministic");
    let client = cluster.client(60);
    for seed in 0..FILES {
        write(&client, &format!("/{seed}"), &bytes(seed, FILE_BYTES)).expect("writes");
    }
    cluster
}

fn verify(cluster: &TestCluster) {
    let client = cluster.client(120);
    for seed in 0..FILES {
        assert!(read(&client, &format!("/{seed}")) == bytes(seed, FILE_BYTES), "file {seed}");
    }
}

/// Truncates the devices of some servers, and returns their paths and contents.
fn take_away(cluster: &TestCluster, servers: &[usize]) -> Vec<(PathBuf, Vec<u8>)> {
    let paths = servers.iter().flat_map(|index| {
        ["device0", "device1"].map(|name| cluster.servers[*index].directory().join(name))
    });
    let saved: Vec<_> = paths.map(|path| (path.clone(), fs::read(path).expect("reads"))).collect();
    for (path, _) in &saved {
        fs::write(path, "").expect("truncates");
    }
    for server in servers {
        wait_for_log(cluster, *server, "keeping a stopped device");
    }
    saved
}

#[test]
fn real_devices_that_stop_together_return_with_their_data() {
    let cluster = cluster_with_data();
    let before = bbadm(&cluster, 0, "cluster eject 1 --dry-run");
    let saved = take_away(&cluster, &[2, 3]);
    assert!(bbadm(&cluster, 4, "cluster status").contains("stopped devices"));
    let preview = bbadm(&cluster, 1, "cluster eject 1 --dry-run");
    assert!(preview.lines().next() == before.lines().next(), "{before}{preview}");
    assert!(bbadm(&cluster, 3, "cluster lost").contains("stopped devices"));
    let id = &cluster.status()["nodes"][2]["devices"][0]["device"];
    assert!(
        bbadm(&cluster, 1, &format!("device remove {id} --yes")).contains("would be unreadable")
    );
    for (path, contents) in saved {
        fs::write(path, contents).expect("restores");
    }
    verify(&cluster);
    cluster.wait("the cluster is healthy", 120, |status| status["state"] == "full");
    assert!(!cluster.status().to_string().contains(r#""given_up":true"#));
}

#[test]
fn real_salvage_reads_an_ejected_node_and_a_failed_device() {
    let mut cluster = cluster_with_data();
    cluster.allow_errors(GROUPS_LOST);
    assert_eq!(salvage(&cluster, 2, &[]), (Some(3), 0));
    let devices = cluster.status()["nodes"][2]["devices"].clone();
    cluster.kill(3);
    let saved = take_away(&cluster, &[2]);
    for device in devices.as_array().expect("devices") {
        bbadm(&cluster, 3, &format!("device remove {} --force --yes", device["device"]));
    }
    bbadm(&cluster, 3, "cluster eject 4 --force --yes");
    cluster.wait("groups are lost", 60, |status| status["groups"]["lost"].as_u64() > Some(0));
    assert!(bbadm(&cluster, 4, "cluster lost").contains("bbd salvage"));

    for command in ["run", "format"] {
        let refusal = cluster.servers[3].command().arg(command).output().expect("starts");
        assert!(String::from_utf8_lossy(&refusal.stderr).contains("bbd salvage"), "{refusal:?}");
    }

    let image = cluster.path("image");
    fs::write(&image, &saved[0].1).expect("writes");
    assert!(matches!(salvage(&cluster, 2, std::slice::from_ref(&image)), (Some(0), 1..)));
    assert!(fs::read(image).expect("reads") == saved[0].1);
    assert!(matches!(salvage(&cluster, 3, &[]), (Some(0), 1..)));
    assert_eq!(salvage(&cluster, 3, &[]), (Some(0), 0));
    verify(&cluster);
    bbadm(&cluster, 0, "cluster lost");
}

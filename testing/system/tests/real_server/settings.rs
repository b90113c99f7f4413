//! `bbadm cluster get` and `set`, the rebuild in `status`, and the spare voter.

use std::fs;
use std::process::Output;

use bb_testkit::ClusterSpec;
use serde_json::{Value, json};

use crate::support::cluster::{DEVICE_FAILED, server, single, spec};
use crate::support::{TestCluster, bytes, read, write};

/// Runs `bbadm cluster` with the words of `line`.
pub fn admin(cluster: &TestCluster, line: &str) -> Output {
    let mut command = cluster.client_command("bbadm");
    command.arg("cluster").args(line.split_whitespace()).output().expect("bbadm starts")
}

/// Asserts the exit status, and some words of the output.
#[track_caller]
pub fn assert_output(output: &Output, code: i32, words: &str) {
    let text =
        [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes)).concat();
    assert!(
        output.status.code() == Some(code) && text.contains(words),
        "{}: {text}",
        output.status
    );
}

/// Runs a command that must succeed, and returns its JSON.
#[track_caller]
pub fn admin_json(cluster: &TestCluster, line: &str) -> Value {
    let output = admin(cluster, &format!("{line} --json"));
    assert_output(&output, 0, "");
    serde_json::from_slice(&output.stdout).expect("JSON")
}

/// The number of blocks on the first node.
fn blocks(cluster: &TestCluster) -> u64 {
    let status = cluster.status();
    let devices = status["nodes"][0]["devices"].as_array().expect("devices");
    devices.iter().filter_map(|device| device["blocks"].as_u64()).sum()
}

#[test]
fn settings_are_changed_logged_and_survive_a_restart() {
    let mut cluster = TestCluster::started(single(64));
    for (line, words) in [
        ("set eject-after 1h30m", "eject-after is 90m (was 10m)"),
        ("set EJECT_AFTER 5400", "eject-after is 90m (unchanged)"),
        ("set scrub-interval -1", "scrub-interval is never (was 7d)"),
        ("set unmap-rate 1GiB/s", "unmap-rate is 1024MiB/s"),
        ("set lease 2500ms", "lease is 2500ms (was 3s)"),
        ("set placement Deterministic", "placement is deterministic"),
        ("set geometry 2+2", "metadata-backups is raised to 2"),
    ] {
        assert_output(&admin(&cluster, line), 0, words);
    }
    assert!(cluster.log(0).contains("set geometry to 2+2, metadata-backups to 2"));
    assert!(cluster.log(0).contains("set eject-after to 5400 s"));
    write(&cluster.client(30), "/f", &bytes(1, 2 << 20)).expect("written");
    assert_eq!(blocks(&cluster), 4);
    let check = cluster.bbd(&["check"]).output().expect("bbd starts");
    assert_output(&check, 0, "geometry is 2+1 in the configuration, but the cluster uses 2+2");

    let settings = admin_json(&cluster, "get");
    assert_eq!((&settings["eject-after"], &settings["lease"]), (&json!(5400), &json!(2.5)));
    for (line, code, words) in [
        ("set eject-aftr 5m", 2, "similar value exists: 'eject-after'"),
        ("set eject-after soon", 2, "eject-after must be a time"),
        ("set partitions 8", 2, "fixed when the cluster is formatted"),
        ("set geometry 2+4", 1, "needs at least 5 devices"),
        ("set metadata-backups 1", 1, "more parity blocks than the metadata has backups"),
        ("set heartbeat 1m", 1, "must exceed the heartbeat interval"),
    ] {
        assert_output(&admin(&cluster, line), code, words);
    }
    cluster.kill(0);
    cluster.start(0);
    assert_eq!(admin_json(&cluster, "get"), settings);
    assert_eq!(admin(&cluster, "get geometry").stdout, b"2+2\n");
}

/// Takes up to 20 s, the time between two renewals of a session.
#[test]
fn real_running_client_adopts_a_new_geometry() {
    let cluster = TestCluster::started(single(512));
    let (client, data) = (cluster.client(30), bytes(1, 2 << 20));
    admin_json(&cluster, "set geometry 2+2");
    let count = std::cell::Cell::new(0);
    cluster.wait("a group with four blocks", 40, |_| {
        let before = blocks(&cluster);
        write(&client, &format!("/f{}", count.replace(count.get() + 1)), &data).expect("written");
        blocks(&cluster) == before + 4
    });
    assert_eq!(read(&client, "/f0"), data);
}

#[test]
fn join_waits_for_a_spare_voter_but_not_for_a_needless_vote() {
    let servers = vec![server(1, 64), server(1, 64), server(1, 64), server(0, 64)];
    let spec = ClusterSpec { geometry: "1+1".to_owned(), ..spec(servers) };
    let mut cluster = TestCluster::unformatted(spec);
    let config = cluster.servers[3].config();
    let text = fs::read_to_string(&config).expect("reads");
    fs::write(&config, text.replace("[node]", "[node]\nwitness = true")).expect("writes");
    let mut join = |index: usize, words: &str| {
        cluster.format(index);
        cluster.start(index);
        let line = format!("join {} --timeout 60", cluster.servers[index].address());
        assert_output(&admin(&cluster, &line), 0, words);
        cluster.status()
    };
    join(0, "done");
    assert_eq!(join(1, "done")["warnings"][0]["kind"], "no_spare_voter");
    let status = join(2, "done");
    assert_eq!((&status["raft"]["spare_voters"], &status["warnings"]), (&json!(1), &json!([])));
    join(3, "enough Raft voters without it");
}

#[test]
fn status_is_healthy_only_after_a_failed_device_is_rebuilt() {
    let mut cluster = TestCluster::balanced(2, "1+1", None);
    write(&cluster.client(30), "/f", &bytes(1, 16 << 20)).expect("written");
    let device = cluster.status()["nodes"][1]["devices"][0].clone();
    assert!(device["blocks"].as_u64() > Some(0), "{device}");
    cluster.kill(1);
    cluster.allow_errors(DEVICE_FAILED);
    cluster.servers[1].spec.run_arguments = vec!["--give-up".into(), device["device"].to_string()];
    cluster.start(1);
    let is_healthy = |status: &Value| {
        status["nodes"][1]["devices"][0]["given_up"] == true && status["state"] == "full"
    };
    let status = cluster.wait_for("the rebuild", 60, is_healthy).expect("ends");
    assert_eq!(status["rebuild"]["done_blocks"], device["blocks"], "{status:#}");
    assert_output(&admin(&cluster, "status"), 0, "warning: failed devices");
}

//! `bbadm cluster restore-quorum`, after the loss of a majority of the Raft voters.

use std::process::Output;

use bb_testkit::ClusterSpec;
use serde_json::{Value, json};

use crate::support::cluster::{server, spec};
use crate::support::{TestCluster, bytes, read, write};

/// Inline files and files with blocks, enough for most partitions.
const FILES: u64 = 12;

fn contents(file: u64) -> Vec<u8> {
    bytes(file, if file.is_multiple_of(2) { 3_000 } else { 300_000 })
}

/// Starts a cluster with three voters, and writes the files.
fn filled(servers: usize, geometry: &str) -> TestCluster {
    let cluster = TestCluster::started(ClusterSpec {
        geometry: geometry.to_owned(),
        status_timeout_seconds: 1,
        ..spec(vec![server(2, 256); servers])
    });
    cluster.wait_until_balanced(60).expect("the cluster forms");
    cluster.wait("three voters", 60, |status| voter_count(status) == 3);
    let client = cluster.client(60);
    for file in 0..FILES {
        write(&client, &format!("/f{file}"), &contents(file)).expect("writes");
    }
    client.disconnect().expect("ends");
    cluster
}

fn voter_count(status: &Value) -> usize {
    status["raft"]["voters"].as_array().map_or(0, Vec::len)
}

fn check_files(cluster: &TestCluster) {
    let client = cluster.client(60);
    for file in 0..FILES {
        assert!(read(&client, &format!("/f{file}")) == contents(file), "file {file}");
    }
    client.disconnect().expect("ends");
}

fn bbadm(cluster: &TestCluster, arguments: &[&str]) -> Output {
    let mut command = cluster.client_command("bbadm");
    command.args(["--timeout", "60", "--json", "cluster"]).args(arguments);
    command.output().expect("bbadm starts")
}

#[track_caller]
fn restore(cluster: &TestCluster, arguments: &[&str]) -> Value {
    let output = bbadm(cluster, &[&["restore-quorum"], arguments].concat());
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).expect("JSON")
}

#[track_caller]
fn assert_refused(cluster: &TestCluster, arguments: &[&str], reason: &str) {
    let output = bbadm(cluster, &[&["restore-quorum"], arguments].concat());
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(1) && errors.contains(reason), "{output:?}");
}

#[test]
fn real_restore_after_two_of_three_voters_are_lost_serves_all_data() {
    let mut cluster = filled(3, "1+2");
    assert_refused(&cluster, &["--yes"], "a majority of the Raft voters is running");
    let before = cluster.status();
    cluster.kill(0);
    cluster.pause(1);
    assert_refused(&cluster, &["--yes"], "node 2 does not reply, but still holds its lock");
    cluster.kill(1);
    assert_refused(&cluster, &["--yes", "1", "2", "3"], "node 3 is running");
    assert_refused(&cluster, &["--yes", "1"], "node 2 does not reply");
    assert_refused(&cluster, &[], "nothing was changed");
    let preview = restore(&cluster, &["--dry-run"]);
    assert_eq!((&preview["lost"], &preview["restored"]), (&json!([1, 2]), &json!(false)));

    let done = restore(&cluster, &["--yes", "1", "2"]);
    assert_eq!((&done["serving"], &done["partitions"]["down"]), (&json!(true), &json!(0)));
    assert!(cluster.log(2).contains("restore the Raft majority without nodes [1, 2]"));
    let after = cluster.status();
    for number in ["/epoch", "/tick", "/raft/term"] {
        let of = |status: &Value| status.pointer(number).and_then(Value::as_u64).expect(number);
        assert!(of(&after) > of(&before) + 1_000_000, "{number}");
    }
    assert!([0, 1].iter().all(|index| after["nodes"][index]["state"] == "down"), "{after:#}");
    check_files(&cluster);
    assert_refused(&cluster, &["--yes"], "a majority of the Raft voters is running");
    // The new group is durable, and can change the map.
    cluster.kill(2);
    cluster.start(2);
    cluster.wait("all is served", 60, |status| status["nodes"][2]["replicas"]["serving"] == 16);
    let ejected = bbadm(&cluster, &["eject", "1", "--yes"]);
    assert!(ejected.status.success(), "{ejected:?}");
    let events = crate::events::events(&cluster, "--kind join,restore,eject");
    let kinds: Vec<_> = events.iter().filter_map(|event| event["kind"].as_str()).collect();
    assert_eq!(kinds, ["join", "join", "restore", "eject"]);
    check_files(&cluster);
}

#[test]
fn real_old_voters_rejoin_the_restored_cluster_and_do_not_revive_their_own() {
    let mut cluster = filled(4, "2+1");
    let status = cluster.status();
    let votes = |index: &usize| {
        ["leader", "voter"].iter().any(|role| status["nodes"][index]["raft"] == *role)
    };
    let (voters, others): (Vec<usize>, Vec<usize>) = (0..4).partition(votes);
    let [survivor] = others[..] else { panic!("{status:#}") };
    // After a restart, the survivor has only the map in its own log.
    (0..4).for_each(|index| cluster.kill(index));
    cluster.spawn(survivor);
    cluster.wait("the survivor replies", 60, |_| true);
    let done = restore(&cluster, &["--yes"]);
    assert_eq!(done["partitions"]["outdated"], 0, "{done}");
    assert!(done["partitions"]["available"].as_u64() > Some(0), "{done}");

    // The old majority returns while no survivor can tell it of the restore.
    cluster.kill(survivor);
    voters.iter().for_each(|index| cluster.spawn(*index));
    cluster.wait("the old voters have the restored map and no leader", 60, |status| {
        voters.iter().all(|index| {
            let node = &status["nodes"][index];
            node["epoch"] == done["epoch"] && node["term"] == 0 && node["has_lease"] == false
        })
    });
    cluster.spawn(survivor);
    cluster.wait("full redundancy, and three new voters", 90, |status| {
        status["partitions"]["full"] == 16 && voter_count(status) == 3
    });
    check_files(&cluster);
}

//! A server with several shards behaves as one node.

use std::fs;

use bb_testkit::{ClusterSpec, ServerSpec, Store};
use serde_json::{Value, json};

use crate::crashes::survives_kills;
use crate::load::check;
use crate::membership::{expect, expect_ejected_exit, fill, servers, start, wait_until_healthy};
use crate::support::cluster::{server, spec};
use crate::support::{TestCluster, bytes, read, write};

fn sharded(shards: u32, reactors: u32) -> ClusterSpec {
    spec(vec![ServerSpec { reactors: Some(reactors), ..server(4, 256).with_shards(shards) }])
}

/// Runs `bbd` or `bbadm`, and returns the exit status and all output.
fn run(mut command: std::process::Command) -> (Option<i32>, String) {
    let output = command.output().expect("it starts");
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into())
}

fn bbadm(cluster: &TestCluster, arguments: &[&str]) -> String {
    let mut command = cluster.client_command("bbadm");
    command.args(arguments);
    let (code, text) = run(command);
    assert_eq!(code, Some(0), "{arguments:?}: {text}");
    text
}

fn of_shards(cluster: &TestCluster, key: &str) -> Value {
    let status = cluster.status();
    status["nodes"][0]["shards"]
        .as_array()
        .expect("shards")
        .iter()
        .map(|s| s[key].clone())
        .collect()
}

fn edit_configuration(cluster: &TestCluster, change: impl FnOnce(String) -> String) {
    let path = cluster.server_file("bb.conf");
    fs::write(&path, change(fs::read_to_string(&path).expect("read"))).expect("written");
}

#[test]
fn real_kill_9_loses_nothing_with_four_shards_on_three_reactors() {
    let cluster = survives_kills(sharded(4, 3));
    assert_eq!(of_shards(&cluster, "devices"), json!([[1], [2], [3], [4]]));
    assert_eq!(of_shards(&cluster, "primaries"), json!([4, 4, 4, 4]));
}

#[test]
fn real_commands_cover_all_shards_whatever_the_reactors() {
    let mut cluster = TestCluster::started(sharded(3, 3));
    let files: Vec<_> = (0..24).map(|n| (format!("/file{n}"), bytes(n, 300_000))).collect();
    let client = cluster.client(60);
    files.iter().for_each(|(path, data)| write(&client, path, data).expect("written"));
    client.disconnect().expect("disconnects");
    let requests = of_shards(&cluster, "requests");
    // Placement is random. A device gets 18 of the blocks on average, and its shard may own no file.
    assert!((0..3).all(|shard| requests[shard].as_u64() > Some(7)), "{requests}");
    let scrubbed = bbadm(&cluster, &["cluster", "scrub", "--wait"]);
    assert!(scrubbed.contains("72 blocks"), "{scrubbed}");
    bbadm(&cluster, &["cluster", "lost"]);
    cluster.kill(0);

    let (code, report) = run(cluster.bbd(&["log-inspect"]));
    assert!(code == Some(0) && report.matches("replay would succeed").count() == 3, "{report}");
    // The refusal counts the dirty data of every ring.
    let (code, refusal) = run(cluster.bbd(&["format"]));
    assert!(code == Some(3) && refusal.contains("7200000"), "{refusal}");

    edit_configuration(&cluster, |text| {
        text.replace("reactors = 3", "reactors = 1").replace("shards = 3", "shards = 2")
    });
    let (code, findings) = run(cluster.bbd(&["check"]));
    assert!(code == Some(0) && findings.contains("was formatted with 3"), "{findings}");
    cluster.start(0);
    bbadm(&cluster, &["cluster", "flush"]);
    let client = cluster.client(60);
    for (path, data) in &files {
        assert!(read(&client, path) == *data, "{path}");
        assert!(fs::read(cluster.path(&format!("bfs{path}"))).expect("synced") == *data, "{path}");
    }
}

#[test]
fn real_added_device_joins_the_emptiest_shard_and_survives_a_restart() {
    let mut cluster = TestCluster::started(sharded(3, 2));
    assert_eq!(of_shards(&cluster, "devices"), json!([[1, 2], [3], [4]]));
    let added = cluster.server_file("added");
    edit_configuration(&cluster, |text| {
        format!("{text}\n[[device]]\npath = {added:?}\nsize = \"1GiB\"\n")
    });
    bbadm(&cluster, &["device", "add", "--sparse", "1", "added"]);
    let data = bytes(1, 40 << 20);
    write(&cluster.client(60), "/file", &data).expect("written");
    cluster.kill(0);
    cluster.start(0);
    assert_eq!(of_shards(&cluster, "devices"), json!([[1, 2], [3, 5], [4]]));
    assert!(cluster.status()["nodes"][0]["devices"][4]["blocks"].as_u64() > Some(0));
    assert!(read(&cluster.client(60), "/file") == data);
}

#[test]
fn real_drained_node_is_formatted_again_with_more_shards() {
    let mut cluster = start(servers(4), 0);
    let model = fill(&cluster);
    expect(&cluster, "drain 4 --wait", 0, "to move");
    expect(&cluster, "eject 4 --yes", 0, "holds 0 blocks");
    expect_ejected_exit(&mut cluster, 3);
    cluster.servers[3].spec = server(2, 256).with_shards(3);
    cluster.configure().expect("configures");
    cluster.format(3);
    cluster.start(3);
    wait_until_healthy(&cluster);
    // Its three shards must rebuild what a node of one shard held.
    cluster.kill(0);
    expect(&cluster, "eject 1 --yes --wait", 0, "rebuild: finished");
    let status = cluster.status();
    let shards = status["nodes"][4]["shards"].as_array().expect("shards");
    let is_used = |shard: &Value| shard["metadata_bytes"].as_u64() > Some(0);
    assert!(shards.len() == 3 && shards.iter().all(is_used), "{status:#}");
    wait_until_healthy(&cluster);
    cluster.kill(1);
    check(&cluster, &model);
}

#[test]
fn real_start_names_a_missing_device_a_damaged_ring_and_too_few_buffers() {
    let mut cluster = TestCluster::formatted(sharded(3, 2));
    let refusal = |cluster: &mut TestCluster, code, words: &str| {
        let (status, log) = cluster.try_start().expect_err(words);
        assert!(status.code() == Some(code) && log.contains(words), "{status}: {log}");
    };
    edit_configuration(&cluster, |text| {
        text.replace("shards = 3\n", "").replace("201326592", "'128MiB'")
    });
    refusal(&mut cluster, 2, "must be at least 192 MiB");
    edit_configuration(&cluster, |text| text.replace("'128MiB'", "'192MiB'"));
    let (device, away) = (cluster.server_file("device2"), cluster.server_file("away"));
    fs::rename(&device, &away).expect("moved");
    refusal(&mut cluster, 3, "devices [3] of the cluster map are missing");
    fs::rename(&away, &device).expect("moved back");
    cluster.start(0);
    cluster.stop(0);
    let log = fs::File::options().write(true).open(cluster.server_file("log")).expect("opened");
    std::os::unix::fs::FileExt::write_all_at(&log, &vec![0; 8 << 20], 42 << 20).expect("zeroed");
    refusal(&mut cluster, 3, "shard 1");
}

#[test]
fn real_format_refuses_a_log_that_is_too_small_for_its_shards() {
    let small = ServerSpec { log: Store::File { bytes: 64 << 20 }, ..server(4, 64).with_shards(3) };
    let cluster = TestCluster::unformatted(spec(vec![small]));
    let (code, text) = run(cluster.bbd(&["format"]));
    assert!(code == Some(2) && text.contains("3 shards need a commit log of 72 MiB"), "{text}");
    assert!(!cluster.server_file("log").exists());
}

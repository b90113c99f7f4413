//! Slices and `bbadm health`, through the configuration and the commands.

use std::fs;
use std::os::unix::process::CommandExt;
use std::process::{Command, Output};

use bb_testkit::{ClusterSpec, ServerSpec, clock};
use serde_json::json;

use crate::settings::assert_output;
use crate::support::cluster::{server, spec};
use crate::support::{TestCluster, bytes};

fn bbadm(cluster: &TestCluster, line: &str) -> Output {
    cluster.client_command("bbadm").args(line.split(' ')).output().expect("starts")
}

fn wait_for_health(cluster: &TestCluster, line: &str, code: i32, words: &str) {
    let has_changed = || {
        let output = bbadm(cluster, line);
        let text = String::from_utf8_lossy(&output.stdout);
        Ok(output.status.code() == Some(code) && text.contains(words))
    };
    clock::wait(words, 60, has_changed).expect("the health changes");
}

fn copy_in(cluster: &TestCluster, slice: &str, path: &str, data: &[u8]) -> Output {
    let source = cluster.path("source");
    fs::write(&source, data).expect("written");
    let mut command =
        cluster.bbctl_command(&["cp", &source.to_string_lossy(), &format!("bb:{path}")]);
    command.env("BB_SLICE", slice).output().expect("starts")
}

/// The last line of IME's frag-stat.
fn slices(cluster: &TestCluster, path: &str) -> String {
    let mut command = Command::new(cluster.programs().join("bbctl"));
    command.arg0("ime-frag-stat").env("BB_SERVERS", cluster.addresses().join(","));
    let output = command
        .arg(cluster.bfs().join(&path[1..]))
        .env("IM_CLIENT_BFS_PATH", cluster.bfs())
        .output()
        .expect("starts");
    assert_output(&output, 0, "Data on Slices:");
    String::from_utf8_lossy(&output.stdout).lines().last().expect("a line").to_owned()
}

#[test]
fn real_slice_that_pins_fill_is_named_and_evicts_only_its_own_data() {
    let of = |slice: &str| ServerSpec { slice: Some(slice.to_owned()), ..server(1, 64) };
    let (geometry, servers) = ("1+0".to_owned(), vec![of("a"), of("b")]);
    let cluster = TestCluster::started(ClusterSpec { geometry, ..spec(servers) });
    cluster.wait_until_balanced(60).expect("the cluster forms");
    for (slice, path) in [("b", "/other"), ("a", "/own"), ("a", "/pinned")] {
        assert_output(&copy_in(&cluster, slice, path, &bytes(1, 100_000)), 0, "");
    }
    cluster.bbctl_ok(&["sync", "/other"]);
    cluster.bbctl_ok(&["pin", "/pinned"]);
    let data = vec![1; 57 << 20];
    let slice = Some("a".to_owned());
    let client = cluster.client_with(bb_client::ClientOptions { slice, ..Default::default() });
    crate::support::write(&client, "/pinned", &data).expect("written");
    cluster.wait("the warning", 60, |status| {
        status["warnings"].to_string().contains("slice a is nearly full: pinned files hold")
    });
    let is_evicted = || Ok(slices(&cluster, "/own") == "Data on Slices:");
    clock::wait("the eviction", 60, is_evicted).expect("slice a makes room");
    assert_eq!(slices(&cluster, "/other"), "Data on Slices:  b");
}

#[test]
fn real_clients_write_to_their_slice_and_health_follows_failures() {
    let of = |slice: &str| ServerSpec { slice: Some(slice.to_owned()), ..server(2, 128) };
    let servers = vec![of("10"), of("10"), of("2"), of("2")];
    let geometry = "1+1".to_owned();
    let mut cluster =
        TestCluster::started(ClusterSpec { geometry, status_timeout_seconds: 1, ..spec(servers) });
    cluster.wait_until_balanced(60).expect("the cluster forms");
    assert_output(&bbadm(&cluster, "cluster status"), 0, "slices   2: nodes 3 4; 10: nodes 1 2");
    assert_output(&bbadm(&cluster, "health --slice 2"), 0, "the cluster accepts writes");
    assert_output(&bbadm(&cluster, "health --slice 3"), 1, "no server belongs to slice 3");

    let data = bytes(1, 3_000_000);
    for (slice, path, data) in [("2", "/large", &data[..]), ("10", "/tiny", b"x")] {
        assert_output(&copy_in(&cluster, slice, path, data), 0, "");
        assert_eq!(slices(&cluster, path), format!("Data on Slices:  {slice}"));
        let read = cluster.bbctl_command(&["cat", path]).env("BB_SLICE", "10").output();
        assert!(read.expect("starts").stdout == data);
    }
    assert_output(&copy_in(&cluster, "3", "/lost", b"x"), 1, "the slices are 2, 10");
    assert_output(&copy_in(&cluster, "a b", "/lost", b"x"), 1, "BB_SLICE");
    fs::write(cluster.bfs().join("input"), bytes(2, 20_000_000)).expect("written");
    assert_eq!(slices(&cluster, "/input"), "Data on Slices:");
    cluster.bbctl_ok(&["prestage", "/input"]);
    assert_eq!(slices(&cluster, "/input"), "Data on Slices:  2 10");

    // A degraded cluster accepts writes, but slice 2 cannot hold both copies.
    cluster.stop(3);
    wait_for_health(&cluster, "health --slice 2", 1, "slice 2 has fewer than 2 writable nodes");
    wait_for_health(&cluster, "health --slice 10", 0, "its state is degraded");
    wait_for_health(&cluster, "health", 0, "check its server, host and network");
    assert_output(&copy_in(&cluster, "2", "/overflow", &data), 0, "");
    assert_eq!(cluster.status()["warnings"][0]["kind"], "slice_overflows");

    // A node moves to another slice with its blocks.
    let config = cluster.servers[3].config();
    let text = fs::read_to_string(&config).expect("read");
    fs::write(&config, text.replace("slice = \"2\"", "slice = \"a/b\"")).expect("written");
    let check = cluster.servers[3].command().arg("check").output().expect("starts");
    assert_output(&check, 2, "a slice name has");
    fs::write(&config, text.replace("slice = \"2\"", "slice = 0")).expect("written");
    cluster.start(3);
    cluster.wait("the node moves", 60, |status| status["nodes"][3]["slice"] == json!("0"));
    clock::wait("frag-stat", 60, || Ok(slices(&cluster, "/large") == "Data on Slices:  0 2"))
        .expect("follows");

    (1..4).for_each(|index| cluster.kill(index));
    wait_for_health(&cluster, "--json health", 1, "\"accepts_writes\":false");
    cluster.kill(0);
    assert_output(&bbadm(&cluster, "--timeout 1 health"), 1, "cannot connect");
}

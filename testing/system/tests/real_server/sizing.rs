//! The sizes that `bbd check` predicts are those that a format and a start apply.

use std::fs::{self, File};

use bb_testkit::{Auth, ClusterSpec, Store};
use serde_json::Value;

use crate::metrics::{get, sum, with_metrics};
use crate::second_cluster::small;
use crate::support::{TestCluster, bytes, read, write};

const TB: u64 = 1_000_000_000_000;

fn sparse(cluster: &TestCluster, name: &str, bytes: u64) -> Store {
    let path = cluster.path(name);
    File::create(&path).and_then(|file| file.set_len(bytes)).expect("a sparse file");
    Store::existing(&path)
}

/// Rewrites all configurations, with more keys in `[node]` and `[cluster]` of the first.
fn configure(cluster: &mut TestCluster, node_keys: &str, cluster_keys: &str) {
    cluster.configure().expect("configures");
    let path = cluster.servers[0].config();
    let text = fs::read_to_string(&path).expect("reads");
    let text = text.replace("[node]", &format!("[node]\n{node_keys}"));
    let text = text.replace("[cluster]", &format!("[cluster]\n{cluster_keys}"));
    fs::write(path, text).expect("writes");
}

fn check(cluster: &TestCluster, index: usize) -> Value {
    let output = cluster.servers[index].command().args(["check", "--json"]).output().expect("runs");
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).expect("JSON")
}

fn warned(report: &Value) -> Vec<&str> {
    let findings = report["findings"].as_array().expect("a list").iter();
    // The test's machine may have less memory than it configures.
    let findings = findings.filter(|f| f["subject"] != "ram");
    findings.filter(|f| f["severity"] == "warning").filter_map(|f| f["subject"].as_str()).collect()
}

#[test]
fn real_server_of_38_tb_gets_the_sizes_that_check_predicts() {
    let spec = ClusterSpec { geometry: "8+2".to_owned(), partitions: None, ..small(1) };
    let spec = with_metrics(spec);
    let mut cluster = TestCluster::unformatted(spec);
    cluster.set_auth(Auth::Munge).expect("creates the key");
    let drive = |number: u32| sparse(&cluster, &format!("drive{number}"), 384 * TB / 100);
    let (log, devices) = (drive(0), (1..=10).map(drive).collect());
    let server = &mut cluster.servers[0].spec;
    (server.log, server.devices) = (log, devices);
    *server = server.clone().with_shards(2);

    configure(&mut cluster, "memory = '100TiB'\nlog_size = '10TB'", "");
    let findings = check(&cluster, 0)["findings"].to_string();
    assert!(findings.contains("but this machine has"), "{findings}");
    assert!(findings.contains("but the log has"), "{findings}");
    let short = "memory = '128GiB'\nmetadata_memory = '1GiB'";
    configure(&mut cluster, short, "partitions = 64\nexpected_nodes = 110");
    assert_eq!(warned(&check(&cluster, 0)), ["metadata_memory", "partitions"]);
    configure(&mut cluster, "memory = '128GiB'\nlog_size = '8GiB'", "");
    assert_eq!(warned(&check(&cluster, 0)), ["log"]);

    configure(&mut cluster, "memory = '128GiB'", "expected_nodes = 1");
    let before = check(&cluster, 0);
    let sizing = &before["sizing"];
    assert!(warned(&before).is_empty(), "{before}");
    assert_eq!(sizing["partitions"], 256);
    assert_eq!(sizing["workloads"][0]["fill_percent"], 98);
    assert!(sizing["log_bytes"].as_u64() < Some(2 * TB), "{sizing}");
    let text = cluster.bbd(&["check"]).output().expect("runs").stdout;
    assert!(String::from_utf8_lossy(&text).contains("30.1 TB"));

    cluster.format(0);
    // The formatted sizes stay.
    configure(&mut cluster, "memory = '128GiB'\nlog_size = '8GiB'", "expected_nodes = 110");
    cluster.start(0);
    let (after, scrape) = (check(&cluster, 0), get(&cluster.servers[0], "/metrics"));
    assert_eq!(after["sizing"]["partitions"], 256);
    for (key, metric) in [
        ("log_bytes", "commit_log_capacity_bytes"),
        ("metadata_bytes_max", "metadata_capacity_bytes"),
        ("block_table_bytes_max", "block_table_capacity_bytes"),
    ] {
        let ratio = sizing[key].as_f64().expect(key) / sum(&scrape, metric, "");
        assert!((ratio - 1.0).abs() < 1e-4, "{key}: {ratio}");
    }
    assert!(sum(&scrape, "metadata_used_bytes", "") < 1e6);
    assert!(sum(&scrape, "block_table_used_bytes", "") > 9e8);
}

#[test]
fn real_full_block_table_gives_enospc_until_a_purge_makes_room() {
    // A buffer that empties itself never gets full.
    let mut cluster = TestCluster::unformatted(ClusterSpec { automatic: false, ..small(1) });
    // The allocator takes 26 bytes per MiB, which leaves room for about nine blocks.
    let device = sparse(&cluster, "drive", (((16 << 20) - 3000) / 26) << 20);
    cluster.servers[0].spec.devices = vec![device];
    configure(&mut cluster, "block_table_memory = '16MiB'\nchunk_size = '16KiB'", "");
    cluster.format(0);
    cluster.start(0);
    let (client, data) = (cluster.client(60), bytes(1, 1 << 20));
    let is_full = || cluster.status()["warnings"].to_string().contains("buffer_full");
    for number in (0..).take_while(|_| !is_full()) {
        assert!(number < 12, "the budget is not enforced");
        write(&client, &format!("/f{number}"), &data).expect("writes");
    }
    let error = write(&cluster.client(3), "/over", &data).expect_err("no room");
    assert_eq!(error.errno(), libc::ENOSPC, "{error}");
    for setting in [["sync-threshold", "50"], ["purge-threshold", "20"]] {
        let set = cluster.client_command("bbadm").args(["cluster", "set"]).args(setting).output();
        assert!(set.as_ref().is_ok_and(|set| set.status.success()), "{set:?}");
    }
    write(&client, "/later", &data).expect("writes after the purge");
    assert!(read(&client, "/f0") == data);
}

#[test]
fn real_chunk_size_reaches_joining_nodes_and_clients() {
    let mut cluster = TestCluster::unformatted(ClusterSpec {
        geometry: "2+1".to_owned(),
        partitions: Some(3),
        ..small(3)
    });
    configure(&mut cluster, "chunk_size = '64KiB'", "");
    cluster.format(0);
    configure(&mut cluster, "", "");
    cluster.start(0);
    for index in 1..3 {
        cluster.format(index);
        assert_eq!(check(&cluster, index)["sizing"]["chunk_bytes"], 65_536);
        cluster.start(index);
    }
    cluster.wait_until_balanced(60).expect("balanced");
    // The table's bytes and its blocks.
    let table = |status: Value| {
        let node = &status["nodes"][0];
        [&node["block_table_bytes"], &node["devices"][0]["blocks"]]
            .map(|n| n.as_u64().expect("set"))
    };
    let ([empty, _], data) = (table(cluster.status()), bytes(1, 8 << 20));
    write(&cluster.client(60), "/file", &data).expect("writes");
    let [used, blocks] = table(cluster.status());
    assert!(blocks > 0 && used - empty <= blocks * (80 + 16 * 4), "{used} for {blocks} blocks");
    let read_pieces = |cluster: &TestCluster| {
        let client = cluster.client(60);
        let file = client.open(b"/file", libc::O_RDONLY, 0).expect("opens");
        for step in 1..40_usize {
            let (at, mut piece) = (step * step * 611_953 % (7 << 20), vec![0; step * step * 50]);
            assert_eq!(file.pread(&mut piece, at as u64).expect("reads"), piece.len());
            assert!(data[at..].starts_with(&piece), "at {at}");
        }
    };
    read_pieces(&cluster);
    cluster.stop(2);
    read_pieces(&cluster);
}

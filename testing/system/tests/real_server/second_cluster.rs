//! One backing file system has one cluster, and a client uses one cluster.

use std::fs;
use std::net::TcpListener;
use std::process::{Command, Output};

use bb_client::ClientOptions;
use bb_client::blocking::Client;
use bb_testkit::{ClusterSpec, ServerSpec};

use crate::support::cluster::{server, spec};
use crate::support::{TestCluster, bytes, read, write};

/// A cluster of `count` small servers without parity.
pub fn small(count: usize) -> ClusterSpec {
    let server = ServerSpec { log: bb_testkit::Store::File { bytes: 64 << 20 }, ..server(1, 64) };
    ClusterSpec { geometry: "1+0".to_owned(), partitions: Some(2), ..spec(vec![server; count]) }
}

/// Runs `bbd format --sparse` on a server.
pub fn format(cluster: &TestCluster, index: usize, flags: &[&str]) -> Output {
    let mut bbd = cluster.servers[index].command();
    bbd.args(["format", "--sparse"]).args(flags).output().expect("bbd starts")
}

/// Asserts a command's exit status, and that its standard error contains all `words`.
#[track_caller]
pub fn assert_exit(output: &Output, code: i32, words: &[&str]) {
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{errors}");
    assert!(words.iter().all(|word| errors.contains(word)), "{words:?}: {errors}");
}

fn run(cluster: &TestCluster) -> Output {
    cluster.bbd(&["run"]).output().expect("bbd starts")
}

/// Another machine, with the same backing file system and without `join`.
fn neighbour(cluster: &TestCluster) -> TestCluster {
    TestCluster::unformatted(ClusterSpec { bfs: Some(cluster.bfs().to_owned()), ..small(1) })
}

/// Gives `.burstbay` the contents of a cluster with a marker of version 1.
fn downgrade(cluster: &TestCluster) {
    let private = cluster.bfs().join(".burstbay");
    let mut marker = fs::read(private.join("marker")).expect("the marker");
    marker[8] = 1;
    marker[12..16].fill(0);
    marker[32..].fill(0);
    // CRC32C, bit by bit.
    let step = |crc: u32, _| (crc >> 1) ^ (0x82F6_3B78 * (crc & 1));
    let crc = !marker.iter().fold(!0, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), step));
    marker[12..16].copy_from_slice(&crc.to_le_bytes());
    fs::write(private.join("marker"), marker).expect("the marker");
    for node in 1..=cluster.servers.len() {
        fs::remove_file(private.join(format!("node.{node}"))).expect("a record");
    }
}

const REFUSAL: &[&str] = &["`join`", "--take-over"];

#[test]
fn real_first_server_is_not_reformatted_while_another_has_joined() {
    let mut cluster = TestCluster::formatted(small(2));
    cluster.start(0);
    let data = bytes(1, 300_000);
    write(&cluster.client(30), "/f", &data).expect("writes");
    // The second server never starts. The first is killed before it has stored the new map.
    cluster.format(1);
    cluster.kill(0);
    assert_exit(&format(&cluster, 0, &["--force"]), 3, REFUSAL);

    let (log, aside) = (cluster.server_file("log"), cluster.path("aside"));
    fs::rename(&log, &aside).expect("as if the log were lost");
    assert_exit(&format(&cluster, 0, &["--force"]), 3, &[cluster.servers[1].address()]);
    fs::rename(&aside, &log).expect("back again");

    downgrade(&cluster);
    assert_exit(&format(&cluster, 0, &["--force"]), 3, REFUSAL);
    cluster.start(0);
    assert!(read(&cluster.client(30), "/f") == data);
}

#[test]
fn real_takeover_is_explicit_stops_the_old_cluster_and_can_be_reversed() {
    let mut old = TestCluster::started(small(1));
    let data = bytes(2, 300_000);
    write(&old.client(30), "/f", &data).expect("writes");
    let mut new = neighbour(&old);
    assert_exit(&format(&new, 0, &["--force"]), 3, REFUSAL);
    assert!(!new.server_file("log").exists());
    let checked = new.bbd(&["check"]).output().expect("bbd starts");
    assert!(String::from_utf8_lossy(&checked.stdout).contains("--take-over"), "{checked:?}");

    assert_exit(&format(&new, 0, &["--take-over"]), 0, &["warning", "dirty data"]);
    assert_eq!(old.servers[0].wait_for_exit(30).expect("exits").code(), Some(3));
    assert!(old.log(0).contains("taken it over"), "{}", old.log(0));
    assert_exit(&run(&old), 3, &["taken it over", "bbd take-over"]);
    assert_exit(&format(&old, 0, &["--force"]), 3, REFUSAL);
    new.start(0);

    assert_exit(&old.bbd(&["take-over"]).output().expect("bbd starts"), 0, &[]);
    assert_eq!(new.servers[0].wait_for_exit(30).expect("exits").code(), Some(3));
    old.start(0);
    assert!(read(&old.client(30), "/f") == data);
}

#[test]
fn real_old_clusters_that_share_a_marker_do_not_both_start() {
    let mut first = TestCluster::formatted(small(1));
    let second = neighbour(&first);
    assert_exit(&format(&second, 0, &[]), 3, REFUSAL);
    assert_exit(&format(&second, 0, &["--take-over"]), 0, &[]);
    downgrade(&first);
    assert_exit(&format(&neighbour(&first), 0, &[]), 3, REFUSAL);
    first.start(0);
    assert_exit(&run(&second), 3, &["bbd take-over"]);
    first.stop(0);

    // The only server of a cluster that was never upgraded may start afresh.
    downgrade(&first);
    assert_exit(&format(&first, 0, &["--force"]), 0, &[]);
    first.start(0);
}

#[test]
fn real_concurrent_formats_create_one_cluster() {
    let first = TestCluster::unformatted(small(1));
    let second = neighbour(&first);
    let running =
        [&first, &second].map(|cluster| cluster.bbd(&["format"]).spawn().expect("starts"));
    let codes = running.map(|mut child| child.wait().expect("exits").code());
    assert!(matches!(codes, [Some(0), Some(3)] | [Some(3), Some(0)]), "{codes:?}");
    for (cluster, code) in [first, second].iter().zip(codes) {
        assert_eq!(cluster.server_file("log").exists(), code == Some(0));
    }
}

#[test]
fn real_nested_backing_file_systems_are_refused() {
    let cluster = TestCluster::formatted(small(1));
    for bfs in [cluster.bfs().join("a/b"), cluster.directory().to_owned()] {
        let nested = TestCluster::unformatted(ClusterSpec { bfs: Some(bfs.clone()), ..small(1) });
        assert_exit(&format(&nested, 0, &[]), 3, &["overlaps"]);
        assert!(!bfs.join(".burstbay").exists());
    }
}

#[test]
fn real_copy_of_a_node_does_not_start() {
    let mut original = TestCluster::started(small(1));
    original.stop(0);
    let copy = neighbour(&original);
    for name in ["log", "device0"] {
        fs::copy(original.server_file(name), copy.server_file(name)).expect("copies");
    }
    fs::copy(original.path("cluster.key"), copy.path("cluster.key")).expect("copies");
    original.start(0);
    assert_exit(&run(&copy), 3, &["already running", original.address()]);
    original.stop(0);
    assert_exit(&run(&copy), 3, &["old copy"]);
    original.start(0);
}

#[test]
fn real_server_list_that_spans_two_clusters_is_rejected() {
    let mut one = TestCluster::formatted(small(2));
    one.start(0);
    let other = TestCluster::started(small(1));
    let addresses = [one.address(), other.address()];
    let words = ["two clusters", addresses[0], addresses[1]];

    let connected = Client::connect(&addresses, ClientOptions::default(), 32 << 20);
    let error = connected.err().expect("rejected").to_string();
    assert!(words.iter().all(|word| error.contains(word)), "{error}");
    let programs =
        [(crate::support::bbctl(), ["ls", "/"]), (crate::support::bbadm(), ["cluster", "status"])];
    for (program, arguments) in programs {
        let mut command = Command::new(program);
        command.args(["--server", &addresses.join(",")]).args(arguments);
        assert_exit(&command.output().expect("starts"), 1, &words);
    }
    let config = one.servers[1].config();
    let text = fs::read_to_string(&config).expect("bb.conf");
    let both = format!("{}\", \"{}", addresses[0], addresses[1]);
    fs::write(&config, text.replace(addresses[0], &both)).expect("bb.conf");
    assert_exit(&format(&one, 1, &[]), 3, &words);

    // A listed server that does not reply is no error.
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    let silent = silent.local_addr().expect("an address").to_string();
    Client::connect(&[one.address(), &silent], ClientOptions::default(), 32 << 20)
        .expect("connects");
}

#[test]
fn real_client_does_not_follow_an_address_to_a_new_cluster() {
    let mut cluster = TestCluster::started(small(1));
    let client = cluster.client(3);
    write(&client, "/f", b"data").expect("writes");
    cluster.stop(0);
    cluster.format(0);
    cluster.start(0);
    let error = client.stat(b"/f").expect_err("rejected").to_string();
    assert!(error.contains("another cluster"), "{error}");
}

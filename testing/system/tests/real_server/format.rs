//! `bbd format` warns before it destroys data, and leaves nothing half made.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::os::unix::process::ExitStatusExt;

use bb_testkit::{Auth, Store, clock};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::second_cluster::{assert_exit, format, small};
use crate::support::{TestCluster, bytes, write};

/// The names in a server's directory, except for its configuration.
fn files(cluster: &TestCluster, index: usize) -> Vec<String> {
    let entries = fs::read_dir(cluster.servers[index].directory()).expect("a directory");
    let names = entries.map(|entry| entry.expect("an entry").file_name().display().to_string());
    names.filter(|name| name != "bb.conf").collect()
}

#[track_caller]
fn assert_untouched(cluster: &TestCluster) {
    assert_eq!(files(cluster, 0), [""; 0]);
    assert!(!cluster.bfs().join(".burstbay").exists());
}

#[test]
fn real_format_warns_about_dirty_data_and_starts_one_server_afresh() {
    let mut cluster = TestCluster::started(small(1));
    let client = cluster.client(30);
    write(&client, "/clean", &bytes(1, 50_000)).expect("writes");
    cluster.bbctl_ok(&["sync", "/clean"]);
    write(&client, "/dirty", &bytes(2, 123_456)).expect("writes");
    cluster.kill(0);
    assert_exit(&format(&cluster, 0, &[]), 3, &["123456 bytes of dirty data", "--force"]);

    let output = format(&cluster, 0, &["--force", "--json"]);
    assert_exit(&output, 0, &["warning", "123456 bytes of dirty data"]);
    let lines = serde_json::Deserializer::from_slice(&output.stdout).into_iter();
    let lines: Vec<Value> = lines.collect::<Result<_, _>>().expect("JSON");
    assert_eq!((lines.len(), lines[0]["dirty_bytes"].as_u64()), (2, Some(123_456)));
    cluster.start(0);
    assert_eq!(cluster.status()["cluster"], lines[1]["cluster"]);
    cluster.stop(0);

    // The same server needs no flag after its files were deleted.
    for name in files(&cluster, 0) {
        fs::remove_file(cluster.server_file(&name)).expect("removed");
    }
    assert_exit(&format(&cluster, 0, &[]), 0, &["warning", "dirty data"]);
    cluster.start(0);
}

#[test]
fn real_refused_format_changes_nothing() {
    let mut cluster = TestCluster::unformatted(small(2));
    cluster.set_auth(Auth::Munge).expect("creates the key");
    assert_exit(&format(&cluster, 1, &[]), 3, &["cannot join", "check that bbd is running"]);
    assert_exit(&format(&cluster, 1, &["--take-over"]), 2, &["`join`"]);
    assert_eq!(files(&cluster, 1), [""; 0]);

    fs::remove_dir(cluster.bfs()).expect("removed");
    assert_exit(&format(&cluster, 0, &[]), 1, &["backing file system"]);
    fs::create_dir(cluster.bfs()).expect("created");
    assert_untouched(&cluster);

    let (used, tiny) = (cluster.path("used"), cluster.path("tiny"));
    fs::write(&used, bytes(1, 4 << 20)).expect("a file");
    fs::write(&tiny, [0; 8192]).expect("a file");
    let cases = [
        (Store::existing(&used), 3, "--force"),
        (Store::existing(&tiny), 3, "tiny"),
        (Store::File { bytes: 1 << 60 }, 1, "No space left"),
    ];
    for (store, code, word) in cases {
        cluster.servers[0].spec.devices = vec![Store::File { bytes: 64 << 20 }, store];
        cluster.configure().expect("configures");
        assert_exit(&format(&cluster, 0, &[]), code, &[word]);
        assert_untouched(&cluster);
    }
}

#[test]
fn real_format_that_fails_late_is_rolled_back() {
    let mut cluster = TestCluster::unformatted(small(2));
    for index in 0..2 {
        let log = cluster.path(&format!("log{index}"));
        File::create(&log).and_then(|file| file.set_len(64 << 20)).expect("a blank log");
        cluster.servers[index].spec.log = Store::existing(&log);
    }
    cluster.configure().expect("configures");

    // The marker's name is taken, which shows only when it is written.
    let private = cluster.bfs().join(".burstbay");
    fs::create_dir(&private).expect("a directory");
    std::os::unix::fs::symlink("absent", private.join("marker")).expect("a link");
    assert!(!format(&cluster, 0, &[]).status.success());
    assert_eq!(files(&cluster, 0), [""; 0]);
    let mut head = vec![1; 8 << 20];
    File::open(cluster.path("log0"))
        .and_then(|log| log.read_exact_at(&mut head, 0))
        .expect("reads");
    assert!(head.iter().all(|byte| *byte == 0));
    fs::remove_file(private.join("marker")).expect("removed");
    assert_exit(&format(&cluster, 0, &[]), 0, &[]);
    cluster.start(0);

    // The record cannot be written after the cluster has accepted the node.
    fs::create_dir(private.join("node.2.new")).expect("a directory");
    assert_exit(&format(&cluster, 1, &[]), 1, &["node.2"]);
    assert_eq!(files(&cluster, 1), [""; 0]);
    assert_exit(&format(&cluster, 1, &[]), 0, &[]);
    // A second format replaces the node that never started.
    assert_exit(&format(&cluster, 1, &["--force"]), 0, &[]);
    cluster.start(1);
    cluster.wait("a healthy cluster", 60, |status| status["state"] == "full");
    let status = cluster.status();
    let states: Vec<_> = (0..4).map(|at| status["nodes"][at]["state"].as_str()).collect();
    assert_eq!(states, ["active", "left", "left", "active"].map(Some));
}

#[test]
fn real_interrupted_format_can_be_repeated_without_force() {
    let mut cluster = TestCluster::unformatted(small(1));
    cluster.servers[0].spec.devices = vec![Store::File { bytes: 512 << 20 }];
    cluster.configure().expect("configures");
    for signal in [Signal::TERM, Signal::KILL] {
        let mut child = cluster.bbd(&["format"]).spawn().expect("bbd starts");
        let has_begun = || Ok(cluster.server_file("log").exists());
        clock::wait("the first file", 60, has_begun).expect("appears");
        kill_process(Pid::from_child(&child), signal).expect("signals");
        assert_eq!(child.wait().expect("exits").signal(), Some(signal.as_raw()));
        if signal == Signal::TERM {
            assert_untouched(&cluster);
        }
    }
    assert_exit(&format(&cluster, 0, &[]), 0, &[]);

    // This is the state after a kill just before the marker is written.
    fs::remove_dir_all(cluster.bfs().join(".burstbay")).expect("removed");
    assert!(cluster.try_start().is_err());
    assert_exit(&format(&cluster, 0, &[]), 0, &[]);
    cluster.start(0);
}

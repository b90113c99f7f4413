//! Servers that have an older state than the cluster: restored disks and outdated replicas.

use std::fs;
use std::path::Path;
use std::process::Command;

use bb_testkit::ClusterSpec;
use bb_testkit::clock::wait;
use serde_json::Value;

use super::salvage::bbadm;
use crate::support::cluster::{GROUPS_LOST, server, spec};
use crate::support::{TestCluster, bytes, read, write};

fn copy_sparse(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("--sparse=always").args([from, to]).status();
    assert!(copied.expect("starts").success());
}

#[test]
fn real_server_with_an_old_copy_of_its_log_is_refused_until_it_has_the_current_one() {
    let servers = vec![server(1, 64); 3];
    let mut cluster =
        TestCluster::started(ClusterSpec { status_timeout_seconds: 1, ..spec(servers) });
    cluster.wait_until_full(60);
    let log = cluster.servers[2].directory().join("log");
    let snapshot = cluster.path("snapshot");
    let current = cluster.path("current");
    cluster.pause(2);
    copy_sparse(&log, &snapshot);
    cluster.resume(2);
    cluster.wait_until_full(60);
    write(&cluster.client(30), "/f", &bytes(1, 1 << 20)).expect("writes");
    cluster.stop(2);
    fs::rename(&log, &current).expect("renames");
    fs::rename(&snapshot, &log).expect("renames");

    cluster.allow_errors(&["this commit log is an old copy"]);
    cluster.spawn(2);
    assert_eq!(cluster.servers[2].wait_for_exit(60).expect("exits").code(), Some(3));
    assert!(cluster.log(2).contains("this commit log is an old copy"), "{}", cluster.log(2));
    cluster.wait("the status shows the refusal", 30, |status| {
        status["problems"].to_string().contains("old copy of its disks")
    });

    fs::rename(&current, &log).expect("renames");
    cluster.start(2);
    cluster.wait_until_full(60);
    assert!(read(&cluster.client(30), "/f") == bytes(1, 1 << 20));
}

/// Two servers that mirror each other, and a witness.
fn mirror() -> TestCluster {
    let servers = vec![server(2, 64), server(2, 64), server(0, 64)];
    let geometry = "1+1".to_owned();
    let mut cluster = TestCluster::unformatted(ClusterSpec {
        geometry,
        status_timeout_seconds: 1,
        ..spec(servers)
    });
    let config = cluster.servers[2].config();
    let text = fs::read_to_string(&config).expect("reads");
    fs::write(&config, text.replace("[node]", "[node]\nwitness = true")).expect("writes");
    for index in 0..3 {
        cluster.format(index);
        cluster.start(index);
        cluster.wait("the server joins", 60, |status| status["nodes"][index]["state"] == "active");
    }
    cluster.wait_until_full(60);
    cluster
}

/// The output of `bbadm cluster lost --json`, once every partition has replied.
fn lost_listing(cluster: &TestCluster, has_all_files: impl Fn(&Value) -> bool) -> Value {
    let mut listing = Value::Null;
    let listed = wait("the damaged files are listed", 60, || {
        let mut command = cluster.client_command("bbadm");
        let output = command.args(["cluster", "lost", "--json"]).output().expect("starts");
        listing = serde_json::from_slice(&output.stdout).unwrap_or_default();
        Ok(has_all_files(&listing))
    });
    assert!(listed.is_ok(), "{listing:#}");
    listing
}

/// The state of the first damaged range of a file.
fn damage_of<'a>(listing: &'a Value, path: &str) -> Option<&'a str> {
    let file = listing["files"].as_array()?.iter().find(|file| file["path"] == path)?;
    file["ranges"][0]["state"].as_str()
}

#[test]
fn real_forced_ejection_keeps_the_files_of_a_server_that_stopped_earlier() {
    let mut cluster = mirror();
    cluster.allow_errors(GROUPS_LOST);
    let client = cluster.client(60);
    let early: Vec<String> = (0..16).map(|number| format!("/early{number}")).collect();
    for (seed, path) in (0..).zip(&early) {
        write(&client, path, &bytes(seed, 200_000)).expect("writes");
    }
    cluster.stop(1);
    write(&client, "/early0", &bytes(99, 200_000)).expect("writes");
    cluster.bbctl_ok(&["sync", "/early0"]);
    write(&client, "/late", b"only on the first server").expect("writes");
    client.disconnect().expect("ends");
    // A server that stops brings its inventory up to date.
    cluster.stop(0);
    cluster.spawn(1);
    cluster.wait("the second server returns", 60, |status| {
        status["nodes"][0]["state"] == "down" && status["nodes"][1]["state"] == "active"
    });

    let preview = bbadm(&cluster, 1, "cluster eject 1 --force");
    assert!(preview.contains("would fall back to an outdated replica"), "{preview}");
    let ejected = bbadm(&cluster, 3, "--timeout 60 cluster eject 1 --force --yes");
    assert!(ejected.contains("fell back to an outdated replica"), "{ejected}");
    let listing = lost_listing(&cluster, |listing| damage_of(listing, "/late").is_some());
    assert_eq!(damage_of(&listing, "/late"), Some("unknown"));
    assert!(listing["complete_until_ms"].is_u64(), "{listing:#}");
    assert!(bbadm(&cluster, 0, "data list").starts_with("0 stranded files"));
    for path in &early {
        assert!(matches!(damage_of(&listing, path), None | Some("outdated")), "{listing:#}");
    }

    wait("the loss is accepted", 60, || {
        // The command fails until the last partition is examined.
        let mut accept = cluster.client_command("bbadm");
        Ok(accept.args(["cluster", "lost", "--accept"]).output().expect("starts").status.success())
    })
    .expect("accepted");
    lost_listing(&cluster, |listing| listing["outdated_bytes"] == 0 && listing["complete"] == true);
    let client = cluster.client(60);
    assert!(read(&client, "/early0") == bytes(99, 200_000));
    for (seed, path) in (0..).zip(&early).skip(1) {
        assert!(read(&client, path) == bytes(seed, 200_000), "{path}");
    }
    let late = client.open(b"/late", libc::O_RDONLY, 0).expect("opens");
    assert_eq!(late.pread(&mut [0; 8], 0).map_err(|error| error.errno()), Err(libc::EIO));
}

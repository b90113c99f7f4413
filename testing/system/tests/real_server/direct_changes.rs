//! Files that change directly on the backing file system while they have data in the buffer.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use serde_json::Value;

use crate::membership;
use crate::support::cluster::single;
use crate::support::{TestCluster, bytes, read, write};

fn json(cluster: &TestCluster, arguments: &[&str]) -> Value {
    let output = cluster.bbctl_ok(&[&["--json"], arguments].concat());
    serde_json::from_str(output.lines().next().expect("a line")).expect("JSON")
}

/// Rewrites a file and restores its mtime, as `cp -p` and `tar` do for sources with a fixed date.
fn rewrite_keeping_mtime(path: &Path, data: &[u8]) {
    let mtime = fs::metadata(path).and_then(|found| found.modified()).expect("has an mtime");
    fs::write(path, data).expect("writes");
    File::open(path).and_then(|file| file.set_modified(mtime)).expect("sets the mtime");
}

#[test]
fn real_direct_changes_are_noticed_and_ctime_alone_is_no_conflict() {
    let cluster = TestCluster::started(single(64));
    let client = cluster.client(30);
    for size in [8, 900_000] {
        let name = format!("/f{size}");
        let on_bfs = cluster.path(&format!("bfs{name}"));
        fs::write(&on_bfs, bytes(0, size)).expect("writes");
        // No pause separates the steps, so they often fall within one timer tick of the kernel.
        for round in 1..=5 {
            cluster.bbctl_ok(&["prestage", "--keep", &name]);
            assert_eq!(json(&cluster, &["frag-stat", &name])["clean"], size);
            rewrite_keeping_mtime(&on_bfs, &bytes(round, size));
            assert!(read(&client, &name) == bytes(round, size), "{name}, round {round}");
        }

        // A stat shows the new size without an open.
        cluster.bbctl_ok(&["prestage", &name]);
        fs::write(&on_bfs, bytes(6, size + 1)).expect("writes");
        assert_eq!(client.stat(name.as_bytes()).expect("stats").size, size as u64 + 1);

        // A direct chmod changes only the ctime. The file has clean and dirty data.
        cluster.bbctl_ok(&["prestage", &name]);
        write(&client, &name, b"ours").expect("writes");
        fs::set_permissions(&on_bfs, Permissions::from_mode(0o600)).expect("chmod");
        assert_eq!(json(&cluster, &["frag-stat", &name])["conflict"], false);
        cluster.bbctl_ok(&["sync", &name]);
        assert!(fs::read(&on_bfs).expect("reads") == [b"ours", &bytes(6, size + 1)[4..]].concat());
        assert_eq!(json(&cluster, &["frag-stat", &name])["clean"], 4, "a sync keeps its data");
    }
}

#[test]
fn real_repeated_prestage_reads_nothing_again() {
    let cluster = TestCluster::started(single(64));
    fs::write(cluster.path("bfs/f"), bytes(1, 500_000)).expect("writes");
    let bytes_written = || {
        let status = cluster.status();
        let devices = status["nodes"][0]["devices"].as_array().expect("devices").iter();
        devices.map(|device| device["written_bytes"].as_u64().expect("a number")).sum::<u64>()
    };
    cluster.bbctl_ok(&["prestage", "/f"]);
    let once = bytes_written();
    cluster.bbctl_ok(&["prestage", "-K", "/f"]);
    assert_eq!(bytes_written(), once);
    cluster.bbctl_ok(&["prestage", "/f"]);
    assert_eq!(bytes_written(), once);
    assert!(read(&cluster.client(30), "/f") == bytes(1, 500_000));
}

#[test]
fn real_sync_keeps_the_ctime_and_a_copy_still_recognizes_the_backing_file() {
    let mut cluster = TestCluster::started(single(64));
    let (client, on_bfs) = (cluster.client(30), cluster.path("bfs/f"));
    write(&client, "/f", b"data").expect("writes");
    let ctime = || client.stat(b"/f").expect("stats").ctime_ns;
    let before = ctime();
    cluster.bbctl_ok(&["sync", "/f"]);
    cluster.kill(0);
    cluster.start(0);
    assert_eq!(ctime(), before);
    let copy = cluster.bbctl(&["cp", on_bfs.to_str().expect("text"), "bb:/f"]);
    assert!(String::from_utf8_lossy(&copy.stderr).contains("are the same file"), "{copy:?}");
    fs::set_permissions(&on_bfs, Permissions::from_mode(0o600)).expect("chmod");
    assert!(ctime() > before);
}

#[test]
fn real_prestage_of_a_sparse_file_larger_than_the_buffer_loads_nothing() {
    let cluster = TestCluster::started(single(64));
    File::create(cluster.path("bfs/f")).and_then(|file| file.set_len(1 << 40)).expect("extends");
    let prestage = cluster.bbctl(&["prestage", "/f"]);
    assert!(
        String::from_utf8_lossy(&prestage.stderr).contains("does not fit: 0 B of 1"),
        "{prestage:?}"
    );
    assert_eq!(json(&cluster, &["frag-stat", "/f"])["clean"], 0);
}

/// Makes the syncs of `paths` fail, and checks that a wait reports each until it is repeated.
fn fail_and_repeat_syncs(cluster: &TestCluster, paths: &[&str], winner: &str) {
    let client = cluster.client(30);
    for path in paths {
        write(&client, path, b"buffered").expect("writes");
        fs::write(cluster.bfs().join(&path[1..]), "direct").expect("writes");
    }
    assert!(!cluster.bbctl(&[&["sync"], paths].concat()).status.success());
    let wait = cluster.bbctl(&["ops", "wait"]);
    for path in paths {
        crate::settings::assert_output(&wait, 1, &format!("on '{path}'"));
    }
    cluster.bbctl_ok(&[&["sync", "--force", winner], paths].concat());
    assert_eq!(cluster.bbctl_ok(&["ops", "wait"]), "");
}

#[test]
fn real_wait_reports_a_sync_that_has_already_failed() {
    let cluster = TestCluster::started(single(64));
    // The id of a sync that discards data is higher than those of later syncs.
    fail_and_repeat_syncs(&cluster, &["/f"], "backing");
    fail_and_repeat_syncs(&cluster, &["/f"], "buffer");
}

#[test]
fn real_wait_reports_a_failed_sync_after_the_success_of_a_former_primary() {
    let cluster = membership::start(membership::servers(4), 0);
    let files = membership::fill(&cluster);
    let paths: Vec<&str> = files.keys().map(String::as_str).collect();
    cluster.bbctl_ok(&["sync", "-r", "/"]);
    // This node has given out the highest ids.
    membership::expect(&cluster, "drain 4 --wait", 0, "drain: finished");
    fail_and_repeat_syncs(&cluster, &paths, "buffer");
}

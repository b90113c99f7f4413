//! More than K devices fail. Clean data is read from the backing file system, and `bbadm cluster
//! lost` lists exactly the ranges that return `EIO`, until they are cleared.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt;

use bb_client::blocking::Client;
use bb_testkit::clock::wait;
use serde_json::{Value, json};

use crate::support::cluster::{DEVICE_FAILED, GROUPS_LOST, single};
use crate::support::{TestCluster, bytes, read, write};

const BLOCK_BYTES: usize = 128 << 10;
/// Each file has 24 parity groups, so that some are certain to be lost.
const DATA_BYTES: usize = 24 * 2 * BLOCK_BYTES;
/// The data starts here, so that it spans two regions, and one group has a participant.
const START: u64 = (64 << 20) - 21 * BLOCK_BYTES as u64;

fn data(path: &str) -> Vec<u8> {
    bytes(path.bytes().map(u64::from).sum(), DATA_BYTES)
}

fn write_at(client: &Client, path: &str, offset: u64, data: &[u8]) {
    let file = client.open(path.as_bytes(), libc::O_WRONLY | libc::O_CREAT, 0o644).expect("opens");
    for (at, group) in (offset..).step_by(2 * BLOCK_BYTES).zip(data.chunks(2 * BLOCK_BYTES)) {
        file.pwrite(group, at).expect("writes");
        file.fsync().expect("commits");
    }
    file.close().expect("closes");
}

/// Reads the data of a file one block at a time. Returns the offsets of the
/// steps that fail. All others must match `expected`.
fn failing_steps(client: &Client, path: &str, expected: &[u8]) -> Vec<u64> {
    let file = client.open(path.as_bytes(), libc::O_RDONLY, 0).expect("opens");
    let fails = |(offset, expected): &(u64, &[u8])| {
        let mut found = vec![0; BLOCK_BYTES];
        match file.pread(&mut found, *offset) {
            Ok(len) => assert!(found[..len] == **expected, "{path}: wrong bytes at {offset}"),
            Err(ref error) => {
                assert_eq!(error.errno(), libc::EIO, "{path} at {offset}: {error}");
                return true;
            }
        }
        false
    };
    let steps = (START..).step_by(BLOCK_BYTES).zip(expected.chunks(BLOCK_BYTES));
    let failing = steps.filter(fails).map(|(offset, _)| offset).collect();
    file.close().expect("closes");
    failing
}

/// The exit status and the output of `bbadm cluster lost`.
fn lost(cluster: &TestCluster, arguments: &[&str]) -> (Option<i32>, String) {
    let mut command = cluster.client_command("bbadm");
    let output = command.args(["cluster", "lost"]).args(arguments).output().expect("starts");
    (output.status.code(), String::from_utf8(output.stdout).expect("UTF-8"))
}

/// The lost ranges of a file, according to the JSON listing.
fn lost_ranges(cluster: &TestCluster, path: &str) -> Vec<Range<u64>> {
    let listing: Value = serde_json::from_str(&lost(cluster, &["--json"]).1).expect("JSON");
    assert_eq!(listing["complete"], true, "{listing}");
    let files = listing["files"].as_array().expect("files").iter();
    let ranges = files.filter(|file| file["path"] == path).flat_map(|f| f["ranges"].as_array());
    let range = |range: &Value| {
        assert_eq!(range["state"], "lost");
        let number = |key: &str| range[key].as_u64().expect("a number");
        number("offset")..number("offset") + number("length")
    };
    ranges.flatten().map(range).collect()
}

fn index(offset: u64) -> usize {
    usize::try_from(offset - START).expect("small")
}

/// Restarts the server without two of its four devices. Each 2+1 group avoids one device, so about
/// half of the groups are lost.
fn fail_two_devices(cluster: &mut TestCluster) {
    let status = cluster.status();
    let devices = status["nodes"][0]["devices"].as_array().expect("devices");
    cluster.stop(0);
    cluster.allow_errors(DEVICE_FAILED);
    cluster.allow_errors(GROUPS_LOST);
    for device in &devices[..2] {
        let arguments = &mut cluster.servers[0].spec.run_arguments;
        arguments.extend(["--give-up".to_owned(), device["device"].to_string()]);
    }
    for name in ["device0", "device1"] {
        fs::remove_file(cluster.server_file(name)).expect("removed");
    }
    cluster.start(0);
    cluster.wait("groups are lost", 30, |status| status["groups"]["unreadable"].as_u64() > Some(0));
}

#[test]
fn real_lost_ranges_fail_and_are_listed_until_they_are_cleared() {
    let mut cluster = TestCluster::started(single(128));
    // By load, the groups of a file could all avoid the same device.
    let mut set = cluster.client_command("bbadm");
    let set = set.args(["cluster", "set", "placement", "deterministic"]).output().expect("starts");
    assert!(set.status.success());
    let client = cluster.client(30);
    assert_eq!(lost(&cluster, &[]), (Some(0), "no lost or offline data was found\n".to_owned()));
    // The dirty files have older data on the backing file system, which no read may return.
    let dirty = ["/overwritten", "/truncated", "/purged\n\x1bc"];
    for path in dirty {
        let old = File::create(cluster.bfs().join(&path[1..])).expect("created");
        old.write_all_at(&vec![7; DATA_BYTES], START).expect("written");
        write_at(&client, path, START, &data(path));
    }
    write_at(&client, "/clean", START, &data("/clean"));
    cluster.bbctl_ok(&["sync", "/clean"]);
    write(&client, "/small", b"inline").expect("writes");
    client.disconnect().expect("ends");
    fail_two_devices(&mut cluster);

    let client = cluster.client(30);
    assert_eq!(failing_steps(&client, "/clean", &data("/clean")), [0; 0]);
    let clean = client.open(b"/clean", libc::O_RDONLY, 0).expect("opens");
    let held = || clean.fragment_statistics().expect("counts").bytes.expect("bytes").clean;
    wait("the lost clean data is dropped", 30, || Ok(held() < DATA_BYTES as u64)).expect("drops");
    clean.close().expect("closes");
    assert_eq!(read(&client, "/small"), b"inline");
    assert!(lost_ranges(&cluster, "/clean").is_empty());
    for path in dirty {
        let (failing, ranges) =
            (failing_steps(&client, path, &data(path)), lost_ranges(&cluster, path));
        assert!(!failing.is_empty(), "{path:?}");
        // The surviving block of a lost group is still readable.
        assert!(failing.iter().all(|at| ranges.iter().any(|range| range.contains(at))));
        assert!(ranges.iter().all(|range| failing.iter().any(|at| range.contains(at))));
    }
    let (code, text) = lost(&cluster, &[]);
    assert!(code == Some(4) && text.contains("/purged\\n") && !text.contains('\x1b'), "{text}");

    // A recursive sync fails only for the damaged files, and writes their other ranges.
    let sync = cluster.bbctl(&["--json", "sync", "-r", "/"]);
    let summary: Value = serde_json::from_slice(&sync.stdout).expect("JSON");
    assert_eq!((&summary["files"], &summary["failed"]), (&json!(2), &json!(3)), "{summary}");
    assert_eq!(summary["error"]["errno"], "EIO");
    assert_eq!(fs::read(cluster.bfs().join("small")).expect("synced"), b"inline");
    let [overwritten, truncated, purged] = dirty;
    let ranges = lost_ranges(&cluster, purged);
    let mut after_purge = data(purged);
    for range in &ranges {
        after_purge[index(range.start)..index(range.end)].fill(7);
    }
    let mut backing = vec![0; DATA_BYTES];
    let file = File::open(cluster.bfs().join(&purged[1..])).expect("opens");
    file.read_exact_at(&mut backing, START).expect("reads");
    assert!(backing == after_purge, "the sync wrote everything else");

    let purge = cluster.bbctl(&["--json", "purge", purged]);
    let summary: Value = serde_json::from_slice(&purge.stdout).expect("JSON");
    let lost_bytes: u64 = ranges.iter().map(|range| range.end - range.start).sum();
    assert!(summary["lost_bytes"] == lost_bytes && summary["dirty_bytes"] == 0, "{summary}");
    assert!(String::from_utf8_lossy(&purge.stderr).contains("of lost data from '/purged\\n"));
    assert_eq!(failing_steps(&cluster.client(30), purged, &after_purge), [0; 0]);
    for range in lost_ranges(&cluster, overwritten) {
        let part = &data(overwritten)[index(range.start)..index(range.end)];
        write_at(&client, overwritten, range.start, part);
    }
    assert_eq!(failing_steps(&client, overwritten, &data(overwritten)), [0; 0]);
    client.truncate(truncated.as_bytes(), START).expect("truncates");
    assert_eq!(lost(&cluster, &[]).0, Some(0));
    cluster.bbctl_ok(&["sync", "-r", "/"]);
    cluster.bbctl_ok(&["purge", "-r", "/"]);
    // Home keeps a group until its members have freed their blocks. The devices' own counts can
    // include orphans of hedged writes for another minute.
    cluster.wait("all groups are freed", 30, |status| {
        status["groups"]["unreadable"] == 0 && status["bytes"]["groups"] == 0
    });
}

//! `bbd log-inspect` on the log of a stopped server.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;

use serde_json::Value;

use crate::support::cluster::single;
use crate::support::{TestCluster, bytes, write};

/// The offset of the ring on the log device.
const RING_AT: u64 = 8 << 20;
const WOULD_FAIL: i32 = 4;

/// Returns the exit code, the standard output and the standard error.
fn inspect(cluster: &TestCluster, arguments: &[&str]) -> (Option<i32>, String, String) {
    let arguments = [&["log-inspect"], arguments].concat();
    let output = cluster.bbd(&arguments).output().expect("bbd starts");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}

/// A server that was killed after some files were written.
fn killed() -> TestCluster {
    let mut cluster = TestCluster::started(single(64));
    let client = cluster.client(30);
    for number in 0..20_u64 {
        write(&client, &format!("/f{number}"), &bytes(number, 100 << 10)).expect("writes");
    }
    let (code, _, stderr) = inspect(&cluster, &[]);
    assert_eq!(code, Some(3), "{stderr}");
    assert!(stderr.contains("stop it first"), "{stderr}");
    cluster.kill(0);
    cluster
}

#[test]
fn real_log_inspect_reads_a_crashed_log_without_changing_it() {
    let mut cluster = killed();
    let before = fs::read(cluster.server_file("log")).expect("the log");
    let (code, text, stderr) = inspect(&cluster, &["--json"]);
    assert_eq!(code, Some(0), "{stderr}");
    let report: Value = serde_json::from_str(&text).expect("one JSON document");
    let streams = report["streams"].as_array().expect("a list");
    let owners = |name: &str| streams.iter().filter(|s| s["owner"] == name).count();
    assert_eq!((owners("map"), owners("device"), owners("unknown")), (1, 4, 0), "{text}");
    assert!(owners("partition") > 0, "{text}");
    for kind in ["votes", "node", "put", "pg commit", "file meet", "session open"] {
        assert!(report["kinds"][kind]["records"].as_u64() > Some(0), "{kind}: {text}");
    }
    assert!(report["replay"]["WouldSucceed"]["partitions"].as_u64() > Some(0), "{text}");
    assert_eq!(report["devices"].as_array().map(Vec::len), Some(4));

    let (code, text, stderr) = inspect(&cluster, &["--records"]);
    assert_eq!(code, Some(0), "{stderr}");
    assert!(text.contains("replay would succeed"), "{text}");
    assert!(text.contains("pg commit") && text.contains("blocks of device 1"), "{text}");

    // A missing data device is reported, and the inspection still succeeds.
    fs::rename(cluster.server_file("device2"), cluster.path("aside")).expect("put aside");
    let (code, text, stderr) = inspect(&cluster, &[]);
    assert_eq!(code, Some(0), "{stderr}");
    assert!(text.contains("device2 is not usable"), "{text}");
    fs::rename(cluster.path("aside"), cluster.server_file("device2")).expect("put back");

    assert!(fs::read(cluster.server_file("log")).expect("the log") == before, "it only reads");
    cluster.start(0);
}

#[test]
fn real_log_inspect_and_server_agree_on_corruption_and_torn_tails() {
    let mut cluster = killed();
    let whole = fs::read(cluster.server_file("log")).expect("the log");
    let log = OpenOptions::new().write(true).open(cluster.server_file("log")).expect("the log");
    let (_, text, _) = inspect(&cluster, &["--json", "--records"]);
    let lines: Vec<Value> =
        text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    let (report, records) = lines.split_last().expect("a report");
    let block_of = |record: &Value| record["lsn"].as_u64().expect("an LSN") / 4096 * 4096;
    let (first, last) = (block_of(&records[0]), block_of(&records[records.len() - 1]));
    assert!(report["end"].as_u64() > Some(last), "{report}");

    log.write_all_at(&[0; 4096], RING_AT + (first + last) / 2 / 4096 * 4096).expect("a hole");
    let (code, text, stderr) = inspect(&cluster, &[]);
    assert_eq!(code, Some(WOULD_FAIL), "{text}{stderr}");
    assert!(stderr.contains("corrupt at LSN"), "{stderr}");
    assert!(text.contains("corrupt: no group header"), "{text}");
    let Err((status, refusal)) = cluster.try_start() else { panic!("the server started") };
    assert_eq!(status.code(), Some(3), "{refusal}");

    // Losing the last group is a torn tail, not corruption.
    log.write_all_at(&whole, 0).expect("all of it");
    log.write_all_at(&[0; 4096], RING_AT + last).expect("a torn tail");
    let (code, text, stderr) = inspect(&cluster, &[]);
    assert_eq!(code, Some(0), "{text}{stderr}");
    cluster.start(0);
    cluster.stop(0);

    log.write_all_at(&vec![0; 8 << 20], 0).expect("no superblock");
    let (code, _, stderr) = inspect(&cluster, &[]);
    assert_eq!(code, Some(3), "{stderr}");
    assert!(stderr.contains("not a commit log"), "{stderr}");
}

#[test]
fn real_man_page_names_the_commands_of_the_server() {
    let cluster = TestCluster::formatted(single(64));
    for arguments in [&["man"][..], &["completions", "bash"]] {
        let page = cluster.bbd(arguments).output().expect("bbd starts").stdout;
        let page = String::from_utf8_lossy(&page).replace('\\', "");
        assert!(page.contains("log-inspect") && page.contains("--records"), "{page}");
    }
}

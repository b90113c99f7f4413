//! A server refuses to start on corrupt, foreign or busy devices, and names the device.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;

use bb_testkit::free_addresses;

use crate::support::cluster::single;
use crate::support::{TestCluster, bytes, read, write};

const UNUSABLE: i32 = 3;

/// A stopped cluster that holds one file, and that file's contents.
fn with_data() -> (TestCluster, Vec<u8>) {
    let mut cluster = TestCluster::started(single(64));
    let data = bytes(1, 3 << 20);
    let client = cluster.client(30);
    write(&client, "/f", &data).expect("writes");
    client.disconnect().expect("ends");
    cluster.stop(0);
    (cluster, data)
}

/// Asserts that the server refuses to start, with an error that contains `name`.
fn assert_start_refused(cluster: &mut TestCluster, what: &str, name: &str) {
    let Err((status, text)) = cluster.try_start() else { panic!("{what}: the server started") };
    let last = text.lines().next_back().unwrap_or_default();
    println!("{what}: {last}");
    assert_eq!(status.code(), Some(UNUSABLE), "{what}: {text}");
    let errors: Vec<&str> = text.lines().filter(|line| line.starts_with("bbd: ")).collect();
    assert!(errors.iter().any(|line| line.contains(name)), "{what}: '{name}' isn't named: {text}");
    assert!(!text.contains("panicked"), "{what}: {text}");
}

#[test]
fn real_server_rejects_truncated_or_overwritten_devices() {
    let (mut cluster, data) = with_data();
    let device = cluster.server_file("device1");
    let whole = fs::read(&device).expect("the device");
    let file = OpenOptions::new().write(true).open(&device).expect("the device");

    file.set_len(0).expect("truncated");
    assert_start_refused(&mut cluster, "truncated to nothing", "device1");
    file.write_all_at(&whole[..whole.len() / 2], 0).expect("half of it");
    assert_start_refused(&mut cluster, "truncated to a half", "device1");
    file.write_all_at(&whole, 0).expect("all of it");
    file.write_all_at(&bytes(2, 1 << 20), 0).expect("garbage");
    assert_start_refused(&mut cluster, "overwritten with garbage", "device1");
    file.write_all_at(&vec![0; 1 << 20], 0).expect("zeros");
    assert_start_refused(&mut cluster, "overwritten with zeros", "device1");
    file.write_all_at(&whole, 0).expect("all of it");

    let log = cluster.server_file("log");
    let whole_log = fs::read(&log).expect("the log");
    let log_file = OpenOptions::new().write(true).open(&log).expect("the log");
    log_file.write_all_at(&bytes(3, whole_log.len()), 0).expect("garbage");
    assert_start_refused(&mut cluster, "log overwritten with garbage", "log");
    log_file.set_len(0).expect("truncated");
    assert_start_refused(&mut cluster, "log truncated to nothing", "log");
    log_file.write_all_at(&whole_log, 0).expect("all of it");

    // The failed starts have changed nothing.
    cluster.start(0);
    assert!(read(&cluster.client(30), "/f") == data);
    cluster.stop(0);

    // With part of the log corrupt, the server either refuses to start or recovers from a second
    // copy. It never loses data silently.
    log_file.write_all_at(&bytes(4, 64 << 10), 0).expect("garbage");
    match cluster.try_start() {
        Ok(()) => assert!(read(&cluster.client(30), "/f") == data),
        Err((status, text)) => assert_eq!(status.code(), Some(UNUSABLE), "{text}"),
    }
}

#[test]
fn real_server_rejects_foreign_or_duplicate_devices() {
    let (mut cluster, data) = with_data();
    let (other, _) = with_data();
    let (ours, aside) = (cluster.server_file("device1"), cluster.path("aside"));
    fs::rename(&ours, &aside).expect("put aside");
    fs::copy(other.server_file("device1"), &ours).expect("another cluster's");
    assert_start_refused(&mut cluster, "another cluster's device", "device");
    fs::copy(cluster.server_file("device0"), &ours).expect("a copy");
    assert_start_refused(&mut cluster, "a copy of another device", "device");
    fs::remove_file(&ours).expect("removed");
    assert_start_refused(&mut cluster, "missing", "device1");

    // A device is identified by its contents, not by its path.
    fs::rename(cluster.server_file("device0"), &ours).expect("swapped");
    fs::rename(&aside, cluster.server_file("device0")).expect("swapped");
    cluster.start(0);
    assert!(read(&cluster.client(30), "/f") == data);
    cluster.stop(0);

    fs::copy(other.server_file("log"), cluster.server_file("log")).expect("another cluster's log");
    assert_start_refused(&mut cluster, "another cluster's log", "log");
}

#[test]
fn real_second_server_on_the_same_devices_is_refused() {
    let spec = single(64);
    let mut cluster = TestCluster::started(spec);
    let config = cluster.server_file("bb.conf");
    let text = fs::read_to_string(&config).expect("bb.conf");
    let other_address = &free_addresses(1).expect("a free port")[0];
    fs::write(&config, text.replace(cluster.address(), other_address)).expect("bb.conf");
    let output = cluster.bbd(&["run"]).output().expect("bbd starts");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(UNUSABLE), "{errors}");
    assert!(errors.contains("in use by another process"), "{errors}");
    // The first server is unaffected.
    cluster.bbctl_ok(&["mkdir", "/d"]);
    cluster.stop(0);
}

#[test]
#[should_panic(expected = "unexpected errors in the servers' logs:\n  server 1, run 1: ")]
fn undeclared_error_in_a_server_log_fails_the_test() {
    let cluster = TestCluster::started(single(64));
    fs::remove_file(cluster.server_file("device0")).expect("pulls the device");
    cluster.wait("the failure", 60, |status| status["nodes"][0]["devices"][0]["given_up"] == true);
}

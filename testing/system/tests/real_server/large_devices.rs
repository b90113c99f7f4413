//! Format and start on sparse files of the size of real drives.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::Duration;

use bb_testkit::Store;
use serde_json::Value;

use crate::service_manager::receive_until;
use crate::support::cluster::{server, spec};
use crate::support::{TestCluster, bytes, read, write};

const LOG_BYTES: u64 = 3_840_000_000_000;
const DEVICE_BYTES: u64 = 15_360_000_000_000;

fn sparse(path: &Path, bytes: u64) -> Store {
    File::create(path).and_then(|file| file.set_len(bytes)).expect("a sparse file");
    Store::existing(path)
}

#[test]
fn node_with_ten_15_tb_devices_formats_and_starts_without_reading_them() {
    let mut cluster = TestCluster::unformatted(spec(vec![server(0, 0).with_shards(2)]));
    let device = |number| sparse(&cluster.path(&format!("drive{number}")), DEVICE_BYTES);
    cluster.servers[0].spec.devices = (0..10).map(device).collect();
    cluster.servers[0].spec.log = sparse(&cluster.path("log"), LOG_BYTES);
    cluster.configure().expect("configures");
    cluster.format(0);
    let start = |cluster: &mut TestCluster, devices: usize| {
        cluster.start(0);
        cluster.wait("a reply", 60, |status| {
            let node = &status["nodes"][0];
            let Some(log_read) = node["log_read_bytes"].as_u64() else { return false };
            let all = node["devices"].as_array().expect("devices");
            let read: u64 = all.iter().map(|one| one["read_bytes"].as_u64().expect("open")).sum();
            assert!(log_read < 256 << 20 && read < 64 << 20, "{node}");
            all.len() == devices
        });
    };
    start(&mut cluster, 10);
    let data = bytes(1, 1 << 20);
    write(&cluster.client(60), "/file", &data).expect("writes");
    cluster.kill(0);
    let inspected = cluster.bbd(&["log-inspect"]).output().expect("runs");
    assert!(inspected.status.success(), "{inspected:?}");
    start(&mut cluster, 10);

    let added = cluster.path("added");
    cluster.servers[0].spec.devices.push(sparse(&added, DEVICE_BYTES));
    cluster.configure().expect("configures");
    let output = cluster.client_command("bbadm").args(["device", "add", "1"]).arg(added).output();
    assert!(output.as_ref().is_ok_and(|output| output.status.success()), "{output:?}");
    cluster.stop(0);
    start(&mut cluster, 11);
    assert!(read(&cluster.client(60), "/file") == data);
}

/// Sets the write window in the superblocks of a log with one ring.
fn set_window(log: &Path, window_bytes: u64) {
    let file = File::options().read(true).write(true).open(log).expect("opens");
    for at in (0..4).map(|copy| copy * (2 << 20)) {
        let mut bytes = vec![0; 2 << 20];
        file.read_exact_at(&mut bytes, at).expect("reads");
        let streams = usize::from(u16::from_le_bytes([bytes[92], bytes[93]]));
        bytes.truncate((4096 + 24 * streams).next_multiple_of(4096));
        bytes[132..140].copy_from_slice(&window_bytes.to_le_bytes());
        bytes[12..16].fill(0);
        let crc = bb_erasure::crc32c(&bytes);
        bytes[12..16].copy_from_slice(&crc.to_le_bytes());
        file.write_all_at(&bytes, at).expect("writes");
    }
    file.sync_all().expect("syncs");
}

#[test]
fn long_start_shows_its_progress_and_then_serves() {
    let mut cluster = TestCluster::unformatted(spec(vec![server(2, 64).with_shards(1); 2]));
    let (log, directory) = (cluster.path("log"), tempfile::tempdir().expect("a directory"));
    cluster.servers[1].spec.log = sparse(&log, LOG_BYTES);
    cluster.configure().expect("configures");
    cluster.format(0);
    cluster.start(0);
    cluster.format(1);

    let socket_path = directory.path().join("notify");
    let socket = UnixDatagram::bind(&socket_path).expect("binds");
    socket.set_read_timeout(Some(Duration::from_secs(60))).expect("sets");
    let variable = format!("NOTIFY_SOCKET={}", socket_path.display());
    cluster.servers[1].spec.run_wrapper = vec!["env".to_owned(), variable];
    // The search of this window takes far longer than the test.
    set_window(&log, LOG_BYTES);
    cluster.spawn(1);
    let done = |status: &Value| status["nodes"][1]["starting"]["done"].as_u64();
    let first = cluster.wait_for("progress", 60, |status| done(status).is_some()).expect("shown");
    assert_eq!(first["nodes"][1]["starting"]["phase"], "log");
    cluster.wait("more progress", 60, |status| done(status) > done(&first));
    let text = "starting: replaying the commit log, ";
    assert!(first["problems"].to_string().contains(text), "{first}");
    assert!(cluster.log(1).contains(text));
    let (message, _) = receive_until(&socket, "STATUS=replaying the commit log, ");
    assert!(message.contains("EXTEND_TIMEOUT_USEC="), "{message}");
    cluster.kill(1);

    // The server waits for its lock, and then has to listen on the port of its reports.
    set_window(&log, 0);
    let lock = File::create(cluster.bfs().join(".burstbay/lock.2.1")).expect("creates");
    rustix::fs::fcntl_lock(&lock, rustix::fs::FlockOperation::LockExclusive).expect("locks");
    cluster.servers[1].spec.run_wrapper.clear();
    cluster.spawn(1);
    cluster.wait("the next phase", 60, |status| status["nodes"][1]["starting"]["phase"] == "bfs");
    drop(lock);
    cluster.wait("the start", 60, |status| status["nodes"][1]["state"] == "active");
}

//! Unmap really deallocates freed space, and nothing else.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use bb_testkit::{ClusterSpec, ServerSpec, Store};
use serde_json::Value;

use crate::settings::{admin, admin_json, assert_output};
use crate::support::cluster::{server, spec};
use crate::support::{TestCluster, bytes, is_root, not_run, now, read, write};

const FREED_BYTES: u64 = 16 << 20;

fn allocated(path: &Path) -> u64 {
    fs::metadata(path).expect("exists").blocks() * 512
}

fn one_device(server: ServerSpec) -> TestCluster {
    TestCluster::unformatted(ClusterSpec { geometry: "1+0".to_owned(), ..spec(vec![server]) })
}

fn device(status: &Value) -> &Value {
    &status["nodes"][0]["devices"][0]
}

/// Starts the server and writes `/kept`. Then writes and frees [`FREED_BYTES`], and calls
/// `while_used` in between.
fn start_and_free(cluster: &mut TestCluster, while_used: impl FnOnce()) {
    cluster.format(0);
    cluster.start(0);
    let client = cluster.client(30);
    write(&client, "/kept", &bytes(1, 2 << 20)).expect("written");
    write(&client, "/freed", &bytes(2, 16 << 20)).expect("written");
    while_used();
    // An unlink would keep the data until the grace period after the server's start has ended.
    let file = client.open(b"/freed", libc::O_WRONLY | libc::O_TRUNC, 0).expect("truncated");
    file.close().expect("closes");
    cluster.wait("the blocks are freed", 30, |status| device(status)["used_bytes"] == 2 << 20);
}

fn assert_kept_after_a_crash(cluster: &mut TestCluster) {
    cluster.kill(0);
    cluster.start(0);
    assert_eq!(read(&cluster.client(30), "/kept"), bytes(1, 2 << 20));
}

#[test]
fn command_punches_holes_in_a_data_file_at_the_rate_limit() {
    let mut cluster = one_device(server(1, 64));
    start_and_free(&mut cluster, || {});
    let (data, log) = (cluster.server_file("device0"), cluster.server_file("log"));
    cluster.wait("the idle pass", 30, |status| device(status)["unmap_bytes"] == 0);
    assert!(allocated(&data) >= 64 << 20, "automatic unmap leaves a file alone");

    admin_json(&cluster, "set unmap-rate 16");
    let start = now();
    let report = admin_json(&cluster, "unmap --threshold -1");
    assert!(start.elapsed().as_millis() >= 900, "16 commands, 1/16 s apart");
    assert!(report["bytes"] == FREED_BYTES && report["commands"] == 16, "{report}");
    assert_eq!(report["devices"][0]["skipped"], true, "{report}");
    assert!(allocated(&data) < (65 << 20) - FREED_BYTES && allocated(&log) >= 128 << 20);
    assert_eq!(device(&cluster.status())["unmapped_bytes"], FREED_BYTES);
    assert_output(&admin(&cluster, "get unmap-threshold"), 0, "never");
    assert_output(&admin(&cluster, "unmap"), 0, "unmapped 0 B with 0 commands");

    admin_json(&cluster, "set unmap-rate 4096");
    admin_json(&cluster, "unmap --all");
    assert!(allocated(&data) < 5 << 20);
    assert_kept_after_a_crash(&mut cluster);
}

#[test]
fn idle_data_file_is_unmapped_if_the_configuration_allows_holes() {
    let mut cluster = one_device(server(1, 64));
    let config = cluster.servers[0].config();
    let text = fs::read_to_string(&config).expect("reads");
    fs::write(&config, text.replace("[node]", "[node]\npunch_holes = true")).expect("writes");
    start_and_free(&mut cluster, || {});
    cluster.wait("the idle pass", 30, |status| device(status)["unmapped_bytes"] == FREED_BYTES);
    assert!(allocated(&cluster.server_file("device0")) < (65 << 20) - FREED_BYTES);
}

/// A block device whose unmaps punch holes in its image.
struct LoopDevice(String);

impl LoopDevice {
    fn over(image: &Path) -> Option<Self> {
        File::create(image).and_then(|file| file.set_len(64 << 20)).expect("an image");
        let attach = || Command::new("losetup").args(["--find", "--show"]).arg(image).output().ok();
        let made = is_root().then(attach).flatten().filter(|made| made.status.success())?;
        Some(Self(String::from_utf8_lossy(&made.stdout).trim().to_owned()))
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let _ = Command::new("losetup").args(["--detach", &self.0]).status();
    }
}

#[test]
fn real_idle_block_devices_are_unmapped_including_the_log() {
    let mut cluster = one_device(server(1, 64));
    let (log, data) = (cluster.path("log.img"), cluster.path("data.img"));
    let (Some(log_device), Some(data_device)) = (LoopDevice::over(&log), LoopDevice::over(&data))
    else {
        return not_run("loop devices need root and losetup");
    };
    cluster.servers[0].spec.log = Store::existing(Path::new(&log_device.0));
    cluster.servers[0].spec.devices = vec![Store::existing(Path::new(&data_device.0))];
    cluster.configure().expect("configures");
    start_and_free(&mut cluster, || assert!(allocated(&data) > FREED_BYTES));
    // Small writes go to the log. Overwriting them moves its head, and then its tail.
    let client = cluster.client(30);
    let file = client.open(b"/small", libc::O_WRONLY | libc::O_CREAT, 0o644).expect("opens");
    for _ in 0..1500 {
        file.pwrite(&[7; 16_000], 0).and_then(|_| file.fsync()).expect("written");
    }
    file.close().expect("closes");
    cluster.wait("both devices are unmapped", 60, |status| {
        let node = &status["nodes"][0];
        // The superblocks precede the ring.
        let live = (8 << 20) + node["log_used_bytes"].as_u64().unwrap_or(0);
        node["log_unmapped_bytes"].as_u64() > Some(1 << 20)
            && allocated(&log) < live + (2 << 20)
            && allocated(&data) < 5 << 20
    });
    let report = admin_json(&cluster, "unmap --all");
    assert!(report["devices"][0]["bytes"].as_u64() > Some(16 << 20), "{report}");
    assert_kept_after_a_crash(&mut cluster);
    assert_eq!(read(&cluster.client(30), "/small"), [7; 16_000]);
    cluster.stop(0);
}

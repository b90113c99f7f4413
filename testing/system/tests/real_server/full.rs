//! Running out of space, in the buffer and on the backing file system.

use std::path::PathBuf;

use bb_testkit::{ClusterSpec, Store};
use rustix::mount::{MountFlags, UnmountFlags, mount, mount_remount, unmount};
use serde_json::Value;

use crate::support::cluster::single;
use crate::support::{TestCluster, bytes, is_root, not_run, read, write};

const FILE_BYTES: usize = 4 << 20;

fn dirty(cluster: &TestCluster, path: &str) -> u64 {
    let text = cluster.bbctl_ok(&["--json", "frag-stat", path]);
    let line: Value = serde_json::from_str(text.lines().next().expect("a line")).expect("JSON");
    line["dirty"].as_u64().expect("a number")
}

#[test]
fn real_full_devices_give_enospc_and_break_nothing_else() {
    // A buffer that empties itself never gets full.
    let spec = ClusterSpec { automatic: false, ..single(64) };
    let cluster = TestCluster::started(spec);
    // Writers wait for space until this timeout.
    let client = cluster.client(3);
    let mut good = Vec::new();
    let error = loop {
        let number = good.len() as u64;
        assert!(number < 100, "256 MiB of devices can't hold 400 MiB");
        let path = format!("/f{number}");
        match write(&client, &path, &bytes(number, FILE_BYTES)) {
            Ok(()) => good.push(path),
            Err(error) => break error,
        }
    };
    println!("{} files of 4 MiB fit", good.len());
    assert_eq!(error.errno(), libc::ENOSPC, "{error}");
    assert!(good.len() >= 20, "only {} files fitted", good.len());
    // Acknowledged data is intact, and namespace operations still work.
    for (number, path) in good.iter().enumerate() {
        assert!(read(&client, path) == bytes(number as u64, FILE_BYTES), "{path}");
    }
    client.mkdir(b"/d", 0o755).expect("makes a directory");
    client.rename(b"/f0", b"/d/f0", 0).expect("renames");
    client.rename(b"/d/f0", b"/f0", 0).expect("renames back");
    // Space that a sync and a purge free is reused.
    cluster.bbctl_ok(&["sync", "-r", "/"]);
    cluster.bbctl_ok(&["purge", "-r", "/"]);
    let again = cluster.client(30);
    for number in 0..10_u64 {
        let data = bytes(1_000 + number, FILE_BYTES);
        write(&again, &format!("/again{number}"), &data).expect("space is free again");
    }
    for number in 0..10_u64 {
        assert!(read(&again, &format!("/again{number}")) == bytes(1_000 + number, FILE_BYTES));
    }
    for (number, path) in good.iter().enumerate() {
        assert!(
            read(&again, path) == bytes(number as u64, FILE_BYTES),
            "{path} from the backing file system"
        );
    }
}

#[test]
fn real_small_files_beyond_inline_budget_go_to_devices() {
    const FILES: u64 = 3_000;
    const LEN: usize = 16_000;
    // A purge would free the inline budget, which this test must exhaust.
    let mut spec = ClusterSpec { automatic: false, ..single(256) };
    spec.servers[0].log = Store::File { bytes: 64 << 20 };
    let cluster = TestCluster::started(spec);
    let source = cluster.path("source");
    std::fs::create_dir(&source).expect("a directory");
    for number in 0..FILES {
        std::fs::write(source.join(number.to_string()), bytes(number, LEN)).expect("a file");
    }
    let from = source.display().to_string();
    cluster.bbctl_ok(&["cp", "-r", &from, "bb:/small"]);
    let status = cluster.status();
    let used = status["nodes"][0]["devices"].as_array().expect("devices").iter();
    let used: u64 = used.map(|device| device["blocks"].as_u64().expect("a number")).sum();
    println!("{used} blocks for {FILES} files of {LEN} bytes");
    // The metadata budget is a sixth of the log, and inline data may use half of it. Every other
    // file needs at least one data block and one parity block.
    assert!(used > 2 * (FILES - (6 << 20) / LEN as u64), "{used} blocks");
    let back = cluster.path("back");
    cluster.bbctl_ok(&["cp", "-r", "bb:/small", &back.display().to_string()]);
    for number in 0..FILES {
        let read = std::fs::read(back.join(number.to_string())).expect("is there");
        assert!(read == bytes(number, LEN), "file {number}");
    }
}

/// A mounted tmpfs. It is unmounted on drop.
pub struct Tmpfs(pub PathBuf);

impl Drop for Tmpfs {
    fn drop(&mut self) {
        let _ = unmount(&self.0, UnmountFlags::DETACH);
    }
}

#[test]
fn real_sync_to_full_bfs_leaves_data_dirty() {
    let mut cluster = TestCluster::formatted(single(256));
    let bfs = cluster.path("bfs");
    if let Err(error) = mount("tmpfs", &bfs, "tmpfs", MountFlags::empty(), c"size=8m") {
        // Only an unprivileged user may fail to mount.
        assert!(!is_root(), "root can mount: {error}");
        return not_run(&format!("needs the right to mount a tmpfs: {error}"));
    }
    let mounted = Tmpfs(bfs.clone());
    // The format marker is stored on the backing file system, which the tmpfs now covers.
    cluster.format(0);
    cluster.start(0);
    let data = bytes(7, 24 << 20);
    let client = cluster.client(30);
    write(&client, "/large", &data).expect("writes");
    client.mkdir(b"/d", 0o755).expect("creates a directory");

    let output = cluster.bbctl(&["sync", "/large"]);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("No space left on device"), "{stderr}");
    let left = dirty(&cluster, "/large");
    assert!(left >= 16 << 20, "{left} bytes are dirty, the file system has room for 8 MiB");
    assert!(read(&client, "/large") == data, "nothing is lost");

    // A purge drops clean data and keeps dirty data.
    cluster.bbctl_ok(&["purge", "/large"]);
    assert_eq!(dirty(&cluster, "/large"), left);
    assert!(read(&cluster.client(30), "/large") == data, "nothing is lost by a purge");

    mount_remount(&bfs, MountFlags::empty(), "size=64m").expect("larger now");
    cluster.bbctl_ok(&["sync", "/large"]);
    assert_eq!(dirty(&cluster, "/large"), 0);
    assert!(std::fs::read(bfs.join("large")).expect("is there") == data);
    cluster.stop(0);
    drop(mounted);
}

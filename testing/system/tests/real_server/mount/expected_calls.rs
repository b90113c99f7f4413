//! `O_TMPFILE` and fallocate(2), on the mount and under the preload library.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use bb_testkit::clock;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

use super::one_server;
use crate::support::TestCluster;
use crate::support::cluster::single;
use crate::support::mount::{TestMount, can_mount, output_of};
use crate::support::programs::preloaded;

#[test]
fn real_tmpfile_and_fallocate_work_in_every_kind_of_directory() {
    if !can_mount() {
        return;
    }
    let cluster = one_server();
    let mount = TestMount::new(&cluster, &[]);
    for kind in ["default", "cached", "write-back"] {
        fs::create_dir(mount.join(kind)).expect("mkdir");
        if kind != "default" {
            cluster.bbctl_ok(&["tree", kind, &format!("/{kind}")]);
        }
        for access in ["mount", "preload"] {
            let path = format!("{kind}/{access}");
            println!("{path}");
            fs::create_dir(mount.join(&path)).expect("mkdir");
            // Without a mount at its root, the library cannot pass a call on.
            let mut root = cluster.path("unmounted");
            let mut python = preloaded(&cluster, &root);
            if access == "mount" {
                root = mount.path().to_owned();
                python = std::process::Command::new("env");
            }
            python.arg("/usr/bin/python3").env("BB_SERVERS", cluster.address());
            python.args(["-c", include_str!("expected_calls.py")]).arg(root.join(&path));
            python.arg(format!("/{path}")).arg(cluster.bfs().join(&path));
            output_of(python.arg(cluster.bbctl_command(&[]).get_program()));
        }
    }
    let is_clean = || {
        let mut entries = fs::read_dir(cluster.bfs().join(".burstbay")).expect("lists").flatten();
        Ok(entries.all(|entry| !entry.file_name().to_string_lossy().starts_with("open.")))
    };
    clock::wait("the removal of the hidden links", 90, is_clean).expect("nothing is left");
}

#[test]
fn real_punch_of_more_data_than_the_buffer_holds_changes_nothing() {
    if !can_mount() {
        return;
    }
    let cluster = TestCluster::started(single(64));
    fs::write(cluster.bfs().join("f"), vec![1; 180 << 20]).expect("writes");
    let mount = TestMount::new(&cluster, &[]);
    let file = File::options().read(true).write(true).open(mount.join("f")).expect("opens");
    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    assert_eq!(fallocate(&file, punch, 0, 180 << 20), Err(Errno::NOSPC));
    assert_eq!(fallocate(&file, punch, 1, 4 << 20), Ok(()));
    let mut start = [9; 2];
    file.read_exact_at(&mut start, 0).expect("reads");
    assert_eq!(start, [1, 0]);
}

//! Inode numbers that the backing file system reuses while the kernel still knows the old file.

use std::fs;
use std::os::unix::fs::MetadataExt;

use rustix::process::Uid;
use rustix::thread::set_thread_uid;

use super::one_server;
use crate::support::mount::{TestMount, can_mount};

#[test]
fn real_descriptor_of_a_reused_inode_number_survives_a_change_of_user() {
    if !can_mount() {
        return;
    }
    let cluster = one_server();
    let mount = TestMount::new(&cluster, &[]);
    let mut reused = 0;
    for round in 0..20 {
        let (old, new) = (format!("old{round}"), format!("new{round}"));
        fs::write(cluster.bfs().join(&old), "").expect("creates");
        let number = mount.join(&old).metadata().expect("stat").ino();
        fs::remove_file(cluster.bfs().join(&old)).expect("removes");
        let file = fs::File::create(mount.join(&new)).expect("creates");
        let as_another_user = || {
            set_thread_uid(Uid::from_raw(65_534)).expect("setuid");
            file.set_len(7).and_then(|()| file.metadata())
        };
        let status = std::thread::scope(|scope| scope.spawn(as_another_user).join().expect("runs"));
        let status = status.expect("ftruncate and fstat");
        assert_eq!(status.len(), 7);
        reused += u32::from(status.ino() == number);
    }
    // ext4 and XFS reuse a number at once, but Btrfs never does.
    println!("{reused} inode numbers were reused");
}

#[test]
fn real_reused_inode_number_leaves_the_old_node_alone() {
    if !can_mount() {
        return;
    }
    let cluster = one_server();
    let mount = TestMount::new(&cluster, &[]);
    for round in 0..20 {
        let old = format!("old{round}");
        let new = format!("new{round}");
        fs::create_dir(cluster.bfs().join(&old)).expect("creates");
        let removed = fs::File::open(mount.join(&old)).expect("opens");
        fs::remove_dir(cluster.bfs().join(&old)).expect("removes");
        fs::create_dir(cluster.bfs().join(&new)).expect("creates");
        let number = cluster.bfs().join(&new).metadata().expect("stat").ino();
        assert_eq!(mount.join(&new).metadata().expect("stat").ino(), number);
        removed.metadata().expect("the old directory still answers");
    }
}

//! The cost of listing and walking large trees.

use std::fs;

use bb_testkit::clock;

use super::{counter, one_server};
use crate::support::mount::{TestMount, can_mount, output_of};

const FILES: u64 = 3_000;

#[test]
fn real_mount_lists_in_batches_and_evicts_inodes() {
    if !can_mount() {
        return;
    }
    let cluster = one_server();
    let directory = cluster.bfs().join("a/b");
    fs::create_dir_all(&directory).expect("mkdir");
    (0..FILES)
        .for_each(|number| fs::write(directory.join(number.to_string()), "x").expect("writes"));
    let mount = TestMount::new(&cluster, &["-o", "inodes=500"]);
    for script in ["ls -l a/b | grep -c ' 1 ... '", "find . -type f -size 1c | wc -l"] {
        let (before, start) = (counter(&mount, "namespace_requests"), clock::now());
        assert_eq!(output_of(&mut mount.shell(script)).trim(), FILES.to_string());
        let requests = counter(&mount, "namespace_requests") - before;
        println!("{script}: {requests} requests");
        // Entries expire after a second, and the kernel's attributes after 20 ms, so a slow run
        // needs more requests. Without batches, each file takes at least one.
        let limit = (200 + 100 * start.elapsed().as_secs()).min(FILES);
        assert!(requests < limit, "{script}: {requests} requests, limit {limit}");
    }
    clock::wait("the eviction", 30, || Ok(counter(&mount, "inodes") <= 500)).expect("few inodes");
    // A listing continues correctly while its entries are removed.
    for entry in fs::read_dir(mount.join("a/b")).expect("lists").step_by(10) {
        fs::remove_file(entry.expect("an entry").path()).expect("unlinks");
    }
    assert_eq!(fs::read_dir(&directory).expect("lists").count() as u64, FILES - FILES / 10);
}

/// The kernel detaches the mounts on a directory whose name `bbfs` invalidates.
#[test]
fn real_eviction_keeps_a_mount_on_a_directory() {
    if !can_mount() {
        return;
    }
    let cluster = one_server();
    for directory in ["image/data", "many"] {
        fs::create_dir_all(cluster.bfs().join(directory)).expect("mkdir");
    }
    for number in 0..300 {
        fs::write(cluster.bfs().join(format!("many/{number}")), "").expect("writes");
    }
    let mount = TestMount::new(&cluster, &["-o", "inodes=100"]);
    output_of(&mut mount.shell("mount -t tmpfs tmpfs image/data; stat many/*"));
    clock::wait("the eviction", 30, || Ok(counter(&mount, "inodes") <= 100)).expect("few inodes");
    output_of(&mut mount.shell("umount image/data"));
}

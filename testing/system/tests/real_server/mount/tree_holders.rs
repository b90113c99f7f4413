//! Local opens in trees, and the paths that pass a tree's ancestors.

use std::fs;
use std::os::fd::AsRawFd;

use bb_testkit::clock;

use super::{counter, errno, one_server};
use crate::support::TestCluster;
use crate::support::mount::{TestMount, can_mount, output_of};
use crate::support::programs::preloaded;

/// Opens the file `$1`, and uses it after its removal: in children, and after an exec.
const USE_AFTER_UNLINK: &str = r#"set -e; exec 3<"$1" 4<"$1"; rm "$1"; test ! -e "$1"
    cat <&3; exec cat <&4"#;

fn wait_until_cached(mount: &TestMount, file: &str) {
    let is_cached = || {
        let before = counter(mount, "namespace_requests");
        fs::read(mount.join(file)).expect("reads");
        Ok(counter(mount, "namespace_requests") == before)
    };
    clock::wait("a read without a request", 150, is_cached).expect("caches");
}

fn mount_with_tree(cluster: &TestCluster) -> TestMount {
    // In its first minute, a server may not cache a file that it has not created.
    let mount = TestMount::new(cluster, &[]);
    fs::create_dir_all(mount.join("top/tree")).expect("mkdir");
    for name in ["top/outside", "top/tree/a", "top/tree/b", "top/tree/c"] {
        fs::write(mount.join(name), "data").expect("writes");
    }
    cluster.bbctl_ok(&["tree", "cached", "/top/tree"]);
    mount
}

#[test]
fn real_local_opens_outlive_their_name_and_paths_outside_a_tree_stay_exact() {
    if !can_mount() {
        return;
    }
    let cluster = one_server();
    let mount = mount_with_tree(&cluster);
    ["top/tree/a", "top/tree/b"].iter().for_each(|name| wait_until_cached(&mount, name));
    let script = format!("set -- top/tree/a; {USE_AFTER_UNLINK}");
    assert_eq!(output_of(&mut mount.shell(&script)), "datadata");
    let root = cluster.path("absent");
    let mut shell = preloaded(&cluster, &root);
    shell.args(["sh", "-c", USE_AFTER_UNLINK, "sh"]).arg(root.join("top/tree/b"));
    assert_eq!(output_of(&mut shell), "datadata");

    wait_until_cached(&mount, "top/tree/c");
    fs::rename(cluster.bfs().join("top"), cluster.bfs().join("moved")).expect("renames");
    assert_eq!(errno(fs::write(mount.join("top/outside"), "lost")), libc::ENOENT);
    assert_eq!(fs::read(mount.join("moved/outside")).expect("reads"), b"data");
}

#[test]
fn real_write_back_tree_lends_its_files_to_another_mount_until_they_change() {
    if !can_mount() {
        return;
    }
    let cluster = one_server();
    let writer = TestMount::new(&cluster, &[]);
    fs::create_dir(writer.join("tree")).expect("mkdir");
    cluster.bbctl_ok(&["tree", "write-back", "/tree"]);
    fs::create_dir(writer.join("tree/d")).expect("mkdir");
    let old = vec![7; 100_000];
    fs::write(writer.join("tree/d/a"), &old).expect("writes");
    let reader = TestMount::new(&cluster, &[]);
    wait_until_cached(&reader, "tree/d/a");
    fs::write(writer.join("tree/d/a"), "new").expect("writes");
    assert_eq!(fs::read(reader.join("tree/d/a")).expect("reads"), b"new");

    fs::write(writer.join("tree/d/b"), &old).expect("writes");
    wait_until_cached(&reader, "tree/d/b");
    let open = fs::File::open(reader.join("tree/d/b")).expect("opens");
    fs::remove_file(writer.join("tree/d/b")).expect("unlinks");
    assert_eq!(errno(fs::metadata(reader.join("tree/d/b"))), libc::ENOENT);
    assert_eq!(fs::read_dir(reader.join("tree/d")).expect("lists").count(), 1);
    assert!(std::io::read_to_string(open).expect("reads").into_bytes() == old);
}

#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_any_close_releases_the_lock_of_a_local_open() {
    if !can_mount() {
        return;
    }
    let cluster = one_server();
    let [mount, other] = [mount_with_tree(&cluster), TestMount::new(&cluster, &[])];
    let lockf = |file: &fs::File, command| {
        // SAFETY: zero is valid for every field, and stands for a read lock on the whole file.
        let mut lock: libc::flock = unsafe { std::mem::zeroed() };
        if command == libc::F_GETLK {
            lock.l_type = libc::F_WRLCK.try_into().unwrap();
        }
        // SAFETY: the descriptor is open, and `lock` is valid for writing.
        assert_eq!(unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) }, 0);
        i32::from(lock.l_type)
    };
    let observer = fs::File::open(other.join("top/tree/a")).unwrap();
    assert_eq!(lockf(&observer, libc::F_GETLK), libc::F_UNLCK);
    wait_until_cached(&mount, "top/tree/a");
    let holder = fs::File::open(mount.join("top/tree/a")).unwrap();
    lockf(&holder, libc::F_SETLKW);
    assert_eq!(lockf(&observer, libc::F_GETLK), libc::F_RDLCK);
    fs::read(mount.join("top/tree/a")).unwrap();
    assert_eq!(lockf(&observer, libc::F_GETLK), libc::F_UNLCK);
}

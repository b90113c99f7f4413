//! The leases on directories: their savings, and what another host and the owner's own calls see.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use super::{counter, errno, one_server};
use crate::membership::bbadm;
use crate::support::mount::{TestMount, can_mount};
use crate::support::pause;

const DEEP: &str = "a/b/c/d/e/checkpoint";

/// The requests of one stat of a file.
fn requests(mount: &TestMount, file: &Path) -> u64 {
    let before = counter(mount, "namespace_requests");
    fs::metadata(file).expect("exists");
    counter(mount, "namespace_requests") - before
}

/// Examines a file until all directories above it are leased.
pub fn lease(mount: &TestMount, file: &str) {
    let file = mount.join(file);
    let is_leased = || Ok((0..50).any(|_| requests(mount, &file) == 1));
    bb_testkit::clock::wait("the leases", 60, is_leased).expect("a stat takes one request");
}

#[test]
fn real_leased_directories_save_requests_and_hide_no_change() {
    if !can_mount() {
        return;
    }
    let cluster = one_server();
    let (own, other) = (TestMount::new(&cluster, &[]), TestMount::new(&cluster, &[]));
    let file = format!("{DEEP}/f");
    let create = || {
        fs::create_dir_all(own.join(DEEP)).expect("mkdir");
        fs::write(own.join(&file), "").expect("writes");
    };
    create();
    for round in 0..3 {
        for mount in [&own, &other] {
            let status = || fs::metadata(mount.join(DEEP)).expect("exists");
            lease(mount, &file);
            let links = status().nlink();
            fs::create_dir(own.join(&format!("{DEEP}/{links}"))).expect("mkdir");
            assert_eq!(status().nlink(), links + 1);
            lease(mount, &file);
            let mode = status().mode() ^ 0o020;
            fs::set_permissions(own.join(DEEP), PermissionsExt::from_mode(mode)).expect("chmod");
            assert_eq!(status().mode(), mode);
            lease(mount, &file);
            let old = own.join(&format!("old-{round}-{}", mount.pid()));
            fs::rename(own.join(DEEP), old).expect("renames");
            assert_eq!(errno(fs::write(mount.join(&file), "late")), libc::ENOENT);
            create();
        }
    }

    // Python finds a module that it has just written by the directory's mtime.
    let mtime = |path: &Path| fs::metadata(path).expect("exists").modified().expect("a time");
    for name in ["1", "2", "3"].map(|name| own.join(&format!("{DEEP}/{name}.py"))) {
        pause(10);
        lease(&own, &file);
        fs::write(&name, "").expect("writes");
        assert_eq!(mtime(&own.join(DEEP)), mtime(&cluster.bfs().join(DEEP)));
    }

    // A directory that was replaced directly causes no error.
    lease(&own, &file);
    fs::remove_dir_all(cluster.bfs().join(DEEP)).expect("removes");
    fs::create_dir(cluster.bfs().join(DEEP)).expect("mkdir");
    fs::write(own.join(&file), "").expect("writes");
    assert!(cluster.bfs().join(&file).exists());
}

#[test]
fn real_setting_switches_directory_leases_for_running_mounts() {
    if !can_mount() {
        return;
    }
    let cluster = one_server();
    let mount = TestMount::new(&cluster, &[]);
    let file = format!("{DEEP}/f");
    fs::create_dir_all(mount.join(DEEP)).expect("mkdir");
    fs::write(mount.join(&file), "").expect("writes");
    assert_eq!(bbadm(&cluster, "get directory-leases").1.trim(), "on");
    lease(&mount, &file);
    bbadm(&cluster, "set directory-leases off");
    assert!(bbadm(&cluster, "get directory-leases --json").1.contains("false"));
    pause(200);
    assert!((0..100).all(|_| requests(&mount, &mount.join(&file)) >= 7));
    bbadm(&cluster, "set directory-leases on");
    lease(&mount, &file);
}

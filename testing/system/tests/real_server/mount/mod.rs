//! The POSIX mount, `bbfs`. See docs/users/mount.md.

mod cached_trees;
mod coherence;
mod data_path;
pub mod directory_leases;
mod expected_calls;
mod failures;
mod jobs;
mod kernel_modes;
mod listings;
mod locks;
mod programs;
mod request_counts;
mod reused_inodes;
mod scripts;
mod service;
mod starting;
mod suites;
mod tree_holders;
mod two_mounts;
mod two_paths;
mod users;

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use serde_json::Value;

use crate::support::TestCluster;
use crate::support::cluster::single;
use crate::support::mount::TestMount;

/// A cluster of one server, whose root directory every user may write.
fn one_server() -> TestCluster {
    let cluster = TestCluster::started(single(512));
    fs::set_permissions(cluster.bfs(), fs::Permissions::from_mode(0o1777)).expect("chmod");
    cluster
}

/// One of the mount's counters.
pub fn counter(mount: &TestMount, name: &str) -> u64 {
    let mut json = [0; 256];
    let len =
        rustix::fs::getxattr(mount.path(), "burstbay.statistics", &mut json).expect("counters");
    serde_json::from_slice::<Value>(&json[..len]).expect("JSON")[name].as_u64().expect(name)
}

/// The errno of a call that must fail.
#[track_caller]
fn errno<T: std::fmt::Debug>(result: io::Result<T>) -> i32 {
    result.expect_err("the call fails").raw_os_error().expect("an errno")
}

/// Asserts that no regular file below `directory` has data on the backing file system. Files may
/// come and go meanwhile.
fn assert_no_data_blocks(directory: &Path) {
    // pjdfstest checks the access times of these directories.
    let flags =
        rustix::fs::OFlags::DIRECTORY | rustix::fs::OFlags::NOATIME | rustix::fs::OFlags::CLOEXEC;
    let opened = rustix::fs::open(directory, flags, rustix::fs::Mode::empty());
    for entry in opened.and_then(rustix::fs::Dir::new).into_iter().flatten().map_while(Result::ok) {
        let name = entry.file_name().to_bytes();
        let path = directory.join(OsStr::from_bytes(name));
        let Ok(status) = fs::symlink_metadata(&path) else { continue };
        if status.is_dir() && !matches!(name, b"." | b".." | b".burstbay") {
            assert_no_data_blocks(&path);
        }
        // An extended attribute can take a block too, so look for data and not only for blocks.
        if status.is_file() && status.blocks() > 0 {
            let flags = rustix::fs::OFlags::NONBLOCK | rustix::fs::OFlags::NOFOLLOW;
            let data = rustix::fs::open(&path, flags, rustix::fs::Mode::empty())
                .and_then(|file| rustix::fs::seek(file, rustix::fs::SeekFrom::Data(0)));
            assert!(data.is_err(), "{} has data at {data:?}", path.display());
        }
    }
}

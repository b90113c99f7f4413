//! Tests of what users see of a real BFS: symbolic links, hidden names and limits. They run as
//! root, as in CI, and call the blocking implementation directly.

mod hidden_names;
mod limits;
mod links;
mod old_kernel;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use bb_proto::meta::{BfsHandle, Credentials};
use rustix::thread::{UnshareFlags, unshare_unsafe};

use super::{Inner, Limits, PosixBfs, format};
use crate::BfsError;

const O_NEW: i32 = libc::O_CREAT | libc::O_EXCL | libc::O_WRONLY;

/// A formatted BFS in the directory `bfs` of a temporary directory.
struct Fixture {
    bfs: PosixBfs,
    top: PathBuf,
}

impl Fixture {
    fn at(top: &Path) -> Self {
        chmod(top, 0o777);
        format(top, [5; 16]).unwrap();
        Self::open(top)
    }

    /// The BFS as another node sees it.
    fn open(top: &Path) -> Self {
        Self { bfs: PosixBfs::open(top, Limits::default()).unwrap(), top: top.to_owned() }
    }

    fn inner(&self) -> &Inner {
        &self.bfs.inner
    }

    fn path(&self, name: &str) -> PathBuf {
        self.top.join(name)
    }

    fn create(&self, uid: u32, path: &str) -> BfsHandle {
        self.inner().open(&user(uid), path.as_bytes(), O_NEW, 0o644).unwrap().bfs_handle
    }

    fn lookup(&self, uid: u32, path: &str) -> Result<BfsHandle, BfsError> {
        Ok(self.inner().lookup(&user(uid), path.as_bytes(), false)?.bfs_handle)
    }

    /// The names in a directory, as a user of the BFS itself sees them.
    fn direct_names(&self, directory: &str) -> Vec<String> {
        let entries = fs::read_dir(self.path(directory)).unwrap();
        let mut names: Vec<_> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }
}

fn in_directory(test: impl FnOnce(&Fixture)) {
    let scratch = tempfile::tempdir().unwrap();
    let top = scratch.path().canonicalize().unwrap().join("bfs");
    fs::create_dir(&top).unwrap();
    test(&Fixture::at(&top));
}

/// Runs `test` on a new file system on a loop device. The mount belongs to a private namespace,
/// so it ends with the test.
fn on_image(mkfs: &[&str], mib: u64, options: &str, test: impl FnOnce(&Fixture) + Send) {
    let scratch = tempfile::tempdir().unwrap();
    let (image, top) = (scratch.path().join("image"), scratch.path().join("bfs"));
    fs::File::create(&image).unwrap().set_len(mib << 20).unwrap();
    fs::create_dir(&top).unwrap();
    run(Command::new(mkfs[0]).args(&mkfs[1..]).arg(&image));
    in_thread(|| {
        // SAFETY: only unsharing the descriptor table is unsafe, and `NEWNS` does not do that.
        unsafe { unshare_unsafe(UnshareFlags::NEWNS) }.unwrap();
        run(Command::new("mount").args(["--make-rprivate", "/"]));
        run(Command::new("mount").args(["-o", options]).args([&image, &top]));
        test(&Fixture::at(&top));
    });
}

fn in_thread(test: impl FnOnce() + Send) {
    std::thread::scope(|scope| drop(scope.spawn(test)));
}

#[track_caller]
fn run(command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, PermissionsExt::from_mode(mode)).unwrap();
}

fn user(uid: u32) -> Credentials {
    Credentials { uid, gid: uid, groups: vec![], umask: 0o022 }
}

#[track_caller]
fn errno<T: std::fmt::Debug>(result: Result<T, BfsError>) -> i32 {
    match result {
        Err(BfsError::Errno(errno)) => errno,
        other => panic!("an errno was expected, not {other:?}"),
    }
}

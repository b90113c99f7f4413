//! Several mounts of one file system, in a mount namespace that ends with the test's thread.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_change, unmount};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use serde_json::Value;
use tempfile::TempDir;

/// A file system that several nodes can mount. Dropping it stops its servers.
pub trait FileSystem {
    /// The values that `bbd check --json` must report about the file system.
    fn findings(&self) -> Value;

    /// Mounts the file system as node `node`.
    fn mount(&mut self, node: usize, point: &Path);

    /// Ends the processes that served a node's mount, which has been unmounted.
    fn release(&mut self, _node: usize) {}
}

/// The mounts. Dropping them unmounts them, drops the file system and removes the directory.
pub struct Mounts {
    count: usize,
    file_system: Box<dyn FileSystem>,
    directory: TempDir,
}

impl Mounts {
    /// Moves this thread into a new mount namespace, creates a file system in an empty directory,
    /// and mounts it for a login node and for `servers` servers.
    pub fn new<F: FileSystem + 'static>(servers: usize, create: impl FnOnce(&Path) -> F) -> Self {
        unshare(UnshareFlags::NEWNS);
        let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
        mount_change("/", private).expect("makes the mounts private");
        let parent = env!("CARGO_TARGET_TMPDIR");
        fs::create_dir_all(parent).expect(parent);
        let directory = TempDir::with_prefix_in("mounts-", parent).expect(parent);
        let file_system = Box::new(create(directory.path()));
        let mut mounts = Self { count: servers + 1, file_system, directory };
        for node in 0..mounts.count {
            fs::create_dir(mounts.point(node)).expect("creates a mount point");
            mounts.mount(node);
        }
        mounts
    }

    /// The mounted file system.
    pub fn file_system(&self) -> &dyn FileSystem {
        &*self.file_system
    }

    /// The number of mounts.
    pub fn count(&self) -> usize {
        self.count
    }

    /// A local directory for the test's other files.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// The mount point of a node. Node 0 is the login node.
    pub fn point(&self, node: usize) -> PathBuf {
        self.directory().join(format!("mount{node}"))
    }

    /// Unmounts all mounts with `flags`, then mounts them again.
    pub fn remount(&mut self, flags: UnmountFlags) {
        for node in 0..self.count {
            unmount(self.point(node), flags).expect("unmounts");
            self.file_system.release(node);
        }
        (0..self.count).for_each(|node| self.mount(node));
    }

    fn mount(&mut self, node: usize) {
        let point = self.point(node);
        self.file_system.mount(node, &point);
    }
}

impl Drop for Mounts {
    fn drop(&mut self) {
        for node in 0..self.count {
            let _ = unmount(self.point(node), UnmountFlags::DETACH);
        }
    }
}

/// A mount that is detached on drop.
pub struct Mounted(pub PathBuf);

impl Mounted {
    /// Creates `point` and runs `mount ARGUMENTS POINT`.
    pub fn new(arguments: &[&str], point: PathBuf) -> Self {
        fs::create_dir_all(&point).expect("creates a mount point");
        execute(Command::new("mount").args(arguments).arg(&point));
        Self(point)
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = unmount(&self.0, UnmountFlags::DETACH);
    }
}

/// Moves this thread, and the threads and processes that it starts, into new namespaces.
pub fn unshare(namespaces: UnshareFlags) {
    assert!(!namespaces.contains(UnshareFlags::FILES));
    // SAFETY: the thread keeps sharing the process's descriptor table.
    unsafe { unshare_unsafe(namespaces) }.expect("creates a namespace");
}

/// Runs a command that must succeed.
#[track_caller]
pub fn execute(command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

//! A local file system in an image file. `mount` frees a loop device with its last mount.

use std::fs::File;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::scenario::mounts::{FileSystem, Mounted, execute};

pub const MKFS_EXT4: &str = "/sbin/mkfs.ext4";
pub const MKFS_XFS: &str = "/sbin/mkfs.xfs";
/// XFS needs at least 300 MiB.
const IMAGE_BYTES: u64 = 512 << 20;

/// All nodes share one superblock, because `mount` reuses the loop device of an image.
pub struct Image {
    kind: &'static str,
    path: String,
    /// Occupies the first free loop device until the first mount. A remount then gets that device,
    /// so the file system's device number changes, as it can when a node boots.
    placeholder: Option<Mounted>,
}

impl Image {
    pub fn ext4(directory: &Path) -> Self {
        Self::new("ext4", MKFS_EXT4, directory)
    }

    pub fn xfs(directory: &Path) -> Self {
        Self::new("xfs", MKFS_XFS, directory)
    }

    fn new(kind: &'static str, mkfs: &str, directory: &Path) -> Self {
        let placeholder = Some(mounted_ext4(&directory.join("placeholder")));
        Self { kind, path: format(mkfs, &directory.join("image")), placeholder }
    }
}

impl FileSystem for Image {
    fn findings(&self) -> Value {
        json!({ "type": self.kind, "identity": "kernel-handle", "locks_are_shared": true })
    }

    fn mount(&mut self, _node: usize, point: &Path) {
        execute(Command::new("mount").args(["-o", "loop", &self.path]).arg(point));
        self.placeholder = None;
    }
}

/// Mounts a new ext4 file system at `point`.
pub fn mounted_ext4(point: &Path) -> Mounted {
    let image = format(MKFS_EXT4, &point.with_extension("image"));
    Mounted::new(&["-o", "loop", &image], point.to_owned())
}

fn format(mkfs: &str, path: &Path) -> String {
    File::create(path).and_then(|file| file.set_len(IMAGE_BYTES)).expect("creates an image");
    execute(Command::new(mkfs).arg("-q").arg(path));
    path.display().to_string()
}

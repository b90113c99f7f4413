//! Checks that a directory is a sound place for a new cluster's marker.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bb_bfs::PRIVATE_DIRECTORY;

use super::FormatError;
use crate::config::Config;

/// The number of entries of the root that are searched for another cluster's marker. Each costs a
/// request to a parallel file system's metadata server.
const CHILDREN_MAX: usize = 10_000;

/// Refuses a directory that is an idle mount point, or that overlaps another cluster's tree. A
/// user's own cluster may lie within the site's, which sees its syncs as direct changes.
pub(super) fn check(config: &Config) -> Result<(), FormatError> {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let Ok(root) = fs::canonicalize(&config.bfs.path) else { return Ok(()) };
    if is_idle_mount_point(&root, &read("/etc/fstab"), &read("/proc/self/mounts")) {
        return Err(FormatError::NotMounted { path: root });
    }
    match overlapping_root(&root).filter(|_| !config.auth.single_user) {
        Some(other) => Err(FormatError::Overlap { path: root, other }),
        None => Ok(()),
    }
}

/// True if `fstab` has a file system for `path`, and `mounts` has none.
fn is_idle_mount_point(path: &Path, fstab: &str, mounts: &str) -> bool {
    let lists = |table: &str| {
        let entries = table.lines().filter(|line| !line.trim_start().starts_with('#'));
        let mut targets = entries.filter_map(|line| line.split_whitespace().nth(1));
        targets
            .any(|target| Path::new(&bb_runtime::mount_table::unescape(target.as_bytes())) == path)
    };
    !mounts.is_empty() && lists(fstab) && !lists(mounts)
}

/// Finds a marked directory above `root` or directly below it, on the same file system.
fn overlapping_root(root: &Path) -> Option<PathBuf> {
    let device = fs::metadata(root).ok()?.dev();
    let children = fs::read_dir(root).into_iter().flatten().flatten().take(CHILDREN_MAX);
    let children = children.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    let ancestors = root.ancestors().skip(1).map(Path::to_owned);
    ancestors.chain(children.map(|entry| entry.path())).find(|directory| {
        let private = directory.join(PRIVATE_DIRECTORY);
        // Only a server creates these files as root, so a user cannot block the format.
        [private.join("marker"), private].iter().all(|path| {
            fs::symlink_metadata(path).is_ok_and(|found| found.uid() == 0 && found.dev() == device)
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_point_of_fstab_is_idle_until_it_is_mounted() {
        let fstab = "# /dev/old /old ext4 defaults\nmgs@tcp:/fs  /my\\040scratch/  lustre  _netdev";
        let root = "/dev/sda / ext4 rw 0 0\n";
        let mounted = format!("{root}mgs@tcp:/fs /my\\040scratch lustre rw 0 0\n");
        assert!(is_idle_mount_point(Path::new("/my scratch"), fstab, root));
        assert!(!is_idle_mount_point(Path::new("/my scratch"), fstab, &mounted));
        assert!(!is_idle_mount_point(Path::new("/old"), fstab, root));
    }
}

//! The mount points of jobs whose settings name none. They are in a directory of the user in /tmp.

use std::fs::DirBuilder;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use bb_client::config::Config;

use super::job;
use super::message::{cluster_key, digest};

/// A name may belong to another user, such as the root of a rootless container.
const NAMES: u32 = 8;

/// The names that the user's directory can have.
fn directories() -> impl Iterator<Item = PathBuf> {
    let parent = Path::new("/tmp").canonicalize().unwrap_or_else(|_| "/tmp".into());
    let user = rustix::process::geteuid().as_raw();
    (0..NAMES).map(move |number| parent.join(format!("burstbay-{user}-{number}")))
}

/// The mount point for this job and cluster. This creates only its parent.
pub(super) fn point(config: &Config) -> Option<PathBuf> {
    let user = rustix::process::geteuid().as_raw();
    let directory = directories().find(|directory| {
        let _ = DirBuilder::new().mode(0o755).create(directory);
        directory.symlink_metadata().is_ok_and(|found| found.is_dir() && found.uid() == user)
    })?;
    Some(directory.join(digest((cluster_key(config, &directory), job::key()))))
}

/// True if `path` is such a mount point.
pub fn is_temporary(path: &Path) -> bool {
    directories().any(|directory| path.parent() == Some(&directory))
}

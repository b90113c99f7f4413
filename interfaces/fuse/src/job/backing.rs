//! Shows the backing file system through a private mount, so that the job has one view of each file.

use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use bb_client::config::{Config, instance};
use bb_hosted::job_mount::existing::cluster_of;
use bb_hosted::job_mount::message::instance_of;
use bb_runtime::mount_table;
use rustix::fs::{Mode, OFlags};
use rustix::mount::{mount_bind, mount_bind_recursive};

use crate::one_path::is_backing_root;

/// The directories below a backing file system that must stay as they are when the buffer covers it.
pub struct Nested(Vec<(PathBuf, OwnedFd)>);

impl Nested {
    /// Opens the mounts below `backing`, and the directory of the user's instances, whose locks other
    /// hosts must see.
    pub fn below(backing: &Path) -> io::Result<Self> {
        let backing = backing.canonicalize()?;
        let is_below = |path: &Path| path != backing && path.starts_with(&backing);
        let mut found = Vec::new();
        for mount in mount_table::read()?.into_iter().filter(|mount| is_below(&mount.path)) {
            // A later mount may have hidden this one, and the user may be unable to reach it.
            let top = open(&mount.path).filter(|top| mount_id(top) == Some(mount.id));
            found.extend(top.map(|top| (mount.path, top)));
        }
        let home = instance::home().ok().and_then(|home| fs::canonicalize(home).ok());
        if let Some(home) = home.filter(|home| is_below(home)) {
            found.extend(open(&home).map(|directory| (home, directory)));
        }
        // The copy of a mount includes the mounts below it.
        found.sort_by(|(first, _), (second, _)| first.cmp(second));
        found.dedup_by(|(inner, _), (outer, _)| inner.starts_with(outer));
        Ok(Self(found))
    }

    /// Mounts them on the buffer. This needs a mount that answers requests.
    pub fn restore(self) -> io::Result<()> {
        for (path, original) in self.0 {
            mount_bind_recursive(format!("/proc/self/fd/{}", original.as_raw_fd()), &path)
                .map_err(|error| {
                    io::Error::other(format!("cannot keep {} visible: {error}", path.display()))
                })?;
        }
        Ok(())
    }
}

fn open(path: &Path) -> Option<OwnedFd> {
    rustix::fs::open(path, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()).ok()
}

fn mount_id(file: &OwnedFd) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd())).ok()?;
    text.lines().find_map(|line| line.strip_prefix("mnt_id:"))?.trim().parse().ok()
}

/// Covers the backing file system with the mount on `point`, if this host still shows it. This waits
/// until the mount answers requests.
pub fn cover(point: &Path, config: &Config) -> io::Result<()> {
    // The directory behind a scratch instance belongs to its servers.
    if instance_of(config).is_some() && config.valid_settings().mount_point.is_empty() {
        return Ok(());
    }
    let cluster = cluster_of(point).ok_or_else(|| io::Error::other("the mount does not answer"))?;
    let backing = Path::new(&cluster.bfs_mount_point);
    if backing.parent().is_none() || !is_backing_root(backing) {
        return Ok(());
    }
    let nested = Nested::below(backing)?;
    mount_bind(point, backing)?;
    nested.restore()
}

//! A backing file system with a cluster and a mount in front of it.

use std::path::{Path, PathBuf};
use std::time::Instant;

use bb_testkit::{Mount, ServerSpec};

use super::backing::Backing;
use crate::suite::cluster::{Cluster, Dimensions, Surroundings};
use crate::suite::metadata::site::{self, BELOW_WORK};
use crate::suite::workdir::Workdir;
use crate::suite::{clock, output};

/// The name of the mount point. The preload library serves another path, on which nothing is
/// mounted, so that a call that it does not intercept fails.
const MOUNT_NAME: &str = "job";

/// The running systems. The fields are dropped in order, so each stops before the one it uses.
pub struct Stack {
    mount: Option<Mount>,
    pub cluster: Cluster,
    pub backing: Backing,
    /// The mount point of `bbfs`.
    pub mount_point: PathBuf,
    /// The time at which all servers ran.
    pub started: Instant,
}

/// The job's directory, relative to the root of the buffer.
pub fn job_directory() -> PathBuf {
    Path::new("work").join(BELOW_WORK)
}

impl Stack {
    /// Starts servers with the default settings on `backing`, and mounts them.
    pub fn start(
        backing: Backing,
        workdir: &Workdir,
        programs: &Path,
        shape: Dimensions,
    ) -> Result<Self, String> {
        let name = format!("on-{}", backing.name);
        let servers = shape.servers;
        output::progress(&format!("bench: {name}: formatting and starting {servers} servers"));
        let around = Surroundings { is_plain: false, bfs: Some(backing.server_root.clone()) };
        let by_default = |server| ServerSpec { buffer_bytes: None, ..server };
        let cluster = Cluster::start_at(around, &by_default, workdir, programs, &name, shape)?;
        let started = clock::now();
        let mount = cluster.further_mount(MOUNT_NAME, &[])?;
        let mount_point = mount.path().to_owned();
        site::create_directory(&mount_point.join(job_directory()))?;
        Ok(Self { mount: Some(mount), cluster, backing, mount_point, started })
    }

    /// Replaces the mount by a new one, so that the client's and the kernel's caches are empty.
    pub fn remount(&mut self) -> Result<(), String> {
        self.mount.take().map(Mount::unmount).transpose()?;
        self.mount = Some(self.cluster.further_mount(MOUNT_NAME, &[])?);
        Ok(())
    }
}

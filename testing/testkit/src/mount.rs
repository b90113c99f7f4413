//! A FUSE mount of a local cluster.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::{LocalCluster, Process, Result, at, clock};

/// A `bbfs` process and its mount. Dropping it unmounts, also if the process has died.
#[derive(Debug)]
pub struct Mount {
    process: Process,
    path: PathBuf,
    log: PathBuf,
}

impl Mount {
    /// Mounts `cluster` on the directory `path`, which is created if necessary. `arguments` go to
    /// `bbfs`, whose log is written to the cluster's directory.
    pub fn start(cluster: &LocalCluster, path: &Path, arguments: &[&str]) -> Result<Self> {
        Self::start_with(cluster.client_command("bbfs").args(arguments), cluster, path)
    }

    /// Like [`Self::start`], with the caller's command for `bbfs`.
    pub fn start_with(command: &mut Command, cluster: &LocalCluster, path: &Path) -> Result<Self> {
        std::fs::create_dir_all(path).map_err(at(path))?;
        let device = || Ok::<_, String>(path.metadata().map_err(at(path))?.dev());
        let before = device()?;
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let log = cluster.directory().join(format!("bbfs-{name}.log"));
        command.arg("-f").arg(path).stdout(Stdio::null());
        command.stderr(File::create(&log).map_err(at(&log))?);
        let process = Process::spawn(command, "bbfs")?;
        let mut mount = Self { process, path: path.to_owned(), log };
        clock::wait("the mount", 90, || match mount.process.exit_status()? {
            Some(status) => Err(format!("bbfs exited ({status}): {}", mount.log())),
            None => Ok(device()? != before),
        })?;
        Ok(mount)
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The id of the `bbfs` process.
    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// The messages of `bbfs`.
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Unmounts, and fails unless `bbfs` then exits with status 0.
    pub fn unmount(mut self) -> Result<()> {
        self.detach_mount();
        match self.process.wait(60)? {
            status if status.success() => Ok(()),
            status => Err(format!("bbfs failed ({status}): {}", self.log())),
        }
    }

    fn detach_mount(&self) {
        // fusermount3 works for any user, but may not be installed where root has umount.
        for arguments in [["umount", "-lc"], ["fusermount3", "-uz"]] {
            let mut command = Command::new(arguments[0]);
            command.arg(arguments[1]).arg(&self.path).stderr(Stdio::null());
            if command.status().is_ok_and(|status| status.success()) {
                return;
            }
        }
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        self.detach_mount();
    }
}

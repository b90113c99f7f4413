//! Starts and stops a private GlusterFS volume, dispersed 2+1 over three bricks.
//!
//! It runs in its own network namespace. That lets it use Burstbay's congestion control (cubic on
//! loopback) without changing the system default.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use super::clock;
use super::cluster::run_checked;
use super::namespace::loopback_commands;
use super::workdir::Workdir;
use crate::process::{ChildGuard, output, tie_to_parent};

const VOLUME: &str = "bench";
const BRICKS: usize = 3;
/// An address that exists only in the namespace. GlusterFS refuses bricks at a loopback address.
const HOST: &str = "192.0.2.1";

/// A mounted volume. Dropping it unmounts the volume and stops its processes.
pub struct Gluster {
    /// The mount point.
    pub mount: PathBuf,
    folder: PathBuf,
    namespace: String,
    daemon: Option<ChildGuard>,
}

/// Why GlusterFS is unavailable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Missing {
    /// Its packages are not installed.
    NotInstalled,
    /// It could not be started.
    Failed(String),
}

impl Gluster {
    /// Starts GlusterFS and mounts the volume.
    ///
    /// # Errors
    /// Fails if GlusterFS is not installed or does not start. It needs root.
    pub fn start(workdir: &Workdir) -> Result<Self, Missing> {
        let installed = ["/usr/sbin/glusterd", "/usr/sbin/gluster", "/usr/sbin/glusterfs"];
        if !installed.iter().all(|path| Path::new(path).exists()) {
            return Err(Missing::NotInstalled);
        }
        let namespace = format!("bbbench{}", std::process::id());
        let folder = workdir.folder("gluster").map_err(Missing::Failed)?;
        let mount = folder.join("mount");
        let mut gluster = Self { mount, folder, namespace, daemon: None };
        gluster.bring_up().map_err(Missing::Failed)?;
        Ok(gluster)
    }

    fn bring_up(&mut self) -> Result<(), String> {
        run_checked("ip", &["netns", "add", &self.namespace])?;
        for line in loopback_commands(HOST) {
            self.inside("ip", &line.split(' ').collect::<Vec<_>>())?;
        }
        let here = self.folder.display().to_string();
        for name in ["state", "run", "log", "mount", "brick0", "brick1", "brick2"] {
            let path = self.folder.join(name);
            fs::create_dir_all(&path).map_err(|error| format!("{}: {error}", path.display()))?;
        }
        let text = format!(
            "volume management\n    type mgmt/glusterd\n    option working-directory {here}/state\n    \
             option run-directory {here}/run\n    option glusterd-sockfile {here}/run/g.sock\n    \
             option transport-type socket\n    option transport.socket.read-fail-log off\n\
             end-volume\n"
        );
        let volfile = self.folder.join("glusterd.vol");
        fs::write(&volfile, text).map_err(|error| error.to_string())?;
        let mut command = self.command("/usr/sbin/glusterd");
        command.arg("-N").arg("-f").arg(&volfile).arg("-p").arg(self.folder.join("run/g.pid"));
        command.arg("-l").arg(self.folder.join("log/glusterd.log"));
        let child = command.spawn().map_err(|error| format!("glusterd: {error}"))?;
        self.daemon = Some(ChildGuard(child));
        clock::wait("glusterd to start", 30, || Ok(self.gluster(&["pool", "list"]).is_ok()))?;
        let mut arguments = vec!["volume", "create", VOLUME, "disperse", "3", "redundancy", "1"];
        let bricks: Vec<String> = (0..BRICKS).map(|i| format!("{HOST}:{here}/brick{i}")).collect();
        arguments.extend(bricks.iter().map(String::as_str));
        arguments.push("force");
        self.gluster(&arguments)?;
        self.gluster(&["volume", "start", VOLUME])?;
        let mut command = self.command("/usr/sbin/glusterfs");
        command.args([&format!("--volfile-server={HOST}"), "--volfile-id=/bench", "-p"]);
        command.arg(self.folder.join("run/mount.pid")).arg("-l");
        command.arg(self.folder.join("log/mount.log")).arg(&self.mount);
        output(command)?;
        let mounted = || Ok(is_mounted(&self.mount));
        clock::wait("the volume to mount", 30, mounted)
    }

    /// Returns a command that runs in the namespace.
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/{}", self.namespace)).arg(program);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        tie_to_parent(command)
    }

    fn inside(&self, program: &str, arguments: &[&str]) -> Result<String, String> {
        let mut command = self.command(program);
        command.args(arguments);
        output(command)
    }

    fn gluster(&self, arguments: &[&str]) -> Result<String, String> {
        let mut command = self.command("/usr/sbin/gluster");
        command.arg(format!("--glusterd-sock={}", self.folder.join("run/g.sock").display()));
        command.arg(format!("--log-file={}", self.folder.join("log/cli.log").display()));
        command.arg("--mode=script").args(arguments);
        output(command)
    }

    /// Returns the brick directories.
    pub fn bricks(&self) -> Vec<PathBuf> {
        (0..BRICKS).map(|i| self.folder.join(format!("brick{i}"))).collect()
    }

    /// Returns the name and pid of each process in the namespace.
    pub fn pids(&self) -> Vec<(String, u32)> {
        let Ok(text) = run_checked("ip", &["netns", "pids", &self.namespace]) else {
            return Vec::new();
        };
        let pids = text.lines().filter_map(|line| line.trim().parse::<u32>().ok());
        pids.filter_map(|pid| {
            let name = fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
            Some((name.trim().to_owned(), pid))
        })
        .collect()
    }
}

fn is_mounted(path: &Path) -> bool {
    let wanted = format!(" {} fuse.glusterfs ", path.display());
    fs::read_to_string("/proc/self/mounts").is_ok_and(|text| text.contains(&wanted))
}

impl Drop for Gluster {
    fn drop(&mut self) {
        if is_mounted(&self.mount) {
            let path = self.mount.display().to_string();
            if run_checked("umount", &[&path]).is_err() {
                let _ = run_checked("umount", &["-l", &path]);
            }
        }
        // Some daemons leave the process group. They all stay in the namespace, which holds no
        // other processes.
        for (_, pid) in self.pids() {
            if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
                let _ = kill_process(pid, Signal::KILL);
            }
        }
        self.daemon = None;
        let gone = || Ok(self.pids().is_empty());
        let _ = clock::wait("glusterd to stop", 10, gone);
        let _ = run_checked("ip", &["netns", "del", &self.namespace]);
    }
}

//! A cluster of `bbd` processes in a temporary directory.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;

use serde_json::Value;
use tempfile::TempDir;

use crate::auth::{KEY_FILE, Prepared};
use crate::munge::write_secret;
use crate::ports::Port;
use crate::{Auth, ClusterSpec, Process, Result, Server, ServerSpec, at, clock, tie_to_parent};

/// Limit for `bbd format`, which may write whole devices.
const FORMAT_SECONDS: u64 = 1800;

/// The result of `bbadm cluster status --json`.
#[derive(Debug)]
pub struct Status {
    /// The exit code, or `None` after a signal.
    pub code: Option<i32>,
    /// The output. It is null if no server replied.
    pub json: Value,
    /// The standard error.
    pub errors: String,
}

impl Status {
    /// Returns the output, or fails if no server replied.
    pub fn into_json(self) -> Result<Value> {
        match self.json {
            Value::Null => Err(format!("no cluster status: {}", self.errors.trim())),
            json => Ok(json),
        }
    }
}

/// A cluster on this machine. Dropping it kills the servers and removes its directory.
#[derive(Debug)]
pub struct LocalCluster {
    /// The servers, in the order of the specification.
    pub servers: Vec<Server>,
    spec: ClusterSpec,
    bfs: PathBuf,
    pub(crate) allowed_errors: Mutex<Vec<&'static str>>,
    auth: Prepared,
    _ports: Vec<Port>,
    /// Declared last, so that it is removed after the servers have been killed.
    directory: TempDir,
}

impl LocalCluster {
    /// Creates the directories and the configuration files. Nothing is formatted or started.
    pub fn create(spec: ClusterSpec) -> Result<Self> {
        let directory = TempDir::with_prefix_in("burstbay-", &spec.parent);
        let directory = directory.map_err(at(&spec.parent))?;
        let bfs = spec.bfs.clone().unwrap_or_else(|| directory.path().join("bfs"));
        fs::create_dir_all(&bfs).map_err(at(&bfs))?;
        let ports = spec.servers.iter().map(|_| Port::reserve()).collect::<Result<Vec<_>>>()?;
        let mut servers = Vec::new();
        for (index, server) in spec.servers.iter().enumerate() {
            let address = server.address.clone().unwrap_or_else(|| ports[index].address());
            let server = Server::new(&spec, index, address, directory.path());
            fs::create_dir(server.directory()).map_err(at(server.directory()))?;
            servers.push(server);
        }
        let auth = if spec.servers.iter().all(ServerSpec::has_auth_table) {
            Prepared::default()
        } else {
            spec.auth.prepare(directory.path())?
        };
        let allowed_errors = Mutex::default();
        let mut cluster =
            Self { servers, spec, bfs, allowed_errors, auth, _ports: ports, directory };
        cluster.configure()?;
        Ok(cluster)
    }

    /// Writes every `bb.conf` again, after a change to a [`Server::spec`].
    pub fn configure(&mut self) -> Result<()> {
        self.spec.servers = self.servers.iter().map(|server| server.spec.clone()).collect();
        let addresses = self.addresses();
        for (index, server) in self.servers.iter().enumerate() {
            let (directory, auth) = (server.directory(), &self.auth.table);
            let text = self.spec.configuration(index, &addresses, directory, &self.bfs, auth);
            fs::write(server.config(), text).map_err(at(server.config()))?;
        }
        Ok(())
    }

    /// Writes every `bb.conf` with another method, and creates the cluster key if it is missing. The
    /// servers use the method from their next start.
    pub fn set_auth(&mut self, auth: Auth) -> Result<()> {
        let mut prepared = auth.prepare(self.directory.path())?;
        // Running clients know the socket of that munged, so it must outlast another method.
        prepared.munge = prepared.munge.or(self.auth.munge.take());
        self.auth = prepared;
        let key = self.directory.path().join(KEY_FILE);
        if auth != Auth::None && !key.exists() {
            write_secret(&key, 32)?;
        }
        self.configure()
    }

    /// The cluster's directory. Callers may put their own files in it.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// The root of the backing file system.
    pub fn bfs(&self) -> &Path {
        &self.bfs
    }

    /// The directory of `bbd`, `bbctl` and `bbadm`.
    pub fn programs(&self) -> &Path {
        &self.spec.programs
    }

    /// The address of every server.
    pub fn addresses(&self) -> Vec<String> {
        self.servers.iter().map(|server| server.address().to_owned()).collect()
    }

    /// Formats some servers in parallel, and returns what `bbd format` printed. Formatting any
    /// server but the first joins it to the cluster, so the first must be running.
    pub fn format(&self, servers: Range<usize>) -> Result<String> {
        let servers = &self.servers[servers];
        let spawn = |server: &Server| server.spawn_format(&self.spec.format_arguments);
        let processes: Vec<Process> = servers.iter().map(spawn).collect::<Result<_>>()?;
        let mut output = String::new();
        for (server, mut process) in servers.iter().zip(processes) {
            let status = process.wait(FORMAT_SECONDS)?;
            if !status.success() {
                let (number, log) = (server.number(), server.format_log());
                return Err(format!("cannot format server {number} ({status}): {}", log.trim()));
            }
            output += &server.read_log("format.out");
        }
        Ok(output)
    }

    /// Formats and starts the first server, then all others. Returns what `bbd format` printed.
    pub fn bootstrap(&mut self) -> Result<String> {
        let mut output = String::new();
        for servers in [0..1, 1..self.servers.len()] {
            output += &self.format(servers.clone())?;
            self.servers[servers].iter_mut().try_for_each(Server::start)?;
        }
        Ok(output)
    }

    /// `bbctl` or `bbadm` as a client of all servers, without a subcommand yet.
    pub fn client_command(&self, program: &str) -> Command {
        let mut command = Command::new(self.spec.programs.join(program));
        command.args(["--server", &self.addresses().join(",")]);
        command.envs(self.spec.client_environment.iter().copied()).stdin(Stdio::null());
        tie_to_parent(self.spec.kernel.filter().apply(&mut command));
        command
    }

    /// Runs `bbadm cluster status`. Fails only if the program cannot be started.
    pub fn status(&self) -> Result<Status> {
        let mut bbadm = self.client_command("bbadm");
        bbadm.args(["--json", "cluster", "status", "--timeout"]);
        bbadm.arg(self.spec.status_timeout_seconds.to_string());
        let output = bbadm.output().map_err(at(bbadm.get_program()))?;
        let json: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        Ok(Status {
            code: output.status.code(),
            json: if json.get("error").is_some() { Value::Null } else { json },
            errors: String::from_utf8_lossy(&output.stderr).into_owned(),
        })
    }

    /// Polls the status until `condition` holds, and returns that status. Fails after `seconds`.
    pub fn wait_for(
        &self,
        what: &str,
        seconds: u64,
        mut condition: impl FnMut(&Value) -> bool,
    ) -> Result<Value> {
        let start = clock::now();
        loop {
            clock::check()?;
            let problems = match self.status()?.into_json() {
                Ok(status) if condition(&status) => return Ok(status),
                Ok(status) => status["problems"].to_string(),
                Err(error) => error,
            };
            if start.elapsed().as_secs() >= seconds {
                return Err(format!("timed out after {seconds} s waiting for: {what}: {problems}"));
            }
            clock::pause(self.spec.poll_interval_ms);
        }
    }

    /// Waits until the cluster has full redundancy and every server is the primary of a partition.
    pub fn wait_until_balanced(&self, seconds: u64) -> Result<Value> {
        self.wait_for("full redundancy, and a primary on every server", seconds, |status| {
            let nodes = status["nodes"].as_array().into_iter().flatten();
            let primaries = nodes.filter(|node| node["primaries"].as_u64() > Some(0));
            status["state"] == "full" && primaries.count() == self.servers.len()
        })
    }

    /// Waits until the cluster can take another failure: it has full redundancy, nothing to rebuild,
    /// and a spare Raft voter.
    pub fn wait_until_rebuilt(&self, seconds: u64) -> Result<Value> {
        self.wait_for("the end of the rebuild, and a spare Raft voter", seconds, |status| {
            status["state"] == "full"
                && status["rebuild"]["state"] == "idle"
                && status["raft"]["spare_voters"].as_u64() > Some(0)
        })
    }

    /// Deletes the log and device files of a stopped server. Its next format joins the cluster
    /// through any other server, so even the first server can be wiped.
    pub fn wipe(&mut self, index: usize) -> Result<()> {
        let server = &self.servers[index];
        if server.pid().is_some() {
            return Err(format!("server {} is still running", server.number()));
        }
        fs::remove_dir_all(server.directory())
            .and_then(|()| fs::create_dir(server.directory()))
            .map_err(at(server.directory()))?;
        self.servers[index].spec.rejoins = true;
        self.configure()
    }

    /// Sends SIGTERM to all running servers together, because a server that stops alone first
    /// waits for the others to take over. Kills those that still run after `seconds`.
    pub fn shut_down(&mut self, seconds: u64) {
        for server in &mut self.servers {
            let _ = server.terminate();
        }
        let start = clock::now();
        for server in &mut self.servers {
            let _ = server.wait_for_exit(seconds.saturating_sub(start.elapsed().as_secs()));
        }
    }

    /// Leaves the servers running and the directory in place, and returns the process ids. The
    /// cluster must be [`ClusterSpec::detachable`].
    pub fn detach(&mut self) -> Vec<u32> {
        assert!(self.spec.detachable, "the servers would die with this process");
        self.directory.disable_cleanup(true);
        self.servers.iter_mut().filter_map(Server::take_process).map(Process::detach).collect()
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.servers.iter().for_each(Server::print_logs);
        }
    }
}

//! A [`LocalCluster`] for tests: small by default, with in-process clients, and with methods that
//! panic on failure.

use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output};
use std::time::Duration;

use bb_client::ClientOptions;
use bb_client::blocking::Client;
use bb_client::config::{Config, Overrides};
use bb_testkit::{ClusterSpec, LocalCluster, ServerSpec};
use serde_json::Value;

use super::namespaces::Namespaces;
use super::{bbd, now};

/// The errors of a server whose data device fails or is given up.
pub const DEVICE_FAILED: &[&str] =
    &["device has failed", "data device failed", "data device is missing"];
/// The error after the loss of more blocks than a group has parity.
pub const GROUPS_LOST: &[&str] = &["parity groups have lost more blocks"];
/// The error of a server whose backing file system has other file identities than before.
pub const BFS_REPLACED: &[&str] = &["refusing to serve files"];

/// A server on files, with a commit log of 128 MiB.
pub fn server(devices: usize, device_mib: u64) -> ServerSpec {
    let files = ServerSpec::on_files(128 << 20, devices, device_mib << 20);
    ServerSpec { buffer_bytes: Some(64 << 20), ..files }
}

/// A 2+1 cluster of `servers` on sparse files under the target directory.
pub fn spec(servers: Vec<ServerSpec>) -> ClusterSpec {
    let (bbd, parent) = (bbd(), Path::new(env!("CARGO_TARGET_TMPDIR")));
    ClusterSpec {
        partitions: Some(16),
        format_arguments: vec!["--sparse".to_owned(), "--force".to_owned()],
        status_timeout_seconds: 30,
        poll_interval_ms: 100,
        ..ClusterSpec::new(bbd.parent().expect("a directory"), parent, servers)
    }
}

/// A cluster of one server with four devices.
pub fn single(device_mib: u64) -> ClusterSpec {
    spec(vec![server(4, device_mib)])
}

/// Servers are addressed by index. A method without an index concerns the first server.
/// Dropping the cluster fails the test if a server has logged an undeclared error.
pub struct TestCluster(LocalCluster);

impl TestCluster {
    /// Writes the configuration files.
    pub fn unformatted(spec: ClusterSpec) -> Self {
        Self(LocalCluster::create(spec).expect("creates the cluster"))
    }

    /// Formats the first server, and starts none.
    pub fn formatted(spec: ClusterSpec) -> Self {
        let cluster = Self::unformatted(spec);
        cluster.format(0);
        cluster
    }

    /// Formats and starts the servers in turn, so that the cluster map lists them in index order.
    pub fn started(spec: ClusterSpec) -> Self {
        let mut cluster = Self::unformatted(spec);
        let count = cluster.servers.len();
        for index in 0..count {
            cluster.format(index);
            cluster.start(index);
            if count > 1 {
                let is_active = |status: &Value| status["nodes"][index]["state"] == "active";
                cluster.wait("the new server is active", 120, is_active);
            }
        }
        cluster
    }

    /// Starts `count` servers with two devices each, and waits until each is a primary. With
    /// `network`, each server runs in its own network namespace.
    pub fn balanced(count: usize, geometry: &str, network: Option<&Namespaces>) -> Self {
        let servers = (1..).take(count).map(|number| ServerSpec {
            // Servers with different numbers of reactors and shards must work together.
            reactors: Some(1 + u32::from(number % 2 == 1)),
            address: network.map(|network| network.address(number)),
            wrapper: network.map(|network| network.wrapper(number)).unwrap_or_default(),
            ..server(2, 512).with_shards([2, 1, 3, 2][number % 4])
        });
        let cluster = Self::started(ClusterSpec {
            geometry: geometry.to_owned(),
            // These tests poll the status while servers are down.
            status_timeout_seconds: 1,
            ..spec(servers.collect())
        });
        cluster.wait_until_balanced(60).expect("the cluster forms");
        cluster
    }

    /// Formats a server, even if it has been formatted before.
    #[track_caller]
    pub fn format(&self, index: usize) {
        self.0.format(index..index + 1).expect("formats");
    }

    /// Starts a server and waits until it serves.
    #[track_caller]
    pub fn start(&mut self, index: usize) {
        self.servers[index].start().expect("starts");
    }

    /// Starts a server without waiting. One that needs a quorum serves only after others start.
    #[track_caller]
    pub fn spawn(&mut self, index: usize) {
        self.servers[index].spawn().expect("starts");
    }

    /// Starts the first server. If it exits instead of serving, returns its exit status and log.
    pub fn try_start(&mut self) -> Result<(), (ExitStatus, String)> {
        let server = &mut self.servers[0];
        server.start().map_err(|error| (server.wait_for_exit(0).expect(&error), server.log()))
    }

    /// Sends SIGKILL to a server, which must still be running.
    #[track_caller]
    pub fn kill(&mut self, index: usize) {
        self.servers[index].kill().expect("kills");
    }

    /// Sends SIGTERM to a server, which must then exit with status 0.
    #[track_caller]
    pub fn stop(&mut self, index: usize) {
        self.servers[index].stop().expect("stops");
    }

    /// Sends SIGSTOP to a server.
    #[track_caller]
    pub fn pause(&mut self, index: usize) {
        self.servers[index].pause().expect("pauses");
    }

    /// Sends SIGCONT to a server.
    #[track_caller]
    pub fn resume(&mut self, index: usize) {
        self.servers[index].resume().expect("resumes");
    }

    /// A server's log since its latest start.
    pub fn log(&self, index: usize) -> String {
        self.servers[index].log()
    }

    /// The process id of the first server.
    pub fn pid(&self) -> u32 {
        self.servers[0].pid().expect("the server runs")
    }

    /// The address of the first server.
    pub fn address(&self) -> &str {
        self.servers[0].address()
    }

    /// A path in the cluster's directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory().join(name)
    }

    /// A file of the first server: `bb.conf`, `log`, `device0` and so on.
    pub fn server_file(&self, name: &str) -> PathBuf {
        self.servers[0].directory().join(name)
    }

    /// A `bbd` command with the first server's configuration.
    pub fn bbd(&self, arguments: &[&str]) -> Command {
        let mut command = self.servers[0].command();
        command.args(arguments);
        command
    }

    /// A client in this process, whose requests time out after 2 s and are then retried.
    pub fn client(&self, command_timeout_seconds: u64) -> Client {
        self.client_with(ClientOptions {
            command_timeout: Duration::from_secs(command_timeout_seconds),
            request_timeout: Duration::from_secs(2),
            ..ClientOptions::default()
        })
    }

    /// A client in this process.
    pub fn client_with(&self, options: ClientOptions) -> Client {
        let addresses: Vec<&str> = self.servers.iter().map(|server| server.address()).collect();
        Client::connect(&addresses, options, 32 << 20).expect("connects")
    }

    /// A client in this process with these settings, whose calls give up after `timeout_seconds`.
    pub fn configured_client(&self, settings: &[(&str, &str)], timeout_seconds: u64) -> Client {
        let mut overrides = Overrides::new();
        for (name, value) in settings {
            overrides.set(name, Some(value)).expect("a valid setting");
        }
        let settings = Config::load(&overrides).settings().expect("valid settings");
        let command_timeout = Duration::from_secs(timeout_seconds);
        let options = ClientOptions { command_timeout, ..settings.options() };
        let addresses: Vec<&str> = self.servers.iter().map(|server| server.address()).collect();
        Client::connect_with(&addresses, options, 32 << 20, settings.network).expect("connects")
    }

    /// A `bbctl` command.
    pub fn bbctl_command(&self, arguments: &[&str]) -> Command {
        let mut command = self.client_command("bbctl");
        command.args(["--timeout", "60"]).args(arguments);
        command
    }

    /// Runs `bbctl`.
    pub fn bbctl(&self, arguments: &[&str]) -> Output {
        self.bbctl_command(arguments).output().expect("bbctl starts")
    }

    /// Runs `bbctl`, which must succeed, and returns its standard output.
    #[track_caller]
    pub fn bbctl_ok(&self, arguments: &[&str]) -> String {
        let output = self.bbctl(arguments);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "bbctl {arguments:?}: {errors}");
        String::from_utf8(output.stdout).expect("UTF-8")
    }

    /// The output of `bbadm cluster status --json`, or null if no server replies.
    pub fn status(&self) -> Value {
        self.code_and_status().1
    }

    /// The exit code and the output of `bbadm cluster status --json`.
    pub fn code_and_status(&self) -> (i32, Value) {
        let status = self.0.status().expect("bbadm starts");
        (status.code.expect("an exit code"), status.json)
    }

    /// Polls the status until `condition` holds, and returns the time that took. After a long wait
    /// it prints the problems that the status listed meanwhile.
    #[track_caller]
    pub fn wait(&self, what: &str, seconds: u64, condition: impl Fn(&Value) -> bool) -> Duration {
        let (start, mut history) = (now(), Vec::<String>::new());
        let result = self.wait_for(what, seconds, |status| {
            let problems = status["problems"].to_string();
            if history.last().is_none_or(|last| !last.ends_with(&problems)) {
                history.push(format!("  {:.1} s: {problems}", start.elapsed().as_secs_f64()));
            }
            condition(status)
        });
        let elapsed = start.elapsed();
        if elapsed > Duration::from_secs(12) {
            println!("{what} took {:.2} s:\n{}", elapsed.as_secs_f64(), history.join("\n"));
        }
        if let Err(error) = result {
            panic!("{error}\n{:#}", self.status());
        }
        elapsed
    }

    /// Waits until a server is down and all partitions are served again. The map shows it as down
    /// before the new primaries have taken over.
    #[track_caller]
    pub fn wait_until_failed_over(&self, index: usize, seconds: u64) -> Duration {
        self.wait("the failover", seconds, |status| {
            status["nodes"][index]["state"] == "down" && status["state"] == "reduced"
        })
    }

    /// Waits for full redundancy, and with three or more nodes for a spare Raft voter.
    #[track_caller]
    pub fn wait_until_full(&self, seconds: u64) -> Duration {
        self.wait("full redundancy", seconds, |status| {
            let nodes = status["nodes"].as_array().into_iter().flatten();
            let is_small = nodes.filter(|node| node["state"] == "active").count() < 3;
            status["state"] == "full" && (is_small || status["raft"]["spare_voters"] != 0)
        })
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.check_logs().unwrap_or_else(|errors| panic!("{errors}"));
        }
    }
}

impl Deref for TestCluster {
    type Target = LocalCluster;

    fn deref(&self) -> &LocalCluster {
        &self.0
    }
}

impl DerefMut for TestCluster {
    fn deref_mut(&mut self) -> &mut LocalCluster {
        &mut self.0
    }
}

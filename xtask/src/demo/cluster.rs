//! The demo's servers, and the status that they report.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use crate::cargo::list;
use crate::clock;
use crate::processes::{Running, Server};

/// Exit codes of `bbadm cluster status` that come with an answer.
const STATUS_CODES: [i32; 3] = [0, 3, 4];
/// Time for the cluster to become what it shall be.
const SETTLE_SECONDS: u64 = 180;

/// The parts of a server's bb.conf that depend on the machine.
pub struct ServerPlan {
    /// Its `listen` address.
    pub address: String,
    /// Any further keys of `[node]`, then its log, device and rail tables.
    pub tables: String,
    /// Additional keys of `[cluster]`, for the first server.
    pub cluster_keys: &'static str,
}

/// One of the servers.
pub struct Node {
    /// Its number here. The map may give it another: whoever joins first gets the next.
    pub number: u64,
    /// The process.
    pub server: Server,
    config: PathBuf,
    address: String,
}

impl Node {
    /// What a status says of it.
    pub fn find_in<'a>(&self, nodes: &'a [Value]) -> Option<&'a Value> {
        nodes.iter().find(|said| said["address"].as_str() == Some(&self.address))
    }
}

/// All servers.
pub struct Cluster {
    /// In the order in which they were made.
    pub nodes: Vec<Node>,
    /// Variables for every client command.
    pub client_environment: Vec<(&'static str, &'static str)>,
    /// The directory of `bbd`, `bbctl` and `bbadm`.
    pub programs: PathBuf,
    /// The pause between two status requests.
    pub poll_pause_ms: u64,
    logs: PathBuf,
}

/// The server to kill. It serves partitions.
pub struct Victim {
    /// Where it stands in the list.
    pub index: usize,
    /// Partitions whose primary it is.
    pub primaries: u64,
    /// Its part in the Raft group.
    pub raft: String,
}

impl Cluster {
    /// Makes directories and configurations. Nothing runs yet.
    pub fn new(
        place: &Path,
        plans: Vec<ServerPlan>,
        programs: &Path,
        logs: &Path,
        keep: bool,
    ) -> Result<Self, String> {
        let failed = |error: std::io::Error| format!("{}: {error}", place.display());
        std::fs::create_dir(place.join("bfs")).map_err(failed)?;
        let mut nodes: Vec<Node> = Vec::new();
        for (number, plan) in (1..).zip(plans) {
            let folder = server_directory(place, number);
            let config = folder.join("bb.conf");
            let join = nodes.first().map(|node| node.address.as_str());
            let text = configuration(place, number, &plan, join);
            std::fs::create_dir(&folder)
                .and_then(|()| std::fs::write(&config, text))
                .map_err(failed)?;
            let log = logs.join(format!("bbd{number}"));
            let server = Server::new(programs.join("bbd"), config.clone(), log, keep);
            nodes.push(Node { number, server, config, address: plan.address });
        }
        let (programs, logs) = (programs.to_owned(), logs.to_owned());
        Ok(Self { nodes, client_environment: Vec::new(), programs, poll_pause_ms: 50, logs })
    }

    /// The servers' bb.conf files.
    pub fn configs(&self) -> Vec<PathBuf> {
        self.nodes.iter().map(|node| node.config.clone()).collect()
    }

    /// The list that clients get.
    pub fn addresses(&self) -> String {
        let all: Vec<&str> = self.nodes.iter().map(|node| node.address.as_str()).collect();
        all.join(",")
    }

    /// Formats some servers, all at the same time.
    pub fn format(&self, nodes: std::ops::Range<usize>) -> Result<(), String> {
        let run = |node: &Node| {
            let mut bbd = Command::new(self.programs.join("bbd"));
            bbd.arg("--config").arg(&node.config).arg("format");
            Running::start(&mut bbd, &self.logs, &format!("format{}", node.number))
        };
        let all: Vec<Running> = self.nodes[nodes].iter().map(run).collect::<Result<_, _>>()?;
        for running in all {
            print!("{}", running.finish(&[0])?);
        }
        Ok(())
    }

    /// Starts a command as a client of all servers.
    pub fn client(&self, program: &str, name: &str, words: &[&OsStr]) -> Result<Running, String> {
        Running::start(self.command(program).arg("--json").args(words), &self.logs, name)
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.programs.join(program));
        command.args(["--server", &self.addresses()]).envs(self.client_environment.clone());
        command
    }

    /// What `bbadm cluster status` says.
    pub fn status(&self) -> Result<Value, String> {
        let words = ["cluster", "status", "--timeout", "5"].map(OsStr::new);
        self.client("bbadm", "status", &words)?.finish_json(&STATUS_CODES)
    }

    /// The status after a pause that keeps polling from using much of a slow machine.
    pub fn poll_status(&self) -> Result<Value, String> {
        clock::pause(self.poll_pause_ms);
        self.status()
    }

    /// Waits until `good` holds of the status, and returns that status.
    pub fn wait(&self, what: &str, good: impl Fn(&Value) -> bool) -> Result<Value, String> {
        let start = clock::now();
        loop {
            clock::check()?;
            let status = self.poll_status()?;
            if good(&status) {
                return Ok(status);
            }
            if start.elapsed().as_secs() > SETTLE_SECONDS {
                return Err(format!(
                    "{what}: not after {SETTLE_SECONDS} s: {}",
                    status["problems"]
                ));
            }
        }
    }

    /// The table for people.
    pub fn print_status(&self) -> Result<(), String> {
        let mut bbadm = self.command("bbadm");
        let running =
            Running::start(bbadm.args(["cluster", "status"]), &self.logs, "status-table")?;
        print!("{}", running.finish(&STATUS_CODES)?);
        Ok(())
    }

    /// The server with the most blocks among those that serve partitions; among equals, the Raft
    /// leader.
    pub fn victim(&self, status: &Value) -> Result<Victim, String> {
        let number = |value: &Value| value.as_u64().unwrap_or(0);
        let blocks = |node: &Value| -> u64 {
            let devices = list(&node["devices"]);
            devices.iter().map(|device| number(&device["blocks"])).sum()
        };
        let known = self.nodes.iter().enumerate().filter_map(|(index, node)| {
            let nodes = status["nodes"].as_array()?;
            let said = node.find_in(nodes)?;
            let raft = said["raft"].as_str().unwrap_or_default().to_owned();
            let primaries = number(&said["primaries"]);
            Some((blocks(said), Victim { index, primaries, raft }))
        });
        known
            .filter(|(_, victim)| victim.primaries > 0)
            .max_by_key(|(blocks, victim)| (*blocks, victim.raft == "leader"))
            .map(|(_, victim)| victim)
            .ok_or_else(|| "no server serves partitions".to_owned())
    }

    /// Leaves all servers alone from here on; their process numbers.
    pub fn release(&mut self) -> Vec<u32> {
        self.nodes.iter_mut().map(|node| node.server.release()).collect()
    }
}

/// The directory of one server's files.
pub fn server_directory(place: &Path, number: u64) -> PathBuf {
    place.join(format!("server{number}"))
}

fn configuration(place: &Path, number: u64, plan: &ServerPlan, join: Option<&str>) -> String {
    let ServerPlan { address, tables, cluster_keys } = plan;
    let bfs = toml::Value::String(place.join("bfs").display().to_string());
    let text = format!(
        "[node]\nid = {number}\nlisten = \"{address}\"\n\n{tables}[bfs]\npath = {bfs}\n\n\
         [cluster]\ngeometry = \"2+1\"\nplacement = \"least-loaded\"\n"
    );
    match join {
        Some(address) => text + &format!("join = [\"{address}\"]\n"),
        None => text + cluster_keys,
    }
}

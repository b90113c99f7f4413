//! The records in an instance's directory. They are JSON, and end with the instance.

#![expect(missing_docs, reason = "the plain fields repeat the options of the same names")]

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::options::{Launcher, Placement};

/// A later release that changes a record's meaning must raise this.
pub const VERSION: u32 = 1;

/// What is fixed when an instance starts.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct Spec {
    pub memory_bytes: u64,
    pub directory: Option<PathBuf>,
    pub capacity_bytes: Option<u64>,
    /// Each server has room for the metadata of at least this many files.
    pub file_replicas: u64,
    pub data: usize,
    pub parity: usize,
    /// `None` in a scratch instance.
    pub backing: Option<PathBuf>,
    pub mount_point: Option<PathBuf>,
    pub placement: Placement,
    /// False if blocks must stay where their writers have put them.
    pub rebalances: bool,
    pub launcher: Option<Launcher>,
    /// The network interface of the servers.
    pub interface: Option<String>,
    /// The interfaces on which each server has a verbs rail.
    #[serde(default)]
    pub verbs_interfaces: Vec<String>,
    /// Keys of both `[network]` and `[client]` that describe the fabric.
    #[serde(default)]
    pub verbs_settings: BTreeMap<String, String>,
    /// True if only the servers' host can reach them.
    pub is_on_loopback: bool,
    /// True if Slurm's hooks stop the instance, and need it for a stage-out after SIGTERM.
    #[serde(default)]
    pub outlasts_sigterm: bool,
    /// True if the step of srun takes the CPUs of its nodes.
    #[serde(default)]
    pub is_dedicated: bool,
    /// TCP connections must be encrypted.
    #[serde(default)]
    pub encrypts: bool,
    /// The servers of the site's cluster, whose queue may have transfers of the instance. An agent may
    /// lack the variables that name them.
    #[serde(default)]
    pub site_servers: Vec<String>,
}

impl Spec {
    /// The setting `encryption` of servers and clients.
    pub const fn encryption(&self) -> &'static str {
        if self.encrypts { "required" } else { "off" }
    }
}

/// The holder of the control lock advances the phase. If it dies in another phase than `Running`, an
/// agent ends the instance.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// No client has connected.
    #[default]
    Starting,
    Running,
    /// The final sync is in progress.
    Syncing,
    /// The data is saved or given up, and the agents exit.
    Stopping,
}

/// The state of an instance.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct State {
    pub version: u32,
    /// Distinguishes instances that had the same name.
    pub id: u64,
    pub spec: Spec,
    pub phase: Phase,
    /// True if the instance ends when no process holds the owners' lock.
    pub is_attached: bool,
    /// The time limit, in seconds since 1970.
    pub deadline: Option<u64>,
    /// The time limit of the Slurm job in which the servers run.
    pub job_end: Option<u64>,
    /// The hosts from which a resize may choose.
    pub hosts: Vec<String>,
    /// The host of each slot. Numbers start at 1, and are not reused.
    pub slots: BTreeMap<u32, String>,
    pub last_slot: u32,
    /// Why the last final sync failed.
    pub unsaved: Vec<String>,
}

impl State {
    /// Adds a slot for each host, and returns their numbers.
    pub fn add_slots(&mut self, hosts: Vec<String>) -> Vec<u32> {
        let add = |host| {
            self.last_slot += 1;
            self.slots.insert(self.last_slot, host);
            self.last_slot
        };
        hosts.into_iter().map(add).collect()
    }

    /// True if the instance may hold data that belongs in a backing directory.
    pub const fn needs_sync(&self) -> bool {
        self.spec.backing.is_some() && matches!(self.phase, Phase::Running | Phase::Syncing)
    }

    /// How many servers can be lost. The others need the data and a Raft majority.
    pub fn spare_servers(&self) -> usize {
        self.spec.parity.min(self.slots.len().saturating_sub(1) / 2)
    }
}

/// What an agent reports.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct Member {
    /// The kernel's name of the host.
    pub machine: String,
    pub agent_pid: u32,
    pub server_pid: Option<u32>,
    pub address: String,
    /// The server's number in the cluster map, once it has joined.
    pub node: Option<u32>,
    pub has_served: bool,
    /// True after SIGTERM.
    pub is_terminating: bool,
    /// Why the agent has given up.
    pub error: Option<String>,
    /// Why the server lacks a verbs rail.
    #[serde(default)]
    pub verbs_error: Option<String>,
}

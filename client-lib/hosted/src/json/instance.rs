//! The result of `bbctl adhoc start`, `status` and `resize`.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize, Default)]
#[serde(default)]
pub struct InstanceReport {
    pub name: String,
    pub state: String,
    pub attached: bool,
    pub path: PathBuf,
    pub memory_bytes: u64,
    pub geometry: String,
    pub encrypted: bool,
    pub placement: String,
    pub directory: Option<PathBuf>,
    pub backing: Option<PathBuf>,
    pub mount_point: Option<PathBuf>,
    pub deadline: Option<u64>,
    pub dirty_bytes: Option<u64>,
    pub unsaved: Vec<String>,
    pub servers: Vec<ServerReport>,
}

/// A server. Its counters are `None` without a reply.
#[derive(Serialize, Deserialize, Default)]
#[serde(default)]
pub struct ServerReport {
    pub host: String,
    pub state: String,
    pub address: String,
    pub node: Option<u32>,
    pub pid: Option<u32>,
    pub agent_pid: u32,
    pub log: PathBuf,
    pub error: Option<String>,
    pub capacity_bytes: Option<u64>,
    pub used_bytes: Option<u64>,
    pub written_bytes: Option<u64>,
    pub read_bytes: Option<u64>,
    pub metadata_percent: Option<u64>,
}

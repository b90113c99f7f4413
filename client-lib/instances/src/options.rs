//! The options of an instance. Their comments are also the help of `bbctl adhoc`.

use std::path::PathBuf;

use bb_client::config::instance;
use bb_erasure::Geometry;
use bb_proto::bb_conf::parse_size;
use bb_staging::values::parse_seconds;
use clap::{Args, ValueEnum};
use serde::{Deserialize, Serialize};

/// The most servers of an instance. Each agent reads the list of all once a second.
pub const SERVERS_MAX: u16 = 1024;

/// `adhoc start`
#[derive(Args, Debug, Default)]
pub struct Start {
    /// The instance's name [default: a unique one for `run`; job-ID in a Slurm job; "default"]
    #[arg(long, value_parser = parse_name)]
    pub name: Option<String>,
    /// The directory at which programs find the instance; if it exists, it is the default --backing
    #[arg(long, value_name = "DIRECTORY")]
    pub mount_point: Option<PathBuf>,
    /// The options of a new instance.
    #[command(flatten)]
    pub shape: Shape,
}

/// The options that only a new instance takes.
#[derive(Args, Debug, Default, PartialEq, Eq)]
pub struct Shape {
    /// The servers.
    #[command(flatten)]
    pub hosts: HostArgs,
    /// All the memory that each server may use, its data included; at least 320MiB [default: 1GiB]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub memory: Option<u64>,
    /// Keep the data under this directory on each host's own disk, instead of in memory
    #[arg(long, value_name = "DIRECTORY")]
    pub directory: Option<PathBuf>,
    /// Each server's space for data under --directory [default: half of the free space]
    #[arg(long, value_name = "SIZE", value_parser = parse_size, requires = "directory")]
    pub capacity: Option<u64>,
    /// The small files that each server must have room for [default: about 4500 per GiB of --memory]
    #[arg(long, value_name = "N")]
    pub files: Option<u32>,
    /// Data and parity blocks; the data survives the loss of K servers [default: 1+0]
    #[arg(long, value_name = "N+K", value_parser = parse_geometry)]
    pub geometry: Option<Geometry>,
    /// Buffer this shared directory, and save all files in it [default: an existing --mount-point]
    #[arg(long, value_name = "DIRECTORY")]
    pub backing: Option<PathBuf>,
    /// Save nothing: all files are discarded when the instance ends, and a sync fails
    #[arg(long, conflicts_with = "backing")]
    pub scratch: bool,
    /// Where new data goes [default: spread]
    #[arg(long, value_enum, ignore_case = true)]
    pub placement: Option<Placement>,
    /// Use no verbs, which cannot be encrypted; the setting encryption = required implies this
    #[arg(long)]
    pub encrypt: bool,
    /// End the instance after this time, such as 90m or 2h30m
    #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
    pub time_limit: Option<u64>,
    /// Outlast SIGTERM, because Slurm's hooks stop the instance after their stage-out
    #[arg(long, hide = true)]
    pub in_hooks: bool,
    /// Keep the job's other steps off the servers' nodes
    #[arg(long, hide = true)]
    pub dedicated: bool,
}

/// The servers of an instance.
#[derive(Args, Debug, Default, PartialEq, Eq)]
pub struct HostArgs {
    /// A file with one host per line, as for mpirun [default: the Slurm job's nodes, or this host]
    #[arg(long, value_name = "FILE")]
    pub hostfile: Option<PathBuf>,
    /// A list of hosts, such as node[01-04],node09
    #[arg(long, value_name = "LIST", conflicts_with = "hostfile")]
    pub hosts: Option<String>,
    /// The number of servers, which take the hosts in turn [default: one per host]
    #[arg(id = "count", long = "servers", value_name = "N", value_parser = clap::value_parser!(u16).range(1..=i64::from(SERVERS_MAX)))]
    pub count: Option<u16>,
    /// How to reach the hosts [default: srun for the Slurm job's nodes, otherwise ssh]
    #[arg(long, value_enum, ignore_case = true)]
    pub launcher: Option<Launcher>,
}

/// Where clients put new data.
#[derive(ValueEnum, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum Placement {
    /// Over all servers
    #[default]
    Spread,
    /// On the writer's host, while that has room
    Local,
}

/// The program that starts agents on other hosts.
#[derive(ValueEnum, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum Launcher {
    /// A step of the current Slurm job
    Srun,
    /// ssh without a password
    Ssh,
    /// mpirun of MPICH or Open MPI
    Mpirun,
}

/// `adhoc agent`
#[derive(Args, Debug)]
pub struct Agent {
    /// The instance's directory
    pub directory: PathBuf,
    /// The slot to fill. Of several, the agent takes that of its Slurm node
    #[arg(required = true)]
    pub slots: Vec<u32>,
    /// Exit once the agent runs in a session of its own
    #[arg(long)]
    pub background: bool,
}

fn parse_name(text: &str) -> Result<String, String> {
    instance::parse_name(text).map_err(|why| format!("it {why}"))
}

fn parse_geometry(text: &str) -> Result<Geometry, &'static str> {
    text.parse().map_err(|_| "expected N+K from 1+0 to 16+4")
}

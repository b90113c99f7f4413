//! The command line of `bbctl adhoc`.

use std::ffi::OsString;
use std::path::PathBuf;

use bb_client::config::instance;
use bb_erasure::Geometry;
use bb_proto::bb_conf::{parse_duration_ms, parse_size};
use clap::{Args, Subcommand, ValueEnum};
use serde::{Deserialize, Serialize};

/// The most servers of an instance. Each agent reads the list of all once a second.
pub const SERVERS_MAX: u16 = 1024;

/// Commands of `bbctl adhoc`.
#[derive(Subcommand, Debug)]
pub enum AdhocCommand {
    /// Start an instance, run a program on it with the preload library, and stop it.
    ///
    /// With --name and no other option but --mount-point, the program joins that running instance,
    /// which stays.
    ///
    /// The exit status is the program's, or 128 plus the signal that ended it. It is 125 if the
    /// instance did not start, 126 or 127 if the program did not, and 74 if the program succeeded
    /// but the final sync failed.
    Run(Run),
    /// Start an instance that lives until `stop` or its time limit
    Start(Start),
    /// List your instances
    List,
    /// Show an instance's servers and space; the exit status is 3 if it has a problem
    Status(Which),
    /// Print the shell commands that select an instance: eval "$(bbctl adhoc env NAME)"
    Env {
        /// The instance.
        #[command(flatten)]
        which: Which,
        /// Also load the preload library into all later programs
        #[arg(long)]
        preload: bool,
    },
    /// Add and remove servers while programs run; the options describe the new set
    Resize {
        /// The instance.
        #[command(flatten)]
        which: Which,
        /// The new servers.
        #[command(flatten)]
        hosts: HostArgs,
    },
    /// Sync to the backing directory, if there is one, and remove the instance
    Stop {
        /// The instance.
        #[command(flatten)]
        which: Which,
        /// Remove the instance even if the sync fails; the unsaved data is lost
        #[arg(long)]
        force: bool,
    },
    /// Run one server of an instance
    #[command(hide = true)]
    Agent(Agent),
    /// Deploy or stop an instance for the libraries of Hercules
    #[command(hide = true)]
    Hercules(super::hercules::helper::Request),
}

/// Selects a running instance.
#[derive(Args, Debug)]
pub struct Which {
    /// The instance [default: BB_INSTANCE, then that of this Slurm job, then "default" or the only one]
    #[arg(value_name = "NAME")]
    instance: Option<String>,
    #[arg(long, hide = true, conflicts_with = "instance")]
    name: Option<String>,
}

impl Which {
    pub(super) fn name(&self) -> Option<&str> {
        self.instance.as_deref().or(self.name.as_deref())
    }
}

/// `adhoc run`
#[derive(Args, Debug)]
pub struct Run {
    /// The instance.
    #[command(flatten)]
    pub start: Start,
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "PROGRAM")]
    pub command: Vec<OsString>,
}

/// `adhoc start`
#[derive(Args, Debug, Default)]
pub struct Start {
    /// The instance's name [default: a unique one for `run`; job-ID in a Slurm job; "default"]
    #[arg(long, value_parser = parse_name)]
    pub name: Option<String>,
    /// The directory at which the preload library shows the instance; it need not exist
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
    /// Buffer this shared directory, and sync to it before the instance ends
    #[arg(long, value_name = "DIRECTORY")]
    pub backing: Option<PathBuf>,
    /// Where new data goes [default: spread]
    #[arg(long, value_enum, ignore_case = true)]
    pub placement: Option<Placement>,
    /// Encrypt all connections; the setting encryption = required implies this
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
    /// Sync all the time, as a proxy does
    #[arg(long, hide = true, requires = "backing")]
    pub continuous: bool,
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

/// A bare number is refused, because Slurm reads it as minutes and most programs as seconds.
pub(crate) fn parse_seconds(text: &str) -> Result<u64, &'static str> {
    let ms = parse_duration_ms(text).filter(|ms| *ms > 0 && text.contains(char::is_alphabetic));
    ms.map(|ms| ms.div_ceil(1000)).ok_or("expected a time with a unit, such as 45s, 90m or 2h30m")
}

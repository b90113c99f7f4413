//! The command lines of `bbctl` and `bbadm`. The doc comments are the help texts and man pages.

use std::ffi::OsString;

use bb_client::InterfaceName;
use clap::{Args, Parser, Subcommand};

/// Options that all commands share.
#[derive(Args, Clone, Debug)]
pub struct ConnectionArgs {
    /// Servers to contact for the cluster map, separated by commas; one reachable server is enough
    /// [default: BB_SERVERS, then the configuration file, then 127.0.0.1:7400]
    ///
    /// The configuration file is the first of IM_CLIENT_CFG_FILE, /etc/ddn/ime/ime.conf and
    /// /etc/burstbay/bb.conf. The default port is 7400.
    #[arg(long = "server", global = true, value_name = "HOST[:PORT]", value_parser = parse_servers)]
    pub servers: Vec<String>,
    /// How long to wait for unresponsive servers or for free space in the buffer [default: the
    /// settings command_timeout and init_timeout, otherwise 600]
    #[arg(long, global = true, value_name = "SECONDS")]
    pub timeout: Option<u64>,
    /// Print JSON; bytes in file names that are not valid UTF-8 become U+FFFD
    #[arg(long, global = true)]
    pub json: bool,
}

/// Copy files to and from the Burstbay burst buffer, list them, and move their data between the
/// buffer and the backing file system.
///
/// In a path such as /dir/file or bb:/dir/file, "/" is the root of the backing file system. A path
/// can also have the prefix "ime:", lie under the mount point of the backing file system or of the
/// buffer, or be relative to a working directory there. Quoted wildcards (*, ? and [...]) are
/// expanded in the buffer. `cp` takes a path without a prefix as a local path.
///
/// Exit status: 0 on success, 1 if an operation failed, 2 for a usage error.
#[derive(Parser, Debug)]
#[command(name = "bbctl", version)]
pub struct Bbctl {
    /// Options that all commands share.
    #[command(flatten)]
    pub connection: ConnectionArgs,
    /// Network interfaces to use, such as ib0-verbs,ib1-verbs or eth0-tcp [default: verbs where
    /// both ends have it, otherwise TCP]
    #[arg(
        long,
        global = true,
        value_name = "INTERFACE-PROTOCOL,...",
        env = "IM_CLIENT_NET_IF",
        value_parser = InterfaceName::parse_list
    )]
    pub net_if: Option<Interfaces>,
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

/// The whole list is one value: clap would take a plain `Vec` for a repeated option.
pub type Interfaces = Vec<InterfaceName>;

/// Commands of `bbctl`.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Copy files between the buffer (bb:/path) and local file systems, keeping their holes
    Cp(Cp),
    /// Write the contents of files to standard output
    Cat(Paths),
    /// List directory contents
    Ls(Ls),
    /// Show file attributes
    Stat(Paths),
    /// Show how many bytes of each file are dirty, pending, clean and deletable
    FragStat(FragStatArgs),
    /// Show the size, used space and free space of the buffer and the backing file system
    Df(Df),
    /// Write dirty data to the backing file system
    Sync(TransferArgs),
    /// Load data from the backing file system into the buffer
    Prestage(Prestage),
    /// Evict clean data from the buffer; it remains on the backing file system.
    ///
    /// Dirty data stays, unless it is lost (see `bbadm cluster lost`). Lost data is discarded with
    /// a warning, which needs write access. Its ranges then read as on the backing file system.
    Purge(Purge),
    /// Exempt files from automatic sync and purge
    Pin(ResidencyArgs),
    /// Allow automatic sync and purge again
    Unpin(ResidencyArgs),
    /// List, await or cancel syncs, prestages and purges.
    ///
    /// A sync or prestage is queued on the servers, and continues after its command has exited and
    /// after a failover. With munge, you see only your own operations, unless you are root.
    Ops(crate::operations::Ops),
    /// Show the I/O of batch jobs
    Job(crate::job::Job),
    /// Remove files or directories
    Rm(Rm),
    /// Create directories
    Mkdir(Mkdir),
    /// Move or rename files and directories
    Mv(Mv),
    /// Run a program with the preload library, so that it reaches the buffer without a mount.
    ///
    /// The program and its children use the client library for paths under the mount point and for
    /// paths with the prefix "ime:". The options --server, --timeout and --net-if apply to them.
    ///
    /// The exit status is the program's. It is 127 if the program was not found, 126 if it could
    /// not be started, and 125 if the library is missing or a setting is invalid.
    Run(Run),
    /// Print the man page
    #[command(hide = true)]
    Man,
    /// Print a shell completion script
    #[command(hide = true)]
    Completions {
        /// The shell to generate the script for
        #[arg(ignore_case = true)]
        shell: clap_complete::Shell,
    },
}

/// `run`
#[derive(Args, Debug)]
pub struct Run {
    /// The directory at which the buffer appears; it need not exist [default: BB_FUSE_MOUNT, then
    /// the configuration file]
    #[arg(long, value_name = "DIRECTORY")]
    pub mount_point: Option<std::path::PathBuf>,
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "PROGRAM")]
    pub command: Vec<OsString>,
}

/// `cp`
#[derive(Args, Debug)]
pub struct Cp {
    /// Copy directories recursively, keeping symbolic and hard links; special files are skipped,
    /// and symbolic links below the destination are never followed
    #[arg(short, visible_short_alias = 'R', long)]
    pub recursive: bool,
    /// Follow symbolic links in local sources
    #[arg(short = 'L', long)]
    pub dereference: bool,
    /// Preserve permissions and timestamps, and ownership when run as root
    #[arg(short, long)]
    pub preserve: bool,
    /// Append the full source path to the destination, creating parent directories as needed
    #[arg(long)]
    pub parents: bool,
    /// Call fsync on each file, so that its data and name are durable before it counts as copied
    #[arg(long)]
    pub fsync: bool,
    /// Number of files to copy concurrently
    #[arg(long, value_name = "COUNT", default_value_t = 128, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub jobs: u16,
    /// One or more sources, followed by the destination; prefix paths in the buffer with "bb:" or
    /// "ime:", and write "-" for standard input or output
    #[arg(required = true, num_args = 2.., value_names = ["SOURCE", "DESTINATION"])]
    pub paths: Vec<OsString>,
}

/// Paths in the buffer.
#[derive(Args, Debug)]
pub struct Paths {
    /// Paths in the buffer
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<OsString>,
}

/// `frag-stat`
#[derive(Args, Debug)]
pub struct FragStatArgs {
    /// Include all files under directories
    #[arg(short, visible_short_alias = 'R', long)]
    pub recursive: bool,
    /// Print only the totals
    #[arg(short, long)]
    pub summarize: bool,
    /// Paths in the buffer
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<OsString>,
}

/// `df`
#[derive(Args, Debug)]
pub struct Df {
    /// Fail unless this path exists in the buffer; the figures are the same for all paths
    pub path: Option<OsString>,
}

/// `ls`
#[derive(Args, Debug)]
pub struct Ls {
    /// Use the long format: mode, links, owner, group, size and modification time
    #[arg(short)]
    pub long: bool,
    /// Include names that begin with a dot
    #[arg(short, long)]
    pub all: bool,
    /// List subdirectories recursively
    #[arg(short = 'R', visible_short_alias = 'r', long)]
    pub recursive: bool,
    /// Paths in the buffer
    #[arg(value_name = "PATH", default_value = "/")]
    pub paths: Vec<OsString>,
}

/// Arguments of `pin` and `unpin`, which `sync`, `prestage` and `purge` also take.
#[derive(Args, Debug)]
pub struct ResidencyArgs {
    /// Apply to all files under directories
    #[arg(short, visible_short_alias = 'R', long)]
    pub recursive: bool,
    /// Start the operation and return without waiting for it to finish
    #[arg(long)]
    pub no_wait: bool,
    /// Paths in the buffer
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<OsString>,
}

/// `sync`, `prestage`
#[derive(Args, Debug)]
pub struct TransferArgs {
    /// Resolve a conflict: the version to keep if a file changed both in the buffer and on the
    /// backing file system
    #[arg(long, value_name = "VERSION", value_enum, ignore_case = true)]
    pub force: Option<Winner>,
    /// Arguments that all residency commands share.
    #[command(flatten)]
    pub residence: ResidencyArgs,
}

/// Arguments of `prestage`.
#[derive(Args, Debug)]
pub struct Prestage {
    /// The arguments shared with `sync`.
    #[command(flatten)]
    pub transfer: TransferArgs,
    /// Keep the clean data that is already buffered, instead of reading it afresh
    #[arg(short = 'K', long)]
    pub keep: bool,
}

/// The version of a file to keep after a conflict.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Winner {
    /// Keep the changes made in the buffer
    Buffer,
    /// Keep the file on the backing file system and discard the dirty data in the buffer
    Backing,
}

/// `purge`
#[derive(Args, Debug)]
pub struct Purge {
    /// Also discard dirty data; changes that were not synced to the backing file system are lost
    #[arg(long)]
    pub dirty: bool,
    /// Arguments that all residency commands share.
    #[command(flatten)]
    pub residence: ResidencyArgs,
}

/// `rm`
#[derive(Args, Debug)]
pub struct Rm {
    /// Remove directories and their contents recursively
    #[arg(short, visible_short_alias = 'R', long)]
    pub recursive: bool,
    /// Ignore paths that do not exist
    #[arg(short, long)]
    pub force: bool,
    /// Paths in the buffer
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<OsString>,
}

/// `mkdir`
#[derive(Args, Debug)]
pub struct Mkdir {
    /// Create missing parent directories, and accept directories that already exist
    #[arg(short, long)]
    pub parents: bool,
    /// Paths in the buffer
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<OsString>,
}

/// `mv`
#[derive(Args, Debug)]
pub struct Mv {
    /// Fail instead of overwriting an existing file
    #[arg(short, long)]
    pub no_clobber: bool,
    /// One or more paths in the buffer, followed by the new path or a directory to move them into
    #[arg(required = true, num_args = 2.., value_names = ["SOURCE", "DESTINATION"])]
    pub paths: Vec<OsString>,
}

/// Monitor and manage a Burstbay cluster, recover stranded data and prepare NVMe devices.
#[derive(Parser, Debug)]
#[command(name = "bbadm", version)]
pub struct Bbadm {
    /// Options that all commands share.
    #[command(flatten)]
    pub connection: ConnectionArgs,
    /// The command to run.
    #[command(subcommand)]
    pub command: AdminCommand,
}

/// Commands of `bbadm`.
#[derive(Subcommand, Debug)]
pub enum AdminCommand {
    /// Show the cluster's health, and manage its nodes, data protection and settings
    Cluster {
        /// The operation
        #[command(subcommand)]
        command: ClusterCommand,
    },
    /// Show the operations, latency, throughput, space and queues of all nodes and devices.
    ///
    /// On a terminal, the command shows a screen that is updated at every interval. Otherwise, and
    /// with --count, it prints the same tables as text after every interval. With --json, it prints
    /// one object per line. It keeps running while nodes are down.
    ///
    /// Exit status: 0 after q or --count, 1 if no server replies at the start or the output is
    /// closed, 2 for a usage error.
    #[command(after_long_help = crate::admin::top::REFERENCE)]
    Top(crate::admin::top::Top),
    /// Test whether the cluster accepts writes, for a batch scheduler.
    ///
    /// It does if every partition is served, the backing file system is available on every server,
    /// and a parity group can be placed. A degraded cluster may accept writes.
    ///
    /// Exit status: 0 if it does, 1 if it does not or no server replies, 2 for a usage error.
    Health(crate::admin::availability::HealthArgs),
    /// List, recover or discard stranded files; needs root.
    ///
    /// A file is stranded if it has unsynced changes in the buffer, but cannot be reached on the
    /// backing file system. That happens if it is deleted or replaced there directly, or restored
    /// from an archive. Its data stays in the buffer until you discard it. With munge, the
    /// administrators' group may list and discard files, but not recover them.
    Data {
        /// The operation
        #[command(subcommand)]
        command: crate::admin::data::arguments::DataCommand,
    },
    /// Add, replace and remove data devices, and prepare this machine's NVMe controllers
    Device {
        /// The operation
        #[command(subcommand)]
        command: crate::admin::device::arguments::DeviceCommand,
    },
    /// Print the man page
    #[command(hide = true)]
    Man,
    /// Print a shell completion script
    #[command(hide = true)]
    Completions {
        /// The shell to generate the script for
        #[arg(ignore_case = true)]
        shell: clap_complete::Shell,
    },
}

/// The tables in the help of `bbadm cluster status`. Clap would reflow them in a doc comment.
const STATUS_REFERENCE: &str = "\
Exit status:
  0  healthy: everything is fully redundant, and every node is active and reachable
  3  degraded: everything is served, but a node is missing, a replica is being
     backfilled, a parity group has a missing or corrupt block or two blocks on one
     node, the cluster is too small for its configured redundancy, or files are
     stranded (see `bbadm data`)
  4  unavailable: some metadata is not served, too few devices are active for writes,
     or a parity group is missing more blocks than parity can reconstruct
     (see `bbadm cluster lost`)
  1  no server replied within 5 s, or within --timeout if that is shorter
  2  usage error

Warnings do not change the exit status. Neither do ejected nodes and failed devices,
once their blocks are rebuilt.

With --json, `state` is \"full\" (healthy), \"reduced\" (degraded) or \"interrupted\"
(unavailable).

Node states:
  active       serving
  draining     serving, but its blocks are being moved away
  joining      formatted, but never started
  restarting   running, but has not rejoined the cluster yet
  no lease     running, but must not serve until its lease is renewed
  unreachable  active in the cluster map, but this command cannot reach it
  down         its partitions have failed over, and its devices are offline
  damaged      its commit log has lost records; format the node again
  left         permanently removed from the cluster

Node columns:
  starts       the node's incarnation, which increases with each start of bbd
  raft         its Raft role: leader, voter or witness
  primaries    metadata partitions of which it is the primary
  replicas     metadata partitions of which it is the primary or a backup
  backfills    replicas that are being copied to it
  devices      active data devices
  used, size   used space and capacity of those devices
  dirty, pending, clean
               bytes in each state, in the partitions that it serves
  log          used share of its commit log
  clients      client sessions";

/// Commands of `bbadm cluster`.
#[derive(Subcommand, Debug)]
pub enum ClusterCommand {
    /// Show the health of the cluster, its nodes and its devices.
    ///
    /// The cluster is healthy, degraded or unavailable. Lines that begin with "!" give the reasons.
    /// Any reachable server in --server can supply the cluster map. Parity group counts can be a
    /// few seconds old.
    #[command(after_long_help = STATUS_REFERENCE)]
    Status(Status),
    /// Verify all checksums and parity now, and repair corrupt blocks.
    ///
    /// Every block is read and compared with its checksums, and the parity of every group is computed
    /// again. A block that is corrupt, unreadable, missing or wrong parity is rewritten from the rest of
    /// its group. The pass yields to clients, but is not limited by the setting scrub-rate.
    ///
    /// Without --wait, the command exits when the pass has started. A server that restarts or fails
    /// over then abandons its part. With --wait, the command starts that part again. Interrupting the
    /// command does not stop the pass.
    ///
    /// Exit status: 0 if the pass has started or, with --wait, if everything was checked and all repairs
    /// succeeded; 3 if blocks could not be checked or repaired, or nothing has progressed for --timeout;
    /// 4 if data is lost; 1 if the request was refused or no server is reachable.
    Scrub(crate::admin::scrub::Scrub),
    /// List the files whose unsynced data cannot be read, by path and byte range.
    ///
    /// Reads of a lost range fail with EIO. To clear it, overwrite it, truncate or delete the file,
    /// or run `bbctl purge`. Clean data is not listed, because it is read from the backing file
    /// system. The path is the last one under which Burstbay saw the file. With munge, only
    /// administrators may run this command.
    #[command(after_long_help = crate::admin::lost::REFERENCE)]
    Lost(crate::admin::lost::Lost),
    /// Wait until a joining node is active and holds its share of the metadata replicas.
    ///
    /// To add a node, mount the cluster's backing file system on it, and list existing nodes in its
    /// bb.conf as `join = ["HOST:PORT", ...]` under `[cluster]`. Run `bbd format`, which obtains
    /// node and device IDs from the cluster and formats the commit log and the devices. Then start
    /// the node with `bbd run` or its service.
    ///
    /// This command reports the node's progress and can run on any machine. It exits when the node
    /// is active and its replicas are backfilled or, for a witness, when it is a Raft voter or is
    /// not needed as one. With three or more nodes, it also waits until the Raft quorum has a spare
    /// voter. It changes nothing, so it is safe to interrupt. It can also monitor a node after a
    /// restart.
    ///
    /// Exit status: 0 if the node has joined, 3 if it has not joined within --timeout, 1 if no
    /// server is reachable.
    Join(Join),
    /// Show the cluster's settings.
    ///
    /// With a name, only the value is printed. With --json, times are in seconds, rates in MiB/s and
    /// shares in percent, and -1 means never.
    Get(crate::admin::settings::Get),
    /// Change a setting of the cluster.
    ///
    /// Servers apply the change at once, and running clients within 20 s. A new geometry or
    /// placement applies to new writes only. With munge, this command needs root or the
    /// administrators' group.
    ///
    /// Exit status: 0 if the setting has the value, 1 if the cluster refused it or cannot be
    /// reached, 2 for an unknown name or a malformed value.
    Set(crate::admin::settings::Set),
    /// Sync all dirty data to the backing file system, for example before a shutdown.
    ///
    /// Pinned files are synced too, and stay pinned. Nothing is purged. Stop the writers first,
    /// because the command gives up if dirty data keeps arriving. It continues through a failover.
    /// With munge, it needs root or the administrators' group.
    ///
    /// Exit status: 0 if no dirty data is left; 1 if a file could not be synced, dirty data
    /// remains, or --timeout passed without progress.
    Flush,
    /// Show or change the directories with auto-prestage.
    ///
    /// When a program reads a file below such a directory from the backing file system, the region
    /// that it missed is prestaged in the background. A change applies to files that are opened
    /// afterwards. With munge, a change needs root or the administrators' group.
    AutoPrestage(crate::admin::auto_prestage::AutoPrestageArgs),
    /// Deallocate the freed space of all data devices and commit logs now.
    ///
    /// Servers do this by themselves when a device is idle, or when its share of modified blocks
    /// reaches the threshold. This command does it even on busy devices, at the rate of the setting
    /// unmap-rate, and reports what was sent. In a data device that is a file, it punches holes, so
    /// the file system may give that space to other files. With munge, it needs root or the
    /// administrators' group.
    ///
    /// Exit status: 0 if all devices were unmapped, 1 if a node or device failed or --timeout
    /// passed without progress.
    Unmap(crate::admin::unmap::Unmap),
    /// Remove a node permanently, and rebuild its blocks on the other nodes.
    ///
    /// The command shows what is at risk, and asks for confirmation. The cluster refuses if data
    /// would be lost or the risk is unknown, unless --force is given. It always refuses if the Raft
    /// voters would lose their majority. A running node is stopped first, but `drain` empties one
    /// without lowering the redundancy. An ejected node can return only as a new, empty node.
    ///
    /// With --wait, --timeout limits the time without progress. The rebuild continues if the
    /// command is interrupted, and the same command resumes the wait.
    ///
    /// Exit status: 0 if the node is ejected and, with --wait, redundancy is full again; 3 if too
    /// few nodes remain for that, data was lost or the wait timed out; 1 if the ejection is refused
    /// or fails.
    Eject(crate::admin::eject::EjectArgs),
    /// Move all blocks, metadata replicas and the Raft vote off a node.
    ///
    /// The node keeps serving, and each copy is removed only after its replacement is durable. The
    /// command refuses if the remaining nodes cannot keep the redundancy. An empty node stays in
    /// the cluster until it is ejected, or until the drain is cancelled.
    ///
    /// With --wait, --timeout limits the time without progress.
    ///
    /// Exit status: 0 if the drain has started and, with --wait, the node is empty; 3 if it cannot
    /// be emptied or the wait timed out; 1 if the drain is refused or fails.
    Drain(crate::admin::drain::DrainArgs),
    #[expect(missing_docs, reason = "the help is that of the arguments")]
    RestoreQuorum(crate::admin::restore_quorum::Arguments),
}

/// `status`
#[derive(Args, Debug)]
pub struct Status {
    /// Refresh the status at this interval until interrupted [default interval: 2]
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "2", value_parser = parse_interval)]
    pub watch: Option<f64>,
    /// Also list the devices, commit logs and network rails
    #[arg(long)]
    pub devices: bool,
}

fn parse_servers(text: &str) -> Result<String, bb_client::config::AddressError> {
    bb_client::config::parse_addresses(text).map(|list| list.join(","))
}

pub(crate) fn parse_interval(text: &str) -> Result<f64, String> {
    let seconds: f64 =
        text.parse().map_err(|_| "expected a number of seconds, such as 2 or 0.5")?;
    if (0.1..=86_400.0).contains(&seconds) {
        Ok(seconds)
    } else {
        Err("the interval must be between 0.1 and 86400 seconds".to_owned())
    }
}

/// `join`
#[derive(Args, Debug)]
pub struct Join {
    /// The node's address, as given by `listen` in its bb.conf
    #[arg(value_name = "HOST[:PORT]", value_parser = bb_client::config::parse_address)]
    pub address: String,
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn clap_definitions_are_consistent() {
        Bbctl::command().debug_assert();
        Bbadm::command().debug_assert();
    }

    #[test]
    fn connection_options_may_follow_the_command() {
        let line = ["bbctl", "cp", "-rp", "a", "b", "bb:/c", "--server", "h:1,h:2", "--json"];
        let parsed = Bbctl::try_parse_from(line).expect("valid command line");
        assert_eq!(parsed.connection.servers, ["h:1,h:2"]);
        let Command::Cp(cp) = parsed.command else { panic!("cp") };
        assert!(cp.recursive && cp.preserve && cp.paths.len() == 3);
    }

    #[test]
    fn every_recursive_command_takes_both_letters() {
        let mut checked = 0;
        for command in Bbctl::command().get_subcommands() {
            if command.get_arguments().any(|argument| argument.get_id() == "recursive") {
                for flag in ["-r", "-R"] {
                    let line = [command.get_name(), flag, "/a", "/b"];
                    let matches = command.clone().try_get_matches_from(line).expect("valid");
                    assert!(matches.get_flag("recursive"), "{line:?}");
                }
                checked += 1;
            }
        }
        assert!(checked >= 9, "{checked}");
    }

    #[test]
    fn only_sync_and_prestage_accept_force() {
        let parse = |command| Bbctl::try_parse_from(["bbctl", command, "--force", "buffer", "/a"]);
        for (command, good) in
            [("sync", true), ("prestage", true), ("purge", false), ("pin", false), ("unpin", false)]
        {
            assert_eq!(parse(command).is_ok(), good, "{command}");
        }
    }

    #[test]
    fn watch_interval_is_optional_and_range_checked() {
        let watch = |words: &[&str]| {
            let line = ["bbadm", "cluster", "status"].iter().chain(words);
            let parsed = Bbadm::try_parse_from(line).map_err(|error| error.to_string())?;
            let AdminCommand::Cluster { command: ClusterCommand::Status(status) } = parsed.command
            else {
                return Err("not status".to_owned());
            };
            Ok(status.watch)
        };
        assert_eq!(watch(&[]), Ok(None));
        assert_eq!(watch(&["--watch", "--json"]), Ok(Some(2.0)));
        assert_eq!(watch(&["--watch", "0.5"]), Ok(Some(0.5)));
        for bad in ["0", "-1", "nan", "inf", "x"] {
            assert!(watch(&[&format!("--watch={bad}")]).is_err(), "{bad}");
        }
    }
}

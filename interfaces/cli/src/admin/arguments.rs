//! The command line of `bbadm`. The doc comments are the help texts and man pages.

use clap::{Parser, Subcommand};

use crate::connection::ConnectionArgs;

/// Monitor and manage a Burstbay cluster, recover stranded data and prepare NVMe devices.
#[derive(Parser, Debug)]
#[command(name = "bbadm", version = crate::version::text())]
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
    /// Show the cluster's health; short for `cluster status`
    #[command(after_long_help = STATUS_REFERENCE)]
    Status(super::status::Status),
    /// Show the operations, latency, throughput, space and queues of all nodes and devices.
    ///
    /// On a terminal, the command shows a screen that is updated at every interval. Otherwise, and
    /// with --count, it prints the same tables as text after every interval. With --json, it prints
    /// one object per line. It keeps running while nodes are down.
    ///
    /// Exit status: 0 after q or --count, 1 if no server replies at the start or the output is
    /// closed, 2 for a usage error.
    #[command(after_long_help = super::top::REFERENCE)]
    Top(super::top::Top),
    /// Test whether the cluster accepts writes, for a batch scheduler.
    ///
    /// It does if every partition is served, the backing file system accepts writes from every server,
    /// and a parity group can be placed. A degraded cluster may accept writes.
    ///
    /// Exit status: 0 if it does, 1 if it does not or no server replies, 2 for a usage error.
    Health(super::availability::HealthArgs),
    /// Show the cluster's events, such as failures, failovers, rebuilds and changed settings.
    ///
    /// The command prints the oldest event first, with its local time and its cause. With --json, it
    /// prints one object per line. It works as long as one Raft voter replies.
    Events(super::events::EventsArgs),
    /// Collect what a bug report needs into one archive.
    ///
    /// The archive has the versions, the cluster's status, settings, events and figures, and this
    /// machine's configuration, metrics and logs. Run the command as root on each server or client
    /// that is affected. It also works while the cluster is down.
    ///
    /// The archive contains no key, no comment of bb.conf and no fence command. It does contain host
    /// names, and the logs can name files and users, so read it before you publish it.
    ///
    /// Exit status: 0 if the archive is written, even if parts are missing; otherwise 1.
    Report(super::bug_report::ReportArgs),
    /// Set and show the rules for quality of service: limits on rates, and weights
    Qos {
        /// The operation
        #[command(subcommand)]
        command: super::qos::AdminQos,
    },
    /// Set and show the soft limits on the data that Unix groups hold in the buffer
    Quota {
        /// The operation
        #[command(subcommand)]
        command: super::quota::QuotaCommand,
    },
    /// Show whose data is in the buffer, set a user's limit, or release a user's pins.
    ///
    /// Dirty data needs a sync, and clean data can be purged. Kept data cannot be evicted: it is that
    /// of pinned files, kept directories and scratch directories. The sizes are without parity.
    Usage(super::usage::UsageArgs),
    /// List, recover or discard the stranded files and the retained data of all users.
    ///
    /// A file is stranded if it has unsynced changes in the buffer, but cannot be reached on the
    /// backing file system. That happens if it is deleted or replaced there directly, or restored
    /// from an archive. Its data stays in the buffer until you discard it. `bbctl help data` explains
    /// retained data.
    ///
    /// Users see their own files. With munge, the administrators' group may list and discard all
    /// files, but only root may recover those of other users.
    Data {
        /// The operation
        #[command(subcommand)]
        command: super::data::arguments::DataCommand,
    },
    /// Add, replace and remove data devices, and prepare this machine's NVMe controllers
    Device {
        /// The operation
        #[command(subcommand)]
        command: super::device::arguments::DeviceCommand,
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
     node, the cluster is too small for its configured redundancy, or jobs cannot
     write or sync because the buffer or the backing file system is full or read-only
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
  damaged      its commit log has lost records; replace the node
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
    Status(super::status::Status),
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
    Scrub(super::scrub::Scrub),
    /// List the files whose unsynced data cannot be read, by path and byte range.
    ///
    /// Reads of a lost range fail with EIO. To clear it, overwrite it, truncate or delete the file,
    /// or run `bbctl purge`. Clean data is not listed, because it is read from the backing file
    /// system. The path is the last one under which Burstbay saw the file. With munge, only
    /// administrators may run this command.
    #[command(after_long_help = super::lost::REFERENCE)]
    Lost(super::lost::Lost),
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
    Join(super::join::Join),
    /// Show the cluster's settings.
    ///
    /// With a name, only the value is printed. With --json, times are in seconds, rates in MiB/s and
    /// shares in percent, and -1 means never.
    Get(super::settings::Get),
    /// Change a setting of the cluster.
    ///
    /// Servers apply the change at once, and running clients within 20 s. A new geometry or
    /// placement applies to new writes only. With munge, this command needs root or the
    /// administrators' group.
    ///
    /// Exit status: 0 if the setting has the value, 1 if the cluster refused it or cannot be
    /// reached, 2 for an unknown name or a malformed value.
    Set(super::settings::Set),
    /// Sync all dirty data to the backing file system, for example before a shutdown.
    ///
    /// Pinned files are synced too, and stay pinned. Nothing is purged. Stop the writers first,
    /// because the command gives up if dirty data keeps arriving. It continues through a failover.
    /// With munge, it needs root or the administrators' group.
    ///
    /// Exit status: 0 if no dirty data is left; 1 if a file could not be synced, dirty data
    /// remains, or --timeout passed without progress.
    Flush,
    /// Stop all servers, without failovers or ejections.
    ///
    /// Every partition keeps its replicas, so the stopped cluster survives the loss of as many
    /// servers as the running one. Unsynced data stays in the buffer, unless you run `flush` first.
    /// The servers exit with status 0, and can be started again in any order. With munge, the
    /// command needs root or the administrators' group.
    ///
    /// Exit status: 0 if no server replies any more, 1 if the command is refused or a server still
    /// runs after 30 s.
    Stop(super::stop::StopArgs),
    /// Replaced by the setting read-cache
    #[command(hide = true)]
    AutoPrestage(super::auto_prestage::AutoPrestageArgs),
    /// Allow or forbid new cached and write-back trees.
    ///
    /// `bbctl tree list` shows the existing trees, and an administrator may end any of them with
    /// `bbctl tree off`. With munge, a change needs root or the administrators' group.
    Trees(super::trees::Trees),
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
    Unmap(super::unmap::Unmap),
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
    /// Exit status: 0 if the node is ejected and, with --wait, redundancy is full again; 3 if data
    /// was or may have been lost, too few nodes remain for the rebuild, or the wait timed out; 1 if
    /// the ejection is refused or fails.
    Eject(super::eject::EjectArgs),
    /// Show, start or stop the rebalancing of blocks among the devices.
    ///
    /// Rebalancing is on by default. If the use of two devices in a slice differs by more than 10
    /// percentage points, blocks move to the emptier devices in the background. The rebuild goes
    /// first, and the setting rebuild-share throttles both. No move lowers the redundancy. A stop
    /// lasts until the next start, also across restarts. With munge, only administrators may start
    /// or stop it.
    ///
    /// Exit status: 0 on success or, with --wait, if the use is as even as placement allows; 3 if
    /// nothing has progressed for --timeout (at least 15 s), or --wait finds rebalancing stopped; 1
    /// if the request is refused or no server is reachable.
    Rebalance(super::rebalance::Rebalance),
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
    Drain(super::drain::DrainArgs),
    /// Stop a failure domain, such as a rack, for maintenance
    Domain {
        /// The operation
        #[command(subcommand)]
        command: super::domain::DomainCommand,
    },
    #[expect(missing_docs, reason = "the help is that of the arguments")]
    RestoreQuorum(super::restore_quorum::Arguments),
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn clap_definitions_are_consistent() {
        Bbadm::command().debug_assert();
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

//! The command line of `bbctl`. The doc comments are the help texts and man pages.

use clap::{Parser, Subcommand};

use crate::connection::CommonArgs;
use crate::cp::Cp;
use crate::help::example;
use crate::list::{Ls, Paths};
use crate::namespace::{Mkdir, Mv, Rm};
use crate::run::Run;
use crate::space::Df;
use crate::statistics::FragStatArgs;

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
#[command(name = "bbctl", version = crate::version::text(), help_template = crate::help::template::<Command>())]
pub struct Bbctl {
    /// The options of all commands.
    #[command(flatten)]
    pub common: CommonArgs,
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

/// Commands of `bbctl`.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Copy files between the buffer (bb:/path) and local file systems, keeping their holes
    #[command(after_help = example("cp -r ./input bb:/input"))]
    Cp(Cp),
    /// Write the contents of files to standard output
    #[command(after_help = example("cat /run17/job.log"))]
    Cat(Paths),
    /// List directory contents
    #[command(after_help = example("ls -l /run17"))]
    Ls(Ls),
    /// Show file attributes
    #[command(after_help = example("stat /run17/state.h5"))]
    Stat(Paths),
    /// Show how many bytes of each file are dirty, pending, clean and deletable
    #[command(after_help = example("frag-stat /run17/state.h5"))]
    FragStat(FragStatArgs),
    /// Show the size, used space and free space of the buffer and the backing file system
    #[command(after_help = example("df"))]
    Df(Df),
    /// Show the client's settings, and where each comes from.
    ///
    /// The commands, the libraries and the mount use these values when they start in this
    /// environment, unless their own options override them. No server is contacted. The exit status
    /// is 1 if a value or the configuration file is invalid.
    #[command(after_help = example("settings"))]
    Settings,
    /// Show how much data Unix groups hold in the buffer, and their quotas.
    ///
    /// A file counts for the group that owns it. A group may pass its limit, and the servers then
    /// sync and purge its oldest data. With munge, you see only your own groups.
    #[command(after_help = example("quota users"))]
    Quota(crate::admin::quota::QuotaArgs),
    /// Show the limits on your I/O rates, or tighten them
    #[command(after_help = example("qos set --job 4711 --bandwidth 200MiB"))]
    Qos {
        /// The operation [default: list]
        #[command(subcommand)]
        command: Option<crate::admin::qos::UserQos>,
    },
    /// Load a directory, and keep it in the buffer for a time.
    ///
    /// No purge drops its data meanwhile, and the servers also load new and changed files. You can
    /// keep any directory that you may list. If it does not fit, the command fails before it loads
    /// anything. A repeat renews the keep. Without arguments, it lists the kept directories.
    ///
    /// A directory that you own also becomes a cached tree; see `bbctl tree`.
    #[command(after_help = example("keep /datasets/coco --for 14d"))]
    Keep(crate::keep::KeepArgs),
    /// Make a directory whose files never reach the backing file system.
    ///
    /// The directory must be empty, and is created if it is missing. Its size counts against your
    /// limit, and a write beyond it fails. With --evict, old files are removed instead. A repeat
    /// changes the settings. Without arguments, it lists your scratch directories.
    #[command(after_help = example("scratch /work/kv --size 500G --evict lru"))]
    Scratch(crate::scratch::ScratchArgs),
    /// The residency operations.
    #[command(flatten)]
    Residency(crate::residency::Command),
    /// Get back the data of your files that were deleted, emptied or replaced by mistake.
    ///
    /// A file is stranded if it has unsynced data, but was deleted or replaced directly on the backing
    /// file system. Its data stays until you discard it.
    ///
    /// Other data is retained for ten minutes, unless its space is needed: the clean data of a file
    /// that was deleted or emptied directly, and unsynced data that may have been replaced by a copy
    /// of its own backing file.
    #[command(subcommand)]
    #[command(after_help = example("data recover ~/recovered"))]
    Data(crate::admin::data::arguments::DataCommand),
    /// Queue a copy of a file or a tree between tiers, and print its ID.
    ///
    /// Names have the form TIER:/path; `bbctl tiers` lists the tiers. A target is the name that the
    /// copy gets, and a tree is merged into it. Each file is replaced only when its copy is complete
    /// and durable. Between bb and bfs at one path, a transfer is a sync or a prestage.
    ///
    /// A process of yours, the mover, does the work after this command has exited. `bbctl ops` shows
    /// the progress and the result.
    #[command(after_help = example("transfer --wait bb:/run17 s3://archive/run17"))]
    Transfer(Box<bb_transfer::options::Transfer>),
    /// List the tiers that a transfer can name
    #[command(after_help = example("tiers"))]
    Tiers,
    /// Tell what a job's datasets are for, so that transfers order and keep them suitably
    #[command(subcommand)]
    #[command(after_help = example("dataset hint --job 4711 --lifespan temporary bb:/run17/tmp"))]
    Dataset(crate::transfer::dataset::DatasetCommand),
    /// Run your queued transfers on this host, also those whose mover has died
    #[command(after_help = example("mover --stay"))]
    Mover(crate::transfer::serve::Mover),
    /// List, await, reorder or cancel transfers, syncs, prestages and purges.
    ///
    /// A transfer, sync or prestage is queued on the servers, and continues after its command has exited and
    /// after a failover. With munge, you see only your own operations, unless you are root.
    #[command(after_help = example("ops list --all"))]
    Ops(crate::operations::Ops),
    /// Speed up directories with many small files.
    ///
    /// A cached tree suits software environments and training sets: servers and clients cache its
    /// names, attributes and small files. After a direct change on the backing file system, run
    /// `bbctl tree refresh`.
    ///
    /// A write-back tree suits a job's output: its names are only in the buffer until a sync.
    ///
    /// Changes through Burstbay are seen at once. Trees cannot be nested. Renames and hard links
    /// cannot cross a tree's boundary, and its root and the directories above it cannot be moved or
    /// removed.
    #[command(subcommand)]
    #[command(after_help = example("tree cached /envs/pytorch"))]
    Tree(crate::trees::TreeCommand),
    /// Show the I/O of batch jobs
    #[command(after_help = example("job stats 4711"))]
    Job(crate::job::Job),
    /// Remove files or directories
    #[command(after_help = example("rm -r /run17/tmp"))]
    Rm(Rm),
    /// Create directories
    #[command(after_help = example("mkdir -p /run17/output"))]
    Mkdir(Mkdir),
    /// Move or rename files and directories
    #[command(after_help = example("mv /run17/state.new /run17/state.h5"))]
    Mv(Mv),
    /// Run a program that uses the buffer.
    ///
    /// The program and its children find the buffer under the mount point, and through paths with
    /// the prefix "ime:". If the host has no mount there, the job gets its own, to which --server,
    /// --timeout and --net-if apply. If the host allows none, the program uses the preload library.
    ///
    /// The exit status is the program's. It is 127 if the program was not found, 126 if it could
    /// not be started, and 125 if a library is missing, a setting is invalid, the job's mount
    /// cannot connect, or the mount of --one-path is not possible.
    #[command(after_help = example("run --mount-point /bb -- wc -l /bb/run17/job.log"))]
    Run(Run),
    /// Run a buffer of your own in the memory or on the disks of a job's nodes, without root.
    ///
    /// An instance keeps its settings, and the names of its files, under BB_INSTANCE_HOME, by default
    /// ~/.local/state/burstbay. All its hosts must share that directory. --net-if selects the
    /// servers' interfaces, such as ib0-verbs or eth0-tcp. The default of --timeout is 120.
    #[command(subcommand)]
    #[command(after_help = example("adhoc run --memory 4GiB --mount-point ./results -- ./simulation"))]
    Adhoc(Box<crate::adhoc::arguments::AdhocCommand>),
    /// Run a program, and record what it and its children do with their files.
    ///
    /// This needs no root, no recompilation and no cluster. `bbctl trace report` then names the slow
    /// patterns and their remedies. An icf file can also put a cache or a proxy in front of files.
    ///
    /// The exit status is the program's, or 125 if the trace could not start, and 126 or 127 if the
    /// program did not.
    #[command(after_help = example("trace -c run.trace -- ./simulation"))]
    Trace(Box<crate::trace::arguments::Trace>),
    /// The work of the hooks for Slurm
    #[command(subcommand, hide = true)]
    Slurm(crate::slurm::SlurmCommand),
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

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn every_command_has_a_group_and_a_valid_example() {
        let help = Bbctl::command().render_help().to_string();
        for command in Bbctl::command().get_subcommands().filter(|command| !command.is_hide_set()) {
            let name = command.get_name();
            assert_eq!(help.matches(&format!("\n  {name} ")).count(), 1, "{name}");
            let example = command.get_after_help().expect(name).to_string();
            let words = example.split_whitespace().skip(1);
            let parsed = Bbctl::command().try_get_matches_from(words).expect(name);
            assert_eq!(parsed.subcommand_name(), Some(name));
        }
    }

    #[test]
    fn clap_definitions_are_consistent() {
        Bbctl::command().debug_assert();
    }

    #[test]
    fn connection_options_may_follow_the_command() {
        let line = ["bbctl", "cp", "-rp", "a", "b", "bb:/c", "--server", "h:1,h:2", "--json"];
        let parsed = Bbctl::try_parse_from(line).expect("valid command line");
        assert_eq!(parsed.common.connection.servers, ["h:1,h:2"]);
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
}

//! The command line of `bbctl adhoc`.

use std::ffi::OsString;

use bb_instances::options::{Agent, HostArgs, Start};
use clap::{Args, Subcommand};

/// Commands of `bbctl adhoc`.
#[derive(Subcommand, Debug)]
pub enum AdhocCommand {
    /// Start an instance, run a program on it as `bbctl run` does, and stop it.
    ///
    /// The files are saved in --backing, or else in an existing --mount-point. Without either, the
    /// start needs --scratch.
    ///
    /// With --name and no other option but --mount-point, --preload and --no-mount, the program
    /// joins that running instance, which stays.
    ///
    /// The exit status is the program's, or 128 plus the signal that ended it. It is 125 if the
    /// instance did not start, 126 or 127 if the program did not, and 74 if the program succeeded
    /// but the final sync failed.
    Run(Run),
    /// Start an instance that lives until `stop` or its time limit.
    ///
    /// The files are saved in --backing, or else in an existing --mount-point. Without either, the
    /// start needs --scratch.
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
    /// The way in which the program reaches it.
    #[command(flatten)]
    pub access: crate::run::Access,
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "PROGRAM")]
    pub command: Vec<OsString>,
}

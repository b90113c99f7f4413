//! The command lines of the staging commands. The doc comments are the help texts and man pages.

use std::cell::Cell;
use std::ffi::OsString;

use clap::{ArgAction, Args, Parser};

use crate::ime::Tool;

const REFERENCE: &str = "\
A name is ime://RELATIVE or ime:///ABSOLUTE on the backing file system, or a local path under the \
mount point of the backing file system or of the buffer. A directory stands for everything under it. \
Names are literal: wildcards, ~ and variables are not expanded.

Each line of a policy file has a keyword and one or more names: IN for ime-stage-in.sh, and SYNC, \
PURGE, RETAIN or DISCARD for ime-stage-out.sh. CACHE_TREE and WRITE_BACK_TREE make a directory a \
tree from the stage-in to the stage-out; see `bbctl tree`. KEEP has one directory and an optional \
time, such as 14d; see `bbctl keep`. Keywords may have any letter case. Put a name with \
spaces in single or double quotes. A word that starts with # starts a comment.

The command connects to the servers by itself and needs no mount. ime-environment-variables(7) \
lists its settings.

Exit status: 0 on success, 1 if an operation failed, 2 for a mistake in the options or the policy. \
After a mistake, nothing is done. After a failed operation, the other names are still processed.";

/// The options of both commands.
#[derive(Args)]
#[command(
    version = crate::version::text(),
    disable_help_flag = true,
    disable_version_flag = true,
    args_override_self = true,
    after_long_help = REFERENCE
)]
pub struct Options {
    /// The configuration file [default: IM_CLIENT_CFG_FILE, then /etc/ddn/ime/ime.conf, then
    /// /etc/burstbay/bb.conf]
    #[arg(short, long, value_name = "FILE")]
    pub config_file: Option<String>,
    /// Read names and their keywords from a policy file; - is standard input
    #[arg(short = 'f', long, value_name = "FILE")]
    pub policy_file: Vec<OsString>,
    /// Read names and their keywords from the #BB_LUA directives of a job script
    #[arg(long, value_name = "FILE")]
    pub job_script: Option<OsString>,
    /// Take relative names from this directory, which need not be mounted on this host
    #[arg(short = 'C', long, value_name = "DIRECTORY")]
    pub directory: Option<OsString>,
    /// Only look for mistakes; the files need not exist. If the cluster does not reply within 5
    /// seconds, check only the syntax
    #[arg(long)]
    pub check: bool,
    /// With --check, wait for the cluster as a real run does, and fail without it
    #[arg(long)]
    pub wait: bool,
    /// Print a line for each file
    #[arg(short, long)]
    pub verbose: bool,
    /// Print help; -hh prints more
    #[arg(short, long, action = ArgAction::HelpShort, display_order = 100)]
    help: (),
    /// Print the version
    #[arg(long, action = ArgAction::Version, display_order = 100)]
    version: (),
    /// Set once the command has found a mistake in the policy.
    #[arg(skip)]
    pub has_mistakes: Cell<bool>,
}

/// Load the input of a job into the buffer, and wait until it is there.
///
/// Data that is already in the buffer is not loaded again.
#[derive(Parser)]
#[command(name = Self::NAME)]
pub struct StageIn {
    #[command(flatten)]
    pub options: Options,
    /// The files or directories to load
    #[arg(value_name = "NAME")]
    pub names: Vec<OsString>,
}

/// Sync, purge or discard the output of a job, and wait until that is done.
///
/// A file follows the keyword of its own name, or else that of the nearest directory above it.
/// DISCARD never removes a file that another keyword names or reaches through a symbolic link, and
/// PURGE never drops data whose sync failed.
#[derive(Parser)]
#[command(name = Self::NAME)]
pub struct StageOut {
    /// Remove nothing for DISCARD, as for a job that will run again
    #[arg(long)]
    pub no_discard: bool,
    /// Remove these files or directories from the buffer and the backing file system
    #[arg(short, long = "DISCARD", alias = "discard", value_name = "NAME", num_args = 1..)]
    pub discard: Vec<OsString>,
    /// Sync these files or directories, and then drop them from the buffer
    #[arg(short, long = "PURGE", alias = "purge", value_name = "NAME", num_args = 1..)]
    pub purge: Vec<OsString>,
    /// Sync these files or directories, and keep them in the buffer
    #[arg(short, long = "SYNC", alias = "sync", value_name = "NAME", num_args = 1..)]
    pub sync: Vec<OsString>,
    #[command(flatten)]
    pub options: Options,
    /// The files or directories to sync, as with -s
    #[arg(value_name = "NAME")]
    pub names: Vec<OsString>,
}

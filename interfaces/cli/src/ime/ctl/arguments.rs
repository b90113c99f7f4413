//! The command line of `ime-ctl`. The doc comments are the help text and the man page.

use std::ffi::OsString;

use bb_proto::Fid;
use clap::{ArgGroup, Parser};

use crate::admin::data::arguments::parse_id;
use crate::admin::unmap::parse_threshold;
use crate::ime::Tool;
use crate::ime::arguments::About;

const REFERENCE: &str = "\
Each PATH lies in a mount of the buffer. Quoted wildcards (*, ? and [...]) are expanded. Symbolic \
links are followed within the mount, except for those that --purge finds under a directory.

The commands for the mount and the cluster take the mount point as PATH. They need root, or the \
user who runs the mount.

Exit status: 0 on success, 1 if an operation failed, 2 for a usage error. After an error, the other \
arguments are still processed. --purge and --purge-stale, however, do nothing at all if an option \
is wrong.";

const FILES: &str = "Commands for files";
const CLUSTER: &str = "Commands for the mount and the cluster";

/// Move the data of files between the buffer and the backing file system, through a mount.
///
/// The mount does the work over its own connections, so this command needs no configuration. Give
/// one command. The log levels can accompany any command, or stand alone.
#[derive(Parser)]
#[command(name = Self::NAME, after_long_help = REFERENCE, group = ArgGroup::new("command"))]
pub struct Ctl {
    /// Load files from the backing file system; clean data in the buffer is read afresh
    #[arg(short = 'i', long, group = "command", help_heading = FILES)]
    pub prestage: bool,
    /// Write dirty data to the backing file system, and keep it in the buffer
    #[arg(short = 'r', long, group = "command", help_heading = FILES)]
    pub sync: bool,
    /// Drop all data from the buffer; data that was not synced is lost
    #[arg(short = 'p', long, group = "command", help_heading = FILES)]
    pub purge: bool,
    /// Drop only clean data from the buffer
    #[arg(long, group = "command", help_heading = FILES)]
    pub purge_synced: bool,
    /// Exempt files from automatic sync and purge
    #[arg(long, group = "command", help_heading = FILES)]
    pub pin: bool,
    /// Allow automatic sync and purge again
    #[arg(long, group = "command", help_heading = FILES)]
    pub unpin: bool,
    /// Show how many bytes are dirty, clean and being synced
    #[arg(short = 's', long, group = "command", help_heading = FILES)]
    pub frag_stat: bool,
    /// Print the id (FID) of each file; it has only one form, of 32 hexadecimal digits
    #[arg(long, visible_alias = "get-short-fid", group = "command", help_heading = FILES)]
    pub get_long_fid: bool,

    /// Drop the data of a file that was deleted directly on the backing file system
    #[arg(long, value_name = "FID", value_parser = parse_id, group = "command", help_heading = CLUSTER)]
    pub purge_stale: Option<Fid>,
    /// Start to deallocate the freed space of all devices, even of busy ones
    #[arg(long, group = "command", help_heading = CLUSTER)]
    pub unmap: bool,
    /// Set the percentage of modified blocks at which a busy device is unmapped; a negative number
    /// disables that trigger
    #[arg(long, value_name = "PERCENT", allow_negative_numbers = true, help_heading = CLUSTER)]
    #[arg(value_parser = parse_threshold)]
    pub unmap_threshold: Option<i32>,
    /// Set the mount's log level: 0 trace, 1 debug, 2 information, 3 warning, 4 error, 5 fatal
    #[arg(long, value_name = "LEVEL", help_heading = CLUSTER)]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=5))]
    pub client_log_level: Option<u32>,
    /// Set the log level of all servers, until each restarts
    #[arg(long, value_name = "LEVEL", help_heading = CLUSTER)]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=5))]
    pub server_log_level: Option<u32>,

    /// Wait until a prestage, sync or purge has ended, and report its failure
    #[arg(short, long)]
    pub block: bool,
    /// With --prestage: keep the clean data that is already buffered
    #[arg(short = 'K', long)]
    pub keep: bool,
    /// Include all files under directories
    #[arg(short = 'R', long)]
    pub recursive: bool,
    /// Print sizes with units, such as 7.81 GiB
    #[arg(short = 'H', long)]
    pub human: bool,
    /// Print one line per file: the dirty, clean and syncing bytes and the path, separated by
    /// tabs; or only the FID
    #[arg(long)]
    pub short: bool,
    /// Print a line for each action, and more about each file with --frag-stat
    #[arg(short = 'V', long)]
    pub verbose: bool,
    #[command(flatten)]
    about: About,
    /// Files or directories in the mount
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<OsString>,
}

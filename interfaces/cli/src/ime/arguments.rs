//! The command lines of the commands that need no mount. The doc comments are the help texts and man
//! pages.

use std::ffi::OsString;

use clap::{ArgAction, Args, Parser};

use super::Tool;

const REFERENCE: &str = "\
A path is ime://RELATIVE or ime:///ABSOLUTE on the backing file system, or a local path under the \
mount point of the backing file system or of the buffer. Unless stated otherwise, quoted wildcards \
(*, ? and [...]) are expanded, and symbolic links are followed within the backing file system.

The command connects to the servers by itself and needs no mount. ime-environment-variables(7) \
lists its settings.

Exit status: 0 on success, 1 if an operation failed, 2 for a usage error. After an error, the other \
arguments are still processed.";

/// `-h` and `-v`.
#[derive(Args)]
#[command(
    version = crate::version::text(),
    disable_help_flag = true,
    disable_version_flag = true,
    args_override_self = true
)]
pub struct About {
    /// Print help; -hh prints more
    #[arg(short, long, action = ArgAction::HelpShort, display_order = 100)]
    help: (),
    /// Print the version
    #[arg(short, long, action = ArgAction::Version, display_order = 100)]
    version: (),
}

/// The arguments that all these commands take.
#[derive(Args)]
#[command(after_long_help = REFERENCE)]
pub struct Common {
    /// The configuration file [default: IM_CLIENT_CFG_FILE, then /etc/ddn/ime/ime.conf, then
    /// /etc/burstbay/bb.conf]
    #[arg(short = 'c', value_name = "FILE")]
    pub config: Option<String>,
    /// The log level: 0 trace, 1 debug, 2 information, 3 warning, 4 error, 5 fatal [default:
    /// IM_CLIENT_DEBUG_LEVEL, then 3]
    #[arg(short = 'L', value_name = "LEVEL", value_parser = clap::value_parser!(u8).range(0..=5))]
    pub log_level: Option<u8>,
    /// Append the log to this file [default: IM_CLIENT_LOG_FILE, then standard error]
    #[arg(short = 'l', value_name = "FILE")]
    pub log_file: Option<String>,
    #[command(flatten)]
    about: About,
    /// The files or directories
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<OsString>,
}

impl Common {
    /// The settings of a command that has other options.
    pub const fn new(config: Option<String>, paths: Vec<OsString>) -> Self {
        let about = About { help: (), version: () };
        Self { config, log_level: None, log_file: None, about, paths }
    }
}

/// The options of `ime-sync` and `ime-prestage`.
#[derive(Args)]
pub struct Transfer {
    /// Wait until the data has been copied
    #[arg(short, long)]
    pub block: bool,
    /// Include all files under directories
    #[arg(short, visible_short_alias = 'R', long)]
    pub recursive: bool,
    /// Print the progress of each file
    #[arg(short = 'V', long)]
    pub verbose: bool,
}

/// Write the dirty data of files to the backing file system.
///
/// The data also stays in the buffer, as clean data. Without -b, the command returns once the
/// servers have accepted the work, and cannot report a later failure.
#[derive(Parser)]
#[command(name = Self::NAME)]
pub struct Sync {
    #[command(flatten)]
    pub transfer: Transfer,
    #[command(flatten)]
    pub common: Common,
}

/// Load files from the backing file system into the buffer.
///
/// Clean data that is already buffered is read afresh, and dirty data stays. Without -b, the command
/// returns once the servers have accepted the work, and cannot report a later failure.
#[derive(Parser)]
#[command(name = Self::NAME)]
pub struct Prestage {
    #[command(flatten)]
    pub transfer: Transfer,
    /// Keep the clean data that is already buffered, and load only the rest
    #[arg(short = 'K', long)]
    pub keep: bool,
    #[command(flatten)]
    pub common: Common,
}

/// Drop the data of files from the buffer, including data that was never synced.
///
/// The files then read as on the backing file system. Without -k, the command needs write
/// permission, does nothing at all if an option is wrong, and does not follow the symbolic links that
/// it finds under a directory.
#[derive(Parser)]
#[command(name = Self::NAME)]
pub struct Release {
    /// Drop only clean data, and keep the data that was not synced
    #[arg(short = 'k')]
    pub keep_dirty: bool,
    /// Wait until the data has been dropped
    #[arg(short, long)]
    pub block: bool,
    /// Include all files under directories
    #[arg(short, visible_short_alias = 'R', long)]
    pub recursive: bool,
    #[command(flatten)]
    pub common: Common,
}

/// Exempt files from automatic sync and purge, or allow both again.
///
/// A pin survives restarts of the servers, and does not prevent an explicit sync or purge. Only the
/// file's owner and users who may write it can change its pin.
#[derive(Parser)]
#[command(name = Self::NAME)]
pub struct Pin {
    /// Pin the files; this is the default
    #[arg(short = 'M', conflicts_with = "unpin")]
    pin: bool,
    /// Unpin the files
    #[arg(short = 'm')]
    pub unpin: bool,
    /// Include all files under directories
    #[arg(short, visible_short_alias = 'R', long)]
    pub recursive: bool,
    #[command(flatten)]
    pub common: Common,
}

/// Show how many bytes of each file are dirty, clean and being synced.
///
/// Dirty bytes exist only in the buffer. Clean bytes are both in the buffer and on the backing file
/// system. A file is completely synced when its dirty and syncing bytes are 0.
#[derive(Parser)]
#[command(name = Self::NAME)]
pub struct FragStat {
    /// Include all files under directories
    #[arg(short, visible_short_alias = 'R', long)]
    pub recursive: bool,
    #[command(flatten)]
    pub common: Common,
}

/// Write the contents of files to standard output.
///
/// Bytes that are not in the buffer come from the backing file system.
#[derive(Parser)]
#[command(name = Self::NAME)]
pub struct Cat {
    #[command(flatten)]
    pub common: Common,
}

/// Print the ids (FIDs) of files.
///
/// A FID has 32 hexadecimal digits, and stays the same when the file is renamed. With several
/// arguments, the path follows each FID. This command does not expand wildcards.
#[derive(Parser)]
#[command(name = Self::NAME)]
pub struct FileToFid {
    #[command(flatten)]
    pub common: Common,
}

/// List the files that have data in the buffer.
///
/// The command prints the path of each such file at or under PATH, in byte order. It omits files
/// that you may not read or find, and does not follow the symbolic links under a directory.
#[derive(Parser)]
#[command(name = Self::NAME)]
pub struct Lsfiles {
    #[command(flatten)]
    pub common: Common,
}

/// Remove files from the buffer and from the backing file system.
///
/// For a symbolic link, only the link is removed, also with -r. The command does nothing at all if an
/// option is wrong.
#[derive(Parser)]
#[command(name = Self::NAME)]
pub struct Remove {
    /// Remove directories and their contents
    #[arg(short, visible_short_alias = 'R', long)]
    pub recursive: bool,
    #[command(flatten)]
    pub common: Common,
}

/// Show the attributes of files, and their bytes in the buffer.
///
/// The size and the times include the changes that have not been synced. For an argument that is a
/// symbolic link, the command describes the link itself.
#[derive(Parser)]
#[command(name = Self::NAME)]
pub struct Stat {
    /// Describe the target of a symbolic link
    #[arg(short)]
    pub follow: bool,
    /// Include everything under directories, and under symbolic links to directories; a link to a
    /// file is then an error without -f
    #[arg(short, visible_short_alias = 'R', long)]
    pub recursive: bool,
    #[command(flatten)]
    pub common: Common,
}

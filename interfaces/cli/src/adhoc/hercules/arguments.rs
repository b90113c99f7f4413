//! The command lines of the programs of Hercules.

use std::path::PathBuf;

use bb_hosted::hercules::{METADATA_PORT, ROOT, parse_capacity};
use clap::{ArgAction, Args, Parser};

/// Mount an ad hoc instance through FUSE, as the program of Hercules does.
///
/// With -d 0 or 1 the command starts the instance, which ends with its last mount.
#[derive(Parser)]
#[command(name = "imssfs", version = crate::version::text(), disable_help_flag = true)]
pub struct Imssfs {
    #[command(flatten)]
    pub flags: Flags,
}

/// Start an ad hoc instance for libimss_posix.so. It lives until umount.imss
#[derive(Parser)]
#[command(name = "mount.imss", version = crate::version::text(), disable_help_flag = true)]
pub struct Mount {
    #[command(flatten)]
    pub flags: Flags,
}

/// Stop the instance of mount.imss or imssfs, and unmount it on this host. Its data is discarded
#[derive(Parser)]
#[command(name = "umount.imss", version = crate::version::text())]
pub struct Unmount {
    /// The mount point that -l gave, if several instances run
    pub mount_point: Option<PathBuf>,
}

#[derive(Args)]
pub struct Flags {
    /// The mount point
    #[arg(short = 'l', value_name = "DIRECTORY")]
    pub mount_point: Option<PathBuf>,
    /// The hosts of the servers [default: this host]
    #[arg(short = 'h', value_name = "FILE")]
    pub hosts: Option<PathBuf>,
    /// The number of servers; from 65536 on, the same as -S [default: one per host]
    #[arg(short = 's', value_name = "N")]
    pub servers_or_bytes: Option<u64>,
    /// The space of all servers, in bytes or with a unit; below 65536, in GiB
    #[arg(short = 'S', value_name = "SIZE", value_parser = parse_capacity)]
    pub total_bytes: Option<u64>,
    /// Without -S, the space of each server [default: 2GiB]
    #[arg(short = 'B', value_name = "SIZE", value_parser = parse_capacity)]
    pub server_bytes: Option<u64>,
    /// The instance's URI
    #[arg(short = 'r', value_name = "URI", default_value = ROOT)]
    pub root: String,
    /// The metadata hosts; the first is part of the instance's name [default: this host]
    #[arg(short = 'a', value_name = "FILE")]
    pub metadata_hosts: Option<PathBuf>,
    /// The metadata port, which is part of the instance's name
    #[arg(short = 'm', value_name = "PORT", default_value_t = METADATA_PORT)]
    pub metadata_port: u16,
    /// 0 or 1 starts the servers; 2 uses those of imss-server
    #[arg(short = 'd', value_name = "MODE", default_value_t = 1, value_parser = clap::value_parser!(u8).range(..=2))]
    pub deployment: u8,
    /// LOCAL keeps data on its writer's host; RR, BUCKETS, HASH, CRC16b and CRC64b spread it
    #[arg(short = 'P', default_value = "RR")]
    pub policy: String,
    /// The copies of each block
    #[arg(short = 'R', value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=3))]
    pub copies: u8,
    /// No effect: the servers choose free ports
    #[arg(short = 'p', value_name = "PORT")]
    _port: Option<u16>,
    /// No effect: the client chooses the size of its transfers
    #[arg(short = 'b', visible_short_alias = 'o', value_name = "SIZE")]
    _block_size: Vec<u64>,
    /// No effect: there is no separate metadata server
    #[arg(short = 'M', visible_short_aliases = ['e', 'x'], value_name = "VALUE")]
    _metadata: Vec<String>,
    /// Print help
    #[arg(short = 'H', long = "help", action = ArgAction::Help)]
    _help: Option<bool>,
}

/// Run this host's servers of an ad hoc instance, with the command lines of the server of Hercules.
///
/// Run it on each host of the host file. The instance ends with the last such process. With three
/// arguments, which start a metadata server in Hercules, the process only waits for a signal.
#[derive(Parser)]
#[command(name = "imss-server", version = crate::version::text())]
pub struct Server {
    /// The instance's URI, such as imss://
    #[arg(value_name = "URI")]
    pub uri_or_file: String,
    /// No effect: the servers choose free ports
    #[arg(value_name = "PORT")]
    _port: u16,
    /// The space of each server, in GiB or with a unit; 0 stands for 2GiB
    pub size: String,
    /// The first metadata host, which is part of the instance's name
    #[arg(requires = "hosts")]
    pub metadata_host: Option<String>,
    /// The metadata port, which is part of the instance's name
    pub metadata_port: Option<u16>,
    /// The number of servers, which take the hosts in turn
    pub servers: Option<u16>,
    /// The hosts of the servers
    #[arg(value_name = "HOSTFILE")]
    pub hosts: Option<PathBuf>,
    /// No effect: each server has one reactor
    #[arg(value_name = "THREADS")]
    _threads: Option<u32>,
}

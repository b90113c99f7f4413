//! The command line of `bbadm device`.

use std::path::PathBuf;

use bb_proto::bb_conf::{PciAddress, parse_size};
use clap::{Args, Subcommand};

pub use super::change::arguments::ChangeCommand;

/// Commands of `bbadm device`.
#[derive(Subcommand, Debug)]
pub enum DeviceCommand {
    /// A command for this machine's controllers.
    #[command(flatten)]
    Local(LocalCommand),
    /// A command for a running cluster.
    #[command(flatten)]
    Change(ChangeCommand),
}

/// The commands of `bbadm device` that need no cluster.
#[derive(Subcommand, Debug)]
pub enum LocalCommand {
    /// Show this machine's NVMe controllers, their namespaces and users, and the huge pages
    List,
    /// Reserve huge pages and bind controllers to vfio-pci, for the SPDK and VFIO providers.
    ///
    /// Every controller is checked before any is changed. A controller that is mounted or otherwise
    /// in use is always refused. One that contains a file system or partition table is refused
    /// without --force. Nothing is written to the devices. A controller that is already bound to
    /// vfio-pci is left as it is. The settings last until the next boot.
    Setup(Setup),
    /// Bind controllers back to the kernel's nvme driver.
    ///
    /// Every controller is checked before any is changed. A controller that a process has open is
    /// refused. A controller that is already bound to the nvme driver is left as it is.
    Release(Release),
}

/// The controllers that a command applies to.
#[derive(Args, Debug)]
#[group(required = true, multiple = true)]
pub struct Controllers {
    /// PCI addresses, such as 0000:5e:00.0
    #[arg(value_name = "ADDRESS")]
    pub addresses: Vec<PciAddress>,
    /// Take the `pci` devices of this bb.conf; repeat it for several servers on one machine
    #[arg(long, value_name = "FILE")]
    pub config: Vec<PathBuf>,
}

/// `setup`
#[derive(Args, Debug)]
pub struct Setup {
    /// The controllers to bind.
    #[command(flatten)]
    pub controllers: Controllers,
    /// Grow the machine's huge page pool to at least this size, such as 2GiB [default: `buffers`
    /// plus 128 MiB for each --config, otherwise 384 MiB]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub huge_pages: Option<u64>,
    /// Also bind a controller that contains a file system or partition table, or cannot be checked
    #[arg(long)]
    pub force: bool,
    /// Do nothing, and reserve no huge pages, if the configuration has no `pci` device
    #[arg(long)]
    pub if_pci: bool,
    /// Like --if-pci, but reserve huge pages for an `nvmeof` device too
    #[arg(long, conflicts_with = "if_pci")]
    pub if_user_space: bool,
    /// Warn about a controller that is not on the bus, and bind the others
    #[arg(long)]
    pub skip_missing: bool,
}

/// `release`
#[derive(Args, Debug)]
pub struct Release {
    /// The controllers to bind.
    #[command(flatten)]
    pub controllers: Controllers,
    /// Also return all huge pages that no process uses to the kernel
    #[arg(long)]
    pub free_huge_pages: bool,
}

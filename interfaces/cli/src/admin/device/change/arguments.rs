//! The command lines of `bbadm device add`, `remove` and `replace`.

use clap::{Args, Subcommand};

/// The commands of `bbadm device` that change a running cluster.
#[derive(Subcommand, Debug)]
pub enum ChangeCommand {
    /// Format a device and add it to a running node.
    ///
    /// First list the device in a `[[device]]` table of that node's bb.conf. The server reads the
    /// file again, and opens no device that it does not list. New data uses the device at once.
    /// The command can be interrupted and repeated.
    ///
    /// Exit status: 0 if the device is in service, 1 otherwise.
    Add(Add),
    /// Take a device out of service permanently.
    ///
    /// A healthy device is drained first: its blocks are copied, so redundancy never falls. Its node
    /// retires it when it is empty. A failed device is retired at once, and its blocks are rebuilt.
    /// Delete its table from bb.conf only after `bbadm cluster status --devices` no longer lists it.
    ///
    /// Exit status: 0 if the removal has begun or, with --wait, is complete; 3 if --wait finds that
    /// the blocks cannot all be moved or rebuilt; 1 if it was refused.
    #[command(override_usage = "bbadm device remove [OPTIONS] [NODE] <DEVICE>")]
    Remove(Remove),
    /// Add the device NEW to the node of the device OLD, and then remove OLD.
    ///
    /// NEW must be listed in the node's bb.conf. If OLD has failed, NEW may have the same path or
    /// address. If NEW cannot be added, OLD is unchanged.
    ///
    /// Exit status: as for `remove`.
    #[command(override_usage = "bbadm device replace [OPTIONS] [NODE] <OLD> <NEW>")]
    Replace(Replace),
}

/// How a new device is formatted.
#[derive(Args, Debug)]
pub struct Format {
    /// Overwrite a new device that contains data, unless it is in use
    #[arg(long)]
    pub force: bool,
    /// Do not zero-fill a new file; the first write to each block is then slower
    #[arg(long)]
    pub sparse: bool,
}

/// `add`
#[derive(Args, Debug)]
pub struct Add {
    /// The node's number in `bbadm cluster status`, or its HOST:PORT
    pub node: String,
    /// The value of `path`, `pci` or `nvmeof` in the node's bb.conf; append /ns2 for namespace 2
    pub device: String,
    /// How the device is formatted.
    #[command(flatten)]
    pub format: Format,
}

/// `remove`
#[derive(Args, Debug)]
pub struct Remove {
    /// The device's number in `bbadm cluster status --devices`, or a node and the device's name
    #[arg(value_name = "DEVICE", required = true, num_args = 1..=2)]
    pub names: Vec<String>,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
    /// Override a refusal. If the blocks cannot be copied, retire the device without them, which
    /// lowers redundancy and can lose data
    #[arg(long)]
    pub force: bool,
    /// Show the progress until the device is retired and its blocks are elsewhere
    #[arg(long)]
    pub wait: bool,
    /// Stop draining the device, and keep it in service
    #[arg(long, conflicts_with_all = ["force", "wait"])]
    pub cancel: bool,
}

/// `replace`
#[derive(Args, Debug)]
pub struct Replace {
    /// OLD as for `remove`, and NEW as for `add`
    #[arg(value_name = "DEVICE", required = true, num_args = 2..=3)]
    pub names: Vec<String>,
    /// How the new device is formatted.
    #[command(flatten)]
    pub format: Format,
    /// Show the progress until the old device is retired and its blocks are elsewhere
    #[arg(long)]
    pub wait: bool,
}

//! `./x vm`: a QEMU guest with NVMe controllers and Soft-RoCE (docs/guest.md).

mod initramfs;
mod machine;
mod qemu;
mod tools;

use std::path::Path;
use std::time::Duration;

use crate::Outcome;
use machine::Machine;
use qemu::Guest;

/// Arguments of `./x vm`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Run this shell command as root in a fresh guest, and exit with its status
    #[arg(long, value_name = "COMMAND")]
    run: String,
    /// Stop the guest if the command takes longer
    #[arg(long, value_name = "SECONDS", default_value_t = 1800)]
    timeout: u64,
}

/// Runs the command.
pub fn run(arguments: &Arguments) -> Outcome {
    let limit = Duration::from_secs(arguments.timeout);
    let status = Guest::new(Machine::default())?.run(&arguments.run, limit)?;
    std::process::exit(status.into())
}

/// Turns an I/O error into a message that names the file.
fn at(path: &Path) -> impl Fn(std::io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}

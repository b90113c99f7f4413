//! `./x vm`: a QEMU guest with NVMe controllers and Soft-RoCE (docs/internals/guest.md).

pub mod build;
mod initramfs;
mod lustre;
pub mod machine;
pub mod node;
mod qemu;
mod runner;
mod suite;
mod tools;

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::ValueEnum;

use crate::{Outcome, demo, power_cuts};
use lustre::Lustre;
pub use machine::Machine;
pub use qemu::Guest;

/// The guest's side of [`Guest::share`].
pub const SHARE: &str = "/run/guest/share";

/// Arguments of `./x vm`.
#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("mode").args(["run", "tests", "power_cuts"]))]
pub struct Arguments {
    /// Run only this shell command, as root in a fresh guest, and exit with its status
    #[arg(long, value_name = "COMMAND")]
    run: Option<String>,
    /// Stop the guest if the command takes longer
    #[arg(long, value_name = "SECONDS", default_value_t = 1800, requires = "run")]
    timeout: u64,
    /// Run only the tests whose directory and name contain this text, and no demo
    #[arg(long, value_name = "TEXT")]
    tests: Option<String>,
    /// Only record a server's writes, replay power cuts and verify the acknowledged data (root)
    #[arg(long)]
    power_cuts: bool,
    /// The number of power cuts
    #[arg(long, value_name = "COUNT", default_value = "100", requires = "power_cuts")]
    cuts: NonZeroUsize,
    /// The seed of the power cuts' workload and random choices [default: random]
    #[arg(long, requires = "power_cuts")]
    seed: Option<u64>,
    /// The user-space NVMe provider; spdk needs an installed SPDK
    #[arg(long, value_name = "PROVIDER", default_value = "vfio", conflicts_with = "run")]
    nvme: Provider,
    /// Run the tests on Lustre instead. ZFS and Lustre must be installed below this directory, with
    /// modules for one of Debian's kernels
    #[arg(long, value_name = "DIRECTORY", conflicts_with = "power_cuts")]
    lustre: Option<PathBuf>,
}

/// A user-space NVMe provider.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Provider {
    Vfio,
    Spdk,
}

impl std::fmt::Display for Provider {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(match self {
            Self::Vfio => "vfio",
            Self::Spdk => "spdk",
        })
    }
}

/// How much of the tests and of the demo runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Length {
    /// Tests named `short_*`, and the demo with a small tree.
    Short,
    /// Everything.
    Full,
}

/// The work that this program does inside the guest, started by [`Guest::run_task`].
#[derive(clap::Subcommand)]
pub enum Task {
    /// Run the tests listed in the shared directory
    Tests,
    /// Run the demo's steps
    Demo(demo::appliance::Task),
    /// Run the workload of the power-cut test
    Record(power_cuts::Task),
}

/// Runs `./x vm`.
pub fn run(arguments: &Arguments) -> Outcome {
    let lustre = arguments.lustre.as_deref().map(Lustre::find).transpose()?;
    if let Some(command) = &arguments.run {
        let limit = Duration::from_secs(arguments.timeout);
        let status = Guest::with_lustre(Machine::default(), lustre)?.run(command, limit)?;
        std::process::exit(status.into());
    }
    if arguments.power_cuts {
        let seed = arguments.seed.unwrap_or_else(|| fastrand::u32(..).into());
        return power_cuts::run(arguments.nvme, arguments.cuts.get(), seed);
    }
    if arguments.tests.is_none() && lustre.is_none() {
        return tests_and_demo(arguments.nvme, Length::Full);
    }
    let text = arguments.tests.as_deref().unwrap_or_default();
    suite::run(&build::programs_and_tests(arguments.nvme)?, Length::Full, text, lustre.as_ref())
}

/// Builds, then runs the tests and the demo in the guest.
pub fn tests_and_demo(provider: Provider, length: Length) -> Outcome {
    suite::run(&build::programs_and_tests(provider)?, length, "", None)?;
    demo::appliance::check(&build::programs_directory()?, provider, length)
}

/// Runs a task inside the guest.
pub fn run_task(task: &Task) -> Outcome {
    if !Path::new(SHARE).is_dir() {
        return Err("this command runs only inside the guest of ./x vm".to_owned());
    }
    match task {
        Task::Tests => runner::run(),
        Task::Demo(task) => demo::appliance::run_task(task),
        Task::Record(task) => power_cuts::run_task(task),
    }
}

/// Turns an I/O error into a message that names the file.
pub fn at(path: &Path) -> impl Fn(std::io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}

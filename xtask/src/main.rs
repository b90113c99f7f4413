//! The developer commands behind `./x`.

mod adhoc_test;
mod ansible;
mod architecture;
mod bb_conf;
mod bench;
mod cargo;
mod checks;
mod cross_test;
mod debian;
mod demo;
mod deploy_test;
mod dist;
mod fuzz;
mod headers;
mod install;
mod man;
mod pgo;
mod portable;
mod power_cuts;
mod python;
mod releases;
mod scale;
mod scord;
mod sim;
mod slurm_test;
mod spdk;
mod spdk_test;
mod step;
mod test;
mod thrash;
mod vm;

use std::path::PathBuf;
use std::process::ExitCode;

use bb_testkit::clock;
use clap::{Parser, Subcommand};

/// A command's result. The error is the message for the user.
type Outcome = Result<(), String>;

#[derive(Parser)]
#[command(name = "x", about = "Burstbay: build, try and test", disable_help_subcommand = true)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// List the commands
    Help,
    /// Copy a directory tree through four local servers; kill and eject one, then kill another
    Demo(demo::Arguments),
    /// Compare Burstbay with ext4, GlusterFS and the machine's limits (see ./x bench --help)
    #[command(disable_help_flag = true)]
    Bench {
        /// --quick, --json FILE, --only BENCHMARK..., --help and others
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Write a PGO profile under target/, which `install` and `bench` then use
    Pgo,
    /// Write man pages and completions (target/man, target/completions)
    Man,
    /// Build and install programs, the client library, its headers and man pages
    Install(install::Arguments),
    /// Build the .deb and .rpm packages and the wheels (target/dist)
    Dist(dist::Arguments),
    /// Generate client-lib/c-api/include/bb_client.h (needs cbindgen)
    Headers,
    /// Run the unit tests and a real test of each feature (--rest and --long run more)
    Test(test::Arguments),
    /// Run the tests and the demo that need NVMe controllers and RDMA, in a QEMU guest
    Vm(vm::Arguments),
    #[command(hide = true, subcommand)]
    InGuest(vm::Task),
    /// Install a package of conda-forge, for `./x`
    #[command(hide = true)]
    Download { package: String, prefix: PathBuf },
    /// Randomly kill, pause, partition and wipe real servers, and pull their devices, under verifying
    /// clients (needs root)
    Thrash(thrash::Arguments),
    /// Run a cluster through the faults of an NVMe-oF target, with an SPDK that was built elsewhere
    /// (needs root and huge pages)
    SpdkTest(spdk_test::Arguments),
    /// Deploy, upgrade and repair a cluster of four systemd containers with Ansible (needs root)
    DeployTest(deploy_test::Arguments),
    /// Run jobs with staging directives under a real Slurm, in four systemd containers (needs root)
    SlurmTest(slurm_test::Arguments),
    /// Run a user's ad hoc instances through ssh, mpirun and Slurm, in those containers (needs root)
    AdhocTest(slurm_test::Arguments),
    /// Run an aarch64 client under qemu-user against x86-64 servers (needs root)
    CrossTest(cross_test::Arguments),
    /// Feed mutated bytes to every decoder (a short form is part of the tests)
    Fuzz(fuzz::Arguments),
    /// Run simulated clusters; all arguments go to the simulator (--seeds N, --seed S, --scenario
    /// NAME)
    #[command(disable_help_flag = true)]
    Sim {
        /// Arguments of the simulator
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Measure a server that holds the metadata of 1 TB and of 10 TB (bench/README.md)
    #[command(disable_help_flag = true)]
    Capacity {
        /// --sizes LIST, --shape NAME, --json, --help and others
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Measure a simulated cluster with many ranks, then map and lease traffic
    /// (docs/internals/scale.md)
    #[command(disable_help_flag = true)]
    Scale {
        /// --ranks N, --servers N, --region-log2 N, --help and others
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
}

fn main() -> ExitCode {
    let outcome = match Arguments::parse().command {
        Command::Help => help(),
        Command::Demo(arguments) => demo::run(&arguments),
        Command::Bench { arguments } => bench::run(&arguments),
        Command::Pgo => pgo::run(),
        Command::Man => man::run(),
        Command::Install(arguments) => install::run(&arguments),
        Command::Dist(arguments) => dist::run(&arguments),
        Command::Headers => headers::run(),
        Command::Test(arguments) => test::run(&arguments),
        Command::Vm(arguments) => vm::run(&arguments),
        Command::InGuest(task) => vm::run_task(&task),
        Command::Download { package, prefix } => portable::download(
            &package,
            &prefix,
            "./x builds it from source instead, if it is a crate",
        ),
        Command::SpdkTest(arguments) => spdk_test::run(&arguments),
        Command::Thrash(arguments) => thrash::run(&arguments),
        Command::DeployTest(arguments) => deploy_test::run(&arguments),
        Command::SlurmTest(arguments) => slurm_test::run(&arguments),
        Command::AdhocTest(arguments) => adhoc_test::run(&arguments),
        Command::CrossTest(arguments) => cross_test::run(&arguments),
        Command::Fuzz(arguments) => fuzz::run(&arguments),
        Command::Sim { arguments } => sim::run(&arguments),
        Command::Capacity { arguments } => scale::capacity(&arguments),
        Command::Scale { arguments } => scale::run(&arguments),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("x: {message}");
            ExitCode::FAILURE
        }
    }
}

fn help() -> Outcome {
    use clap::CommandFactory;
    Arguments::command().print_help().map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_of_the_readme_are_valid() {
        let readme = std::fs::read_to_string(cargo::root().join("README.md")).unwrap();
        let commands: Vec<_> = readme.lines().filter(|line| line.starts_with("./x ")).collect();
        assert!(!commands.is_empty());
        for command in commands {
            let words = command.split_whitespace().take_while(|word| *word != "#");
            assert!(Arguments::try_parse_from(words).is_ok(), "{command}");
        }
    }
}

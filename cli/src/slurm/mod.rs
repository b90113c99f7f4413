//! `bbctl slurm`: ADMIRE's options of sbatch (decision 61). Only the scripts in packaging/slurm run
//! these commands, which in turn run `bbctl adhoc`, `transfer`, `ops` and `dataset`.
//!
//! | module | job |
//! |---|---|
//! | `directives`, `request`, `operations` | what a job asks for, and its mistakes |
//! | `submission` | the checks at submission |
//! | `controller` | before the job gets nodes, and after it has lost them |
//! | `start`, `flush`, `finish`, `record` | in the batch step: before, during and after the script |
//! | `instance` | the four contexts |
//! | `jobs`, `commands`, `overlap` | Slurm's records, the queue, and names that share data |

mod commands;
mod controller;
mod directives;
mod finish;
mod flush;
mod instance;
mod jobs;
mod operations;
mod overlap;
mod record;
mod request;
mod start;
mod submission;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Subcommand;

use crate::arguments::Bbctl;
use crate::error::CommandError;
use crate::{FAILED, report};

type Result<T> = std::result::Result<T, CommandError>;

/// Commands of `bbctl slurm`.
#[derive(Subcommand, Debug)]
pub enum SlurmCommand {
    /// Check the ADM_ directives of the job script on standard input, and print what they ask for
    Check {
        /// Also check the files of operations, whose relative names start here
        #[arg(long)]
        directory: Option<PathBuf>,
    },
    /// Print the options that sbatch has collected in BB_ADM_OPTIONS as directives
    Options {
        /// The most nodes that the job can get, or 0 if that is unknown
        #[arg(long)]
        nodes: usize,
        /// The job's working directory
        #[arg(long)]
        directory: PathBuf,
    },
    /// Make a pending job wait for its inputs and its instance
    Prepare,
    /// Start the job's instance, stage in, and print the lines of a TaskProlog
    Start,
    /// Save outputs while the job script runs
    Flush {
        /// The job's record
        record: PathBuf,
    },
    /// Stage out, and stop the job's instance
    Finish,
    /// Cancel the transfers that an ended job has left, and name its unsaved outputs
    Conclude,
    /// Run the instance of a separate context until this job ends
    Serve {
        /// The context's id
        context: u32,
        /// Options of `bbctl adhoc start`
        #[arg(last = true)]
        options: Vec<String>,
    },
}

/// Runs a subcommand.
pub fn run(arguments: &Bbctl, command: &SlurmCommand) -> ExitCode {
    crate::adhoc::process::leave_preload_library();
    let result = match command {
        SlurmCommand::Check { directory } => submission::check(directory.as_deref()),
        SlurmCommand::Options { nodes, directory } => submission::options(*nodes, directory),
        SlurmCommand::Prepare => controller::prepare(arguments),
        SlurmCommand::Start => start::run(arguments),
        SlurmCommand::Flush { record } => flush::run(&record::Place(record.clone())),
        SlurmCommand::Finish => finish::run(),
        SlurmCommand::Conclude => controller::conclude(),
        SlurmCommand::Serve { context, options } => instance::serve(*context, options),
    };
    let Err(error) = result else { return ExitCode::SUCCESS };
    // Slurm puts its own prefix before these lines.
    report::to_stderr(format_args!("{error}\n"));
    ExitCode::from(FAILED)
}

fn print(text: &str) -> Result<()> {
    Ok(std::io::Write::write_all(&mut std::io::stdout(), text.as_bytes())?)
}

//! `bbctl slurm`: ADMIRE's options of sbatch (decision 61). Only the scripts in packaging/slurm run
//! these commands.
//!
//! | module | job |
//! |---|---|
//! | `directives`, `request`, `operations` | what a job asks for, and its mistakes |
//! | `submission` | the checks at submission |
//! | `controller` | before the job gets nodes, and after it has lost them |
//! | `start`, `flush`, `finish`, `record` | in the batch step: before, during and after the script |
//! | `instance` | the four contexts |
//! | `jobs`, `commands`, `queue`, `overlap` | Slurm's records, the queue, and names that share data |

mod commands;
mod controller;
mod directives;
mod finish;
mod flush;
mod instance;
mod jobs;
mod operations;
mod overlap;
mod queue;
mod record;
mod request;
mod start;
mod submission;

use std::path::PathBuf;
use std::process::ExitCode;

use bb_staging::events;
use clap::Subcommand;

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
pub fn run(command: &SlurmCommand) -> ExitCode {
    bb_instances::process::leave_preload_library();
    // Slurm shows the error output of some hooks to the user, so it has only the final error.
    events::set_listener(&events::Silent);
    // The hooks use the site's cluster, and their movers outlast the SIGTERM at a job's end.
    // SAFETY: this process has no other thread yet.
    unsafe {
        std::env::remove_var("BB_INSTANCE");
        std::env::set_var(bb_transfer::launch::SIGTERM_VARIABLE, "1");
    }
    let result = match command {
        SlurmCommand::Check { directory } => submission::check(directory.as_deref()),
        SlurmCommand::Options { nodes, directory } => submission::options(*nodes, directory),
        SlurmCommand::Prepare => controller::prepare(),
        SlurmCommand::Start => start::run(),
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

/// Parses the options of a command of `bbctl`, which a directive or a file has given as text.
fn parse<'a, T: clap::Args>(words: impl IntoIterator<Item = &'a str>) -> Result<T> {
    let command = T::augment_args(clap::Command::new("bbctl").no_binary_name(true));
    let parsed =
        command.try_get_matches_from(words).and_then(|matches| T::from_arg_matches(&matches));
    parsed.map_err(|why| report::usage_message(&why).into())
}

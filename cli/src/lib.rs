//! The implementation of `bbctl` and `bbadm`. Both are ordinary clients of the cluster.

pub mod admin;
pub mod arguments;
pub mod documents;

mod connection;
mod copy;
mod copy_file;
mod list;
mod location;
mod namespace;
mod output;
mod progress;
mod residency;
mod session;
mod stalls;
mod statistics;
mod tree;
mod warnings;

use std::process::ExitCode;

use arguments::{Bbctl, Command};
use session::Session;

/// Exit status after a failed operation.
pub const FAILED: u8 = 1;
/// Exit status after a usage error.
pub const USAGE: u8 = 2;

/// Runs a `bbctl` command.
pub fn bbctl(arguments: &Bbctl) -> ExitCode {
    let failures = match &arguments.command {
        Command::Man => return documents::man::<Bbctl>(),
        Command::Completions { shell } => return documents::completions::<Bbctl>(*shell, "bbctl"),
        Command::Cp(cp) => {
            let plan = match copy::CopyPlan::new(cp) {
                Ok(plan) => plan,
                Err(text) => {
                    eprintln!("bbctl: {text}");
                    return ExitCode::from(USAGE);
                }
            };
            with_session(arguments, async |session| copy::run(session, &plan).await)
        }
        Command::Cat(cat) => with_session(arguments, async |s| list::cat(s, &cat.paths).await),
        Command::Ls(ls) => with_session(arguments, async |s| list::ls(s, ls).await),
        Command::Stat(stat) => with_session(arguments, async |s| list::stat(s, stat).await),
        Command::FragStat(what) => {
            with_session(arguments, async |s| statistics::frag_stat(s, what).await)
        }
        Command::Rm(rm) => with_session(arguments, async |s| namespace::rm(s, rm).await),
        Command::Mkdir(mkdir) => {
            with_session(arguments, async |s| namespace::mkdir(s, mkdir).await)
        }
        Command::Mv(mv) => with_session(arguments, async |s| namespace::mv(s, mv).await),
        Command::Sync(_)
        | Command::Prestage(_)
        | Command::Purge(_)
        | Command::Pin(_)
        | Command::Unpin(_) => {
            with_session(arguments, async |s| residency::run(s, &arguments.command).await)
        }
    };
    ExitCode::from(if failures == 0 { 0 } else { FAILED })
}

/// Connects, calls `run` and disconnects. Returns the number of failures.
fn with_session(arguments: &Bbctl, run: impl AsyncFnOnce(&Session) -> u64) -> u64 {
    warnings::print_as("bbctl");
    Session::run("bbctl", &arguments.connection, arguments.net_if.clone(), run)
}

//! Starts the command that the command line of `bbctl` selects.

use std::process::ExitCode;

use bb_staging::session::Session;

use crate::arguments::{Bbctl, Command};
use crate::connection::CommonArgs;
use crate::cp::{self, CopyPlan, Cp, Operand};
use crate::transfer::{self, with_queue};
use crate::{
    FAILED, USAGE, admin, console, documents, job, list, namespace, operations, report, residency,
    run, space, statistics, trees, warnings,
};

/// Runs a `bbctl` command.
pub fn bbctl(Bbctl { common: arguments, command }: &Bbctl) -> ExitCode {
    let failures = match command {
        Command::Man => return documents::man::<Bbctl>(),
        Command::Completions { shell } => return documents::completions::<Bbctl>(*shell, "bbctl"),
        Command::Cp(cp) => return run_cp(arguments, cp),
        Command::Run(run) => return run::run(arguments, run),
        Command::Adhoc(what) => return crate::adhoc::run(arguments, what),
        Command::Trace(what) => return crate::trace::run(&arguments.connection, what),
        Command::Slurm(what) => return crate::slurm::run(what),
        Command::Settings => return crate::settings::run(&arguments.connection),
        Command::Job(job) => return job::run(&arguments.connection, job),
        Command::Cat(cat) => {
            report::reserve_stdout();
            with_session(arguments, async |s| list::cat(s, &cat.paths).await)
        }
        Command::Df(df) => with_session(arguments, async |s| space::df(s, df).await),
        Command::Qos { command } => {
            return admin::qos::as_user(command.as_ref(), &arguments.connection);
        }
        Command::Quota(what) => return admin::quota::show("bbctl", what, &arguments.connection),
        Command::Data(what) => {
            return admin::data::run(
                "bbctl",
                what,
                &arguments.connection,
                arguments.net_if.clone(),
            );
        }
        Command::Ls(ls) => with_session(arguments, async |s| list::ls(s, ls).await),
        Command::Stat(stat) => with_session(arguments, async |s| list::stat(s, stat).await),
        Command::FragStat(what) => {
            with_session(arguments, async |s| statistics::frag_stat(s, what).await)
        }
        Command::Ops(ops) => {
            return with_queue(arguments, ops.user, async |q| operations::run(q, ops).await);
        }
        Command::Transfer(what) => return transfer::run(arguments, what),
        Command::Tiers => transfer::list_tiers(arguments).map_err(report::error).is_err().into(),
        Command::Dataset(what) => {
            return with_queue(arguments, None, async |q| transfer::dataset::run(q, what).await);
        }
        Command::Mover(what) => return transfer::serve::run(arguments, what),
        Command::Keep(what) => with_session(arguments, async |s| crate::keep::run(s, what).await),
        Command::Scratch(what) => {
            with_session(arguments, async |s| crate::scratch::run(s, what).await)
        }
        Command::Tree(what) => with_session(arguments, async |s| trees::run(s, what).await),
        Command::Rm(rm) => with_session(arguments, async |s| namespace::rm(s, rm).await),
        Command::Mkdir(mkdir) => {
            with_session(arguments, async |s| namespace::mkdir(s, mkdir).await)
        }
        Command::Mv(mv) => with_session(arguments, async |s| namespace::mv(s, mv).await),
        Command::Residency(what) => {
            with_session(arguments, async |s| residency::run(s, what).await)
        }
    };
    ExitCode::from(if failures == 0 { 0 } else { FAILED })
}

fn run_cp(arguments: &CommonArgs, cp: &Cp) -> ExitCode {
    let plan = match CopyPlan::new(cp) {
        Ok(plan) => plan,
        Err(error) => return ExitCode::from(report::usage_error(error)),
    };
    if plan.destination == Operand::Stream {
        report::reserve_stdout();
    }
    let mut status = FAILED;
    let failures = with_session(arguments, async |session| {
        if let Err(error) = cp::run(session, &plan).await {
            session.report_error(error.into_usage());
            status = USAGE;
        }
        session.failures()
    });
    ExitCode::from(if failures == 0 { 0 } else { status })
}

/// Connects, calls `run` and disconnects. Returns the number of failures.
fn with_session(arguments: &CommonArgs, run: impl AsyncFnOnce(&Session) -> u64) -> u64 {
    warnings::print_as("bbctl");
    console::run("bbctl", &arguments.connection, arguments.net_if.clone(), run)
}

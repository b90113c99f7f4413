//! `bbctl dataset`.

use std::ffi::OsString;

use bb_health::table::{Table, left};
use bb_staging::error::{Result, invalid};
use bb_staging::values::parse_job;
use bb_transfer::datasets::{hint, is_pending_hint};
use bb_transfer::options::{Launch, job_or_own};
use bb_transfer::plan::{Hints, Request};
use bb_transfer::queue::{Entry, Queue};
use clap::Subcommand;
use serde_json::{Value, json};

use super::show;
use crate::output::line;
use crate::{console, report};

/// Commands of `bbctl dataset`.
#[derive(Subcommand, Debug)]
pub enum DatasetCommand {
    /// Set the hints for a file or a tree, in place of earlier ones
    Hint {
        /// The dataset, as in `bbctl transfer`; it need not exist yet
        name: OsString,
        /// The job [default: SLURM_JOB_ID or PBS_JOBID]
        #[arg(long, value_name = "ID", value_parser = parse_job)]
        job: Option<String>,
        /// The hints.
        #[command(flatten)]
        hints: Hints,
    },
    /// List the hints of jobs that have not ended
    List {
        /// Show only this job
        #[arg(long, value_name = "ID", value_parser = parse_job)]
        job: Option<String>,
    },
    /// Mark a job's end: wait for its transfers, and then remove, sync, purge and unpin as its hints
    /// say
    Release {
        /// The job [default: SLURM_JOB_ID or PBS_JOBID]
        #[arg(long, value_name = "ID", value_parser = parse_job)]
        job: Option<String>,
        /// How movers start.
        #[command(flatten)]
        launch: Launch,
    },
}

/// Runs a command.
pub async fn run(queue: &Queue<'_>, command: &DatasetCommand) -> Result<()> {
    let required = |job: &Option<String>| {
        let job = Some(job_or_own(job.as_ref())).filter(|job| !job.is_empty());
        job.ok_or_else(|| invalid("hints belong to a job; run in one, or give --job"))
    };
    report::hold_errors();
    match command {
        DatasetCommand::Hint { name, job, hints } => {
            let entry = hint(queue, name, &required(job)?, *hints).await?;
            print(&[entry], false);
            Ok(())
        }
        DatasetCommand::Release { job, launch } => {
            let released = bb_transfer::job_end::run(queue, &required(job)?, *launch).await?;
            console::print_summary(json!(show::list(queue, &released)));
            Ok(())
        }
        DatasetCommand::List { job } => {
            let mut entries = queue.list(false).await?;
            entries
                .retain(|it| is_pending_hint(it) && job.as_ref().is_none_or(|job| job == it.job()));
            print(&entries, true);
            Ok(())
        }
    }
}

fn print(entries: &[Entry], has_text: bool) {
    const TABLE: Table<3> = Table([left("job", 9), left("dataset", 30), left("hints", 0)]);
    let mut objects = Vec::<Value>::new();
    for entry in entries {
        let Request { hinted, hints, .. } = &entry.plan.request;
        for dataset in hinted {
            if has_text && !report::is_json() {
                objects.is_empty().then(|| console::print(TABLE.heading()));
                console::print(TABLE.row([
                    &line(entry.job()),
                    &line(&dataset.text),
                    &show::hints(*hints),
                ]));
            }
            objects.push(json!({ "name": dataset.text, "job": entry.job(), "hints": hints }));
        }
    }
    console::print_summary(json!({ "datasets": objects }));
}

//! `bbctl ops`: the queue of transfers, and the servers' residency operations.

mod failed_syncs;
mod residency;

use bb_health::table::{Table, left, right};
use bb_proto::transfer::Policy;
use bb_staging::values::parse_job;
use bb_transfer::control::{self, Selection};
use bb_transfer::options::{Launch, Limits, Operations};
use bb_transfer::queue::{Queue, parse_handle};
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::error::CommandError;
use crate::transfer::show;
use crate::{console, report};

const TABLE: Table<6> = Table([
    left("id", 16),
    left("operation", 9),
    left("state", 9),
    right("done", 11),
    right("total", 11),
    left("file", 0),
]);

/// `ops`
#[derive(Args, Debug)]
pub struct Ops {
    /// Use the transfers of this user; only for administrators
    #[arg(long, global = true, value_name = "USER", value_parser = crate::admin::qos::arguments::user)]
    pub user: Option<u32>,
    /// What to do [default: list]
    #[command(subcommand)]
    pub command: Option<OpsCommand>,
}

/// Commands of `bbctl ops`.
#[derive(Subcommand, Debug)]
pub enum OpsCommand {
    /// List the operations that are queued or running
    List {
        /// Also list the operations that ended recently, with their results
        #[arg(short, long)]
        all: bool,
        /// List only the transfers of this job
        #[arg(long, value_name = "ID", value_parser = parse_job)]
        job: Option<String>,
    },
    /// Show a transfer, with its error output
    Show(Handle),
    /// Wait for operations to end, and start missing movers; the exit status is 1 if one failed
    Wait {
        /// IDs from the list [default: all requested operations that have not ended and are not
        /// held, and those that have failed in the last ten minutes and were not repeated]
        #[arg(value_name = "ID", value_parser = parse_id)]
        ids: Vec<Id>,
        /// Wait for the transfers of this job
        #[arg(long, value_name = "ID", value_parser = parse_job, conflicts_with = "ids")]
        job: Option<String>,
        /// Fail if the transfers have not ended after this time
        #[arg(long = "for", value_name = "SECONDS")]
        seconds: Option<u32>,
        /// How movers start.
        #[command(flatten)]
        launch: Launch,
    },
    /// Cancel the remaining work of operations; data that was already moved stays
    Cancel {
        /// IDs from the list
        #[arg(value_name = "ID", value_parser = parse_id, required_unless_present_any = ["all", "job"])]
        ids: Vec<Id>,
        /// Cancel all requested operations that the list shows
        #[arg(long, conflicts_with = "ids")]
        all: bool,
        /// Cancel the transfers of this job
        #[arg(long, value_name = "ID", value_parser = parse_job, conflicts_with_all = ["ids", "all"])]
        job: Option<String>,
    },
    /// Move a queued transfer towards the front of the queue, or back
    Move {
        /// The transfer.
        #[command(flatten)]
        handle: Handle,
        /// The number of places; a negative one moves it back
        #[arg(allow_negative_numbers = true)]
        places: i32,
    },
    /// Change the limits of a transfer, also while it runs
    Limit {
        /// The transfer.
        #[command(flatten)]
        handle: Handle,
        /// The new limits.
        #[command(flatten)]
        limits: Limits,
    },
    /// Start held transfers
    Release {
        /// The IDs of the transfers
        #[arg(value_name = "ID", value_parser = parse_handle, required_unless_present = "job")]
        ids: Vec<u64>,
        /// Release the transfers of this job
        #[arg(long, value_name = "ID", value_parser = parse_job, conflicts_with = "ids")]
        job: Option<String>,
        /// Also move each transfer this many places towards the front, before it can start
        #[arg(long, allow_negative_numbers = true)]
        places: Option<i32>,
        /// How movers start.
        #[command(flatten)]
        launch: Launch,
    },
    /// Add a data operation to a transfer that has not started
    Link {
        /// The transfer.
        #[command(flatten)]
        handle: Handle,
        /// The program.
        #[command(flatten)]
        operations: Operations,
    },
    /// Show or set the order of your transfers
    Policy {
        /// fifo: in order of submission, but inputs first; shared-first: shared datasets before all
        /// others; idle: only inputs start while the cluster is busy
        #[arg(value_parser = control::parse_policy)]
        name: Option<Policy>,
    },
}

/// Selects one transfer.
#[derive(Args, Debug)]
pub struct Handle {
    /// The ID of the transfer
    #[arg(value_name = "ID", value_parser = parse_handle)]
    id: u64,
}

/// An id in the list.
#[derive(Clone, Copy, Debug)]
pub enum Id {
    /// A handle of `bbctl transfer`.
    Transfer(u64),
    /// A sync, prestage or purge.
    Residency(u64),
}

fn parse_id(text: &str) -> Result<Id, &'static str> {
    let id = parse_handle(text).map(Id::Transfer);
    id.or_else(|_| u64::from_str_radix(text, 16).map(Id::Residency))
        .map_err(|_| "expected a hexadecimal ID or a transfer's ID from `bbctl ops`")
}

/// The transfers and the residency operations that a command means. An empty list stands for all.
fn split<'a>(
    ops: &Ops,
    ids: &[Id],
    job: Option<&'a str>,
) -> (Option<Selection<'a>>, Option<Vec<u64>>) {
    let (mut transfers, mut others) = (Vec::new(), Vec::new());
    for id in ids {
        match *id {
            Id::Transfer(id) => transfers.push(id),
            Id::Residency(id) => others.push(id),
        }
    }
    let has_others = !others.is_empty() || (ids.is_empty() && job.is_none() && ops.user.is_none());
    let has_transfers = !transfers.is_empty() || ids.is_empty();
    (has_transfers.then_some(Selection { ids: transfers, job }), has_others.then_some(others))
}

/// Runs the command.
pub async fn run(queue: &Queue<'_>, ops: &Ops) -> Result<(), CommandError> {
    let (session, default) = (queue.session(), OpsCommand::List { all: false, job: None });
    report::hold_errors();
    let (mut operations, mut transfers) = (Vec::new(), Ok(Vec::new()));
    match ops.command.as_ref().unwrap_or(&default) {
        OpsCommand::Show(Handle { id }) => return show::show(queue, *id).await,
        OpsCommand::Move { handle, places } => {
            return control::reorder(queue, handle.id, *places)
                .await
                .map(|entry| show::print_one(queue, &entry));
        }
        OpsCommand::Limit { handle, limits } => {
            return control::limit(queue, handle.id, *limits)
                .await
                .map(|entry| show::print_one(queue, &entry));
        }
        OpsCommand::Link { handle, operations } => {
            return control::link(queue, handle.id, operations)
                .await
                .map(|entry| show::print_one(queue, &entry));
        }
        OpsCommand::Policy { name } => {
            let policy = control::policy(queue, *name).await?;
            if name.is_none() && !report::is_json() {
                console::print(policy);
            }
            console::print_summary(json!({ "policy": policy }));
            return Ok(());
        }
        OpsCommand::List { all, job } => {
            if split(ops, &[], job.as_deref()).1.is_some() {
                operations = residency::list(session, *all).await;
            }
            transfers = control::list(queue, *all, job.as_deref()).await;
        }
        OpsCommand::Wait { ids, job, seconds, launch } => {
            let (selection, others) = split(ops, ids, job.as_deref());
            if let Some(selection) = selection {
                transfers = control::wait(queue, &selection, *launch, *seconds).await;
            }
            if let Some(ids) = others {
                let limit = seconds.map_or(u32::MAX, |seconds| seconds.max(1));
                let limit = std::time::Duration::from_secs(limit.into());
                match session.rt.timeout(limit, residency::finish(session, &ids, false)).await {
                    Ok(ended) => operations = ended,
                    Err(_) => session.report_error(CommandError::new(
                        libc::ETIMEDOUT,
                        "a sync or prestage has not ended yet",
                    )),
                }
            }
        }
        OpsCommand::Cancel { ids, job, .. } => {
            let (selection, others) = split(ops, ids, job.as_deref());
            if let Some(selection) = selection {
                transfers = control::cancel(queue, &selection).await;
            }
            if let Some(ids) = others {
                operations = residency::finish(session, &ids, true).await;
            }
        }
        OpsCommand::Release { ids, job, places, launch } => {
            let selection = Selection { ids: ids.clone(), job: job.as_deref() };
            transfers = control::release(queue, &selection, *places, *launch).await;
        }
    }
    let transfers = transfers.map_err(|why| session.report_error(why));
    let listed = transfers.as_deref().unwrap_or_default();
    if report::is_json() {
        let operations: Vec<Value> = operations.iter().map(residency::object).collect();
        let policy = if transfers.is_ok() { control::policy(queue, None).await.ok() } else { None };
        let mut summary = json!(show::list(queue, listed));
        summary["operations"] = json!(operations);
        summary["policy"] = json!(policy);
        console::print_summary(summary);
        return Ok(());
    }
    let rows = listed.iter().map(show::cells).chain(operations.iter().map(residency::cells));
    for (index, cells) in rows.enumerate() {
        if index == 0 {
            console::print(TABLE.heading());
        }
        console::print(TABLE.row(cells.each_ref().map(|cell| cell as _)));
    }
    Ok(())
}

//! The commands for transfers, which call [`bb_transfer`].

pub mod dataset;
pub mod serve;
pub mod show;

use std::process::ExitCode;

use bb_health::table::{Table, left};
use bb_hosted::json::TierList;
use bb_staging::error::Result;
use bb_transfer::options::Transfer;
use bb_transfer::queue::{Queue, handle};
use bb_transfer::submit::{check_syntax, enqueue};
use bb_transfer::tiers;
use bb_transfer::wait::{self, Waiter};
use serde_json::json;

use crate::connection::CommonArgs;
use crate::output::line;
use crate::{FAILED, console, report};

/// Connects to the queue of `user`, or else to the caller's, and calls `run`. The status is 1 if
/// that has returned or reported an error.
pub fn with_queue(
    arguments: &CommonArgs,
    user: Option<u32>,
    run: impl AsyncFnOnce(&Queue<'_>) -> Result<()>,
) -> ExitCode {
    bb_instances::process::leave_preload_library();
    crate::warnings::print_as("bbctl");
    let options = arguments.connection.options(arguments.net_if.clone());
    let failures = bb_transfer::queue::with_queue(&options, None, async |queue| {
        queue.uid = user.unwrap_or(queue.uid);
        run(queue).await.map(|()| queue.session().failures())
    });
    let has_succeeded = failures.map_err(report::error) == Ok(0) && !console::has_failed();
    ExitCode::from(if has_succeeded { 0 } else { FAILED })
}

/// Runs the command.
pub fn run(arguments: &CommonArgs, what: &Transfer) -> ExitCode {
    match check_syntax(what) {
        Err(error) => ExitCode::from(report::usage_error(error)),
        Ok(()) if what.check => ExitCode::SUCCESS,
        Ok(()) => with_queue(arguments, None, async |queue| submit(queue, what).await),
    }
}

async fn submit(queue: &Queue<'_>, what: &Transfer) -> Result<()> {
    let mut entry = enqueue(queue, what).await?;
    report::hold_errors();
    if !report::is_json() {
        console::print(handle(entry.id()));
    }
    entry = wait::start_movers(queue, entry, what.launch).await?;
    if what.wait {
        entry = Waiter::new(queue, what.launch, None).end_of(entry).await?;
        wait::report_end(queue, &entry);
    }
    show::print_one(queue, &entry);
    Ok(())
}

/// `bbctl tiers`
pub fn list_tiers(arguments: &CommonArgs) -> Result<()> {
    let all = tiers::list(&arguments.connection.options(None))?;
    let text = if arguments.connection.json {
        json!(TierList { tiers: all }).to_string()
    } else {
        let names = all.iter().map(|tier| &tier.name);
        let table = Table([left("tier", 9).fit(names), left("kind", 9), left("location", 0)]);
        let rows =
            all.iter().map(|tier| table.row([&tier.name, &tier.kind, &line(&tier.location)]));
        std::iter::once(table.heading()).chain(rows).collect::<Vec<_>>().join("\n")
    };
    Ok(std::io::Write::write_all(&mut std::io::stdout(), (text + "\n").as_bytes())?)
}

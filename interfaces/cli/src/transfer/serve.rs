//! `bbctl mover`.

use std::process::{Command, ExitCode, Stdio};

use bb_instances::process::{self, Caught};
use bb_proto::transfer;
use bb_staging::error::Result;
use bb_transfer::launch::{SIGTERM_VARIABLE, own_context};
use bb_transfer::mover::Worker;
use bb_transfer::queue::handle;
use bb_transfer::resolve::own_host;
use clap::Args;
use serde_json::json;

use super::with_queue;
use crate::connection::CommonArgs;
use crate::{FAILED, console, report};

/// `mover`
#[derive(Args, Debug)]
pub struct Mover {
    /// Wait for new transfers instead of exiting
    #[arg(long)]
    pub stay: bool,
    /// Continue after SIGTERM, to use the time until a batch system's SIGKILL [default:
    /// BB_MOVER_IGNORE_SIGTERM=1]
    #[arg(long)]
    pub ignore_sigterm: bool,
    /// Run only the parts of this context, unless another mover on this host does
    #[arg(long, hide = true)]
    pub context: Option<u64>,
    /// The directory of the instance that holds the queue, for a start through ssh
    #[arg(long, hide = true)]
    pub background_on: Option<String>,
}

/// Runs the command.
pub fn run(arguments: &CommonArgs, options: &Mover) -> ExitCode {
    if let Some(instance) = &options.background_on {
        let started = in_background(arguments, instance).map_err(report::error);
        return ExitCode::from(if started.is_ok() { 0 } else { FAILED });
    }
    let umask = bb_staging::connection::umask();
    // Each of 128 files in flight has a descriptor for its source and for each target.
    bb_runtime::allow_many_open_files();
    with_queue(arguments, None, async |queue| {
        let mover = transfer::Mover {
            id: queue.new_id(),
            host: own_host(),
            context: options.context.unwrap_or_else(own_context),
            adopts: options.context.is_none(),
        };
        let signals = watch_signals(options)?;
        let is_verbose = mover.adopts && !report::is_json();
        let on_part = |id, result: &str| {
            if is_verbose {
                console::print(format_args!("{}: {result}", handle(id)));
            }
            console::print_summary(json!({ "id": handle(id), "result": result }));
        };
        let worker = Worker {
            queue,
            mover,
            stays: options.stay,
            umask,
            is_signalled: &|| signals.take(),
            on_part: &on_part,
        };
        let parts = worker.serve().await?;
        console::print_summary(json!({ "parts": parts }));
        Ok(())
    })
}

/// Starts this command again in a session of its own, so that ssh returns. That process has no
/// error output, so a query first shows whether this host reaches the queue.
fn in_background(arguments: &CommonArgs, instance: &str) -> Result<()> {
    let own = std::env::current_exe()?;
    let mut query = Command::new(&own);
    query.args(arguments.connection.servers.iter().map(|list| format!("--server={list}")));
    query.args(["--timeout=15", "ops", "policy"]).env("BB_INSTANCE", instance);
    if !query.stdout(Stdio::null()).status()?.success() {
        return Err("this host cannot reach the queue".into());
    }
    let words = std::env::args().skip(1).filter(|word| !word.starts_with("--background-on"));
    let mut command = process::in_new_session(own);
    Ok(command.args(words).env("BB_INSTANCE", instance).stderr(Stdio::null()).spawn().map(drop)?)
}

fn watch_signals(options: &Mover) -> Result<Caught> {
    if options.ignore_sigterm || std::env::var(SIGTERM_VARIABLE).is_ok_and(|it| it == "1") {
        // Unlike SIG_IGN, a handler is not inherited by data operations.
        Caught::watch(&[libc::SIGTERM])?;
        return Caught::watch(&[libc::SIGINT]);
    }
    Caught::watch(&[libc::SIGTERM, libc::SIGINT])
}

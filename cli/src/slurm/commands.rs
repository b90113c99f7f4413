//! Runs Slurm's commands and those of `bbctl`, and reads their output.

use std::ffi::OsStr;
use std::process::{Command, Output, Stdio};

use serde::Deserialize;
use serde_json::Value;

use super::Result;
use super::request::Route;
use crate::error::CommandError;
use crate::output::line;

/// A transfer, as `bbctl ops --json` shows it.
#[derive(Deserialize, Debug)]
pub struct Transfer {
    pub id: String,
    pub state: String,
    pub job: Option<String>,
    pub waits_for: Option<String>,
    pub submitted_ms: u64,
    pub ended_ms: Option<u64>,
    reason: Option<String>,
    routes: Vec<Value>,
    hints: Value,
}

impl Transfer {
    pub fn has_ended(&self) -> bool {
        matches!(&*self.state, "done" | "failed" | "cancelled")
    }

    pub fn is_held(&self) -> bool {
        self.state == "held"
    }

    pub fn job_id(&self) -> Option<u32> {
        self.job.as_ref()?.parse().ok()
    }

    fn route(&self) -> Option<Route> {
        let route = self.routes.first()?;
        let (origin, target) = (route["source"].as_str()?, route["targets"][0].as_str()?);
        Some(Route { origin: origin.into(), target: target.into(), operations: Vec::new() })
    }

    /// Its origin and target, if it saves an output of a job.
    fn output(&self) -> Option<Route> {
        self.route().filter(|_| self.hints["usage"] == "output")
    }

    /// Fails unless it has succeeded.
    pub fn outcome(&self) -> Result<()> {
        match &*self.state {
            "done" => Ok(()),
            "failed" => Err(self.reason.clone().unwrap_or_default().into()),
            _ => Err(format!("transfer {} is {}", self.id, self.state).into()),
        }
    }
}

fn output(command: &mut Command) -> Result<Output> {
    let output = command.stdin(Stdio::null()).output().map_err(CommandError::from);
    output
        .map_err(|why| why.context(format_args!("cannot run {}", command.get_program().display())))
}

fn failure(command: &Command, Output { status, stderr, .. }: &Output) -> CommandError {
    let (program, said) = (command.get_program().display(), String::from_utf8_lossy(stderr));
    format!("{program} has failed ({status}): {}", line(said.trim())).into()
}

/// Runs one of Slurm's commands, and returns its output.
pub fn text(command: &mut Command) -> Result<String> {
    let output = output(command)?;
    let text =
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned());
    text.ok_or_else(|| failure(command, &output))
}

/// A command of `bbctl` on the site's cluster. Its movers outlast the SIGTERM at a job's end.
pub fn bbctl(words: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg("--json").args(words).env_remove("BB_INSTANCE");
    command.env("BB_MOVER_IGNORE_SIGTERM", "1");
    Ok(command)
}

/// Runs such a command. Returns its JSON, and its error if it has failed.
pub fn reply(mut command: Command) -> Result<(Value, Result<()>)> {
    let output = output(&mut command)?;
    let last = output.stdout.trim_ascii().rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
    let json: Value = serde_json::from_slice(last).unwrap_or_default();
    let outcome = match json["error"]["message"].as_str() {
        _ if output.status.success() => Ok(()),
        Some(text) if json["error"]["errno"] == "ENOENT" => {
            Err(CommandError::new(libc::ENOENT, text))
        }
        Some(text) => Err(text.into()),
        None => Err(failure(&command, &output)),
    };
    Ok((json, outcome))
}

/// Runs such a command, which must succeed.
pub fn run(command: Command) -> Result<Value> {
    reply(command).and_then(|(json, outcome)| outcome.map(|()| json))
}

/// Runs `bbctl ops`. A command that lists a failed transfer has not failed itself.
pub fn ops(words: &[&str]) -> Result<Vec<Transfer>> {
    let (mut json, outcome) = reply(bbctl(["ops"].iter().chain(words))?)?;
    match serde_json::from_value::<Vec<Transfer>>(json["transfers"].take()) {
        Ok(transfers) if !transfers.is_empty() => Ok(transfers),
        parsed => outcome.and(parsed.map_err(|why| format!("bbctl ops: {why}").into())),
    }
}

/// Waits for a transfer for at most this time, and replaces its mover if that is missing.
pub fn wait(handle: &str, seconds: u32) -> Result<Transfer> {
    let listed = ops(&["wait", &format!("--for={seconds}"), handle])?;
    Ok(listed.into_iter().next().ok_or_else(|| format!("transfer {handle} is unknown"))?)
}

/// Queues a transfer of the current job, and returns its handle.
pub fn submit(route: &Route, options: &[&str]) -> Result<String> {
    let mut command = bbctl(["transfer"].iter().chain(options))?;
    command.args(&route.operations).args(["--", &route.origin, &route.target]);
    let json = run(command)?;
    Ok(json["transfer"]["id"].as_str().ok_or("bbctl transfer has printed no handle")?.to_owned())
}

/// Cancels the transfers of a job that are held, and those that save or flush its outputs. With
/// `all`, it also cancels the others.
pub fn cancel(job: u32, all: bool) -> Result<()> {
    let listed = ops(&["list", "--all", &format!("--job={job}")])?;
    let outputs: Vec<Route> = listed.iter().filter_map(Transfer::output).collect();
    let selects =
        |it: &Transfer| all || it.is_held() || it.route().is_some_and(|it| outputs.contains(&it));
    let mut words = vec!["cancel"];
    words.extend(listed.iter().filter(|it| !it.has_ended() && selects(it)).map(|it| &*it.id));
    if words.len() > 1 { ops(&words).map(drop) } else { Ok(()) }
}

/// The last attempt to save each output. A requeued job makes several.
pub fn last_outputs(mut transfers: Vec<Transfer>) -> Vec<(Route, Transfer)> {
    transfers.sort_by_key(|it| it.submitted_ms);
    let mut outputs: Vec<(Route, Transfer)> = Vec::new();
    for (route, transfer) in transfers.into_iter().filter_map(|it| Some((it.output()?, it))) {
        outputs.retain(|(other, _)| *other != route);
        outputs.push((route, transfer));
    }
    outputs
}

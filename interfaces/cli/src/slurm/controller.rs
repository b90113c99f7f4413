//! The work on Slurm's controller, as the job's owner. It starts no mover, and reads none of the
//! job's files.

use std::collections::BTreeSet;
use std::process::Command;

use bb_proto::transfer::State;
use bb_transfer::queue::Entry;

use super::directives::Mode;
use super::jobs::{self, Job, Jobs};
use super::request::Request;
use super::{Result, commands, instance, overlap, queue};
use crate::output::line;

/// `bbctl slurm prepare`. The job waits through Slurm's dependencies, and so holds neither nodes nor
/// a staging slot that the other job may need. It waits only for earlier jobs, so there is no cycle.
pub fn prepare() -> Result<()> {
    let jobs = Jobs::read()?;
    let job = jobs.own()?;
    if !job.has_directives() {
        return Err("ADM_ directives need burst_buffer.lua, which this site does not use".into());
    } else if !job.is_batch {
        return Err("ADM_ directives need a batch job; use sbatch".into());
    }
    let request = job.request()?;
    request.check_nodes(job.nodes_max)?;
    let mut conditions = producers(&jobs, job, &request)?;
    if let Some(context) = request.context(job.id) {
        let server = match instance::server_job(&jobs, context) {
            Some(server) => server.selector(),
            None if request.mode == Some(Mode::New) => {
                instance::submit(job, &request, &conditions)?
            }
            None => creator(&jobs, context)?.selector(),
        };
        conditions.push(format!("after:{server}"));
    }
    if conditions.is_empty() {
        return Ok(());
    }
    // Slurm stages a job in only after its other dependencies are fulfilled.
    conditions.extend(job.is_singleton.then(|| "singleton".to_owned()));
    let (job, conditions) = (job.selector(), conditions.join(","));
    let words = ["update".to_owned(), format!("JobId={job}"), format!("Dependency={conditions}")];
    commands::text(Command::new("scontrol").args(words)).map(drop)
}

/// A dependency on each earlier job that has yet to write an input of `job`.
fn producers(jobs: &Jobs, job: &Job, request: &Request) -> Result<Vec<String>> {
    let earlier = jobs.active().filter(|other| other.array < job.array && other.has_directives());
    let outputs = earlier.flat_map(|other| {
        other.request().unwrap_or_default().outputs.into_iter().map(move |route| (route, other))
    });
    let feeding = overlap::feeding(job.id, &request.inputs, outputs.collect())?;
    let conditions = feeding.iter().map(|(_, other)| format!("afterany:{}", other.selector()));
    Ok(conditions.collect::<BTreeSet<_>>().into_iter().collect())
}

/// The pending job that will create a context. It starts only after the context's instance.
fn creator(jobs: &Jobs, context: u32) -> Result<&Job> {
    let creates = |job: &&Job| job.request().is_ok_and(|it| it.mode == Some(Mode::New));
    let found = jobs.find(context).filter(|job| job.is_pending()).filter(creates);
    found.ok_or_else(|| instance::no_context(context))
}

/// `bbctl slurm conclude`. The batch step may have been killed before or during its stage-out.
pub fn conclude() -> Result<()> {
    let job = jobs::own_id()?;
    queue::cancel(job, false)?;
    let listed = queue::list(Some(job))?;
    let unsaved = |(route, transfer): (_, Entry)| match queue::outcome(&transfer).err()? {
        _ if transfer.status.state() == State::Cancelled => {
            Some(format!("not saved: {route}: the job ended first"))
        }
        why => Some(format!("not saved: {route}: {}", line(&why.to_string()))),
    };
    let lines: Vec<String> = queue::last_outputs(listed).into_iter().filter_map(unsaved).collect();
    if lines.is_empty() { Ok(()) } else { Err(lines.join("\n").into()) }
}

//! `bbctl slurm start`, the TaskProlog of the batch step. If it fails, the script does not run.

use std::path::Path;

use bb_instances::directory::Instance;
use bb_instances::process;
use bb_proto::transfer::State;
use bb_transfer::datasets;
use bb_transfer::plan::Usage;
use bb_transfer::queue::{Entry, handle};

use super::instance::{self, Variables};
use super::jobs::{Job, Jobs};
use super::record::{Place, Record, prefixed};
use super::request::{Request, Route};
use super::submission::OPTIONS_VARIABLE;
use super::{Result, finish, operations, overlap, print, queue};

/// The time between two looks at the job for which an input waits.
const WAIT_SECONDS: u32 = 10;
/// burst_buffer.lua sets these for the hooks, and sbatch the last.
const MARKS: [&str; 3] = ["BB_ADM_JOB", "SLURM_STEP_ID", OPTIONS_VARIABLE];
/// A part of the names in which Slurm passes on the options of the SPANK plugin.
const SPANK_VARIABLES: &str = "_SLURM_SPANK_OPTION_burstbay_";

/// Sets a variable for the commands that this process runs, and for the job script.
fn export(variables: &mut Variables, name: &'static str, value: String) {
    // SAFETY: this process has no other thread yet.
    unsafe { std::env::set_var(name, &value) };
    variables.push((name, value));
}

pub fn run() -> Result<()> {
    // Jobs that the script submits must not inherit its options, nor it the instance of its submitter.
    let mut own: Vec<String> =
        std::env::vars_os().flat_map(|(name, _)| name.into_string()).collect();
    own.retain(|it| MARKS.contains(&it.as_str()) || it.contains(SPANK_VARIABLES));
    for name in own.iter().map(String::as_str).chain(["BB_INSTANCE", "BB_INSTANCE_MOUNT"]) {
        // SAFETY: this process has no other thread yet.
        unsafe { std::env::remove_var(name) };
        print(&format!("unset {name}\n"))?;
    }
    match start() {
        Ok(variables) => variables.iter().try_for_each(|(name, value)| {
            print(&format!("export {name}={}\n", value.replace('\n', "")))
        }),
        Err(why) => {
            print(&prefixed("print burstbay: ", why.context("the job does not start")))?;
            Err("the stage-in has failed".into())
        }
    }
}

fn start() -> Result<Variables> {
    let mut variables = Variables::new();
    let began =
        std::env::var("SLURM_JOB_START_TIME").unwrap_or_else(|_| process::now().to_string());
    export(&mut variables, "BB_JOB_START_TIME", began);
    let (jobs, place) = (Jobs::read()?, Place::of_own_job()?);
    let job = jobs.own()?;
    let mut request = job.request()?;
    if request.context(job.id).is_some() {
        let home = instance::user_home()?.join(".local/state/burstbay");
        export(&mut variables, "BB_INSTANCE_HOME", home.to_string_lossy().into_owned());
    }
    let mut record = Record {
        job: job.id,
        directory: job.directory.clone(),
        error_file: job.error_file()?,
        task: std::env::var("SLURM_TASK_PID").ok().and_then(|pid| pid.parse().ok()),
        instance: request
            .mode
            .is_some()
            .then_some(Instance::named(&request.instance(job.id))?.path),
        context: request.context(job.id),
        flushes: request.flushes,
        ..Record::default()
    };
    for killed in place.prepare(&jobs)? {
        // Hints need a mover, so the controller has left them. A failure is not this job's concern.

        let _ = queue::cancel(killed, false).and_then(|()| queue::release_hints(None, killed));
    }
    place.save(&record)?;
    let staged = stage_in(&jobs, &mut request, &mut record).and_then(|found| {
        record.has_started = true;
        place.save(&record)?;
        start_flush(&record, &place).map(|()| found)
    });
    if staged.is_err() {
        // The cancelled transfers keep later jobs from reading an old version of these outputs.
        for route in &request.outputs[record.outputs.len()..] {
            let _ = declare(&Route { operations: Vec::new(), ..route.clone() });
        }
        record.has_started = false;
        finish::release(&record);
        place.remove();
    }
    variables.extend(staged?);
    Ok(variables)
}

fn submit(route: &Route, usage: Usage) -> Result<u64> {
    let mut transfer = queue::transfer(route)?;
    transfer.hints.usage = Some(usage);
    transfer.hold = usage == Usage::Output;
    transfer.update = transfer.hold && route.is_per_file();
    queue::submit(&transfer)
}

/// Queues an output's transfer, which the job's end releases.
fn declare(route: &Route) -> Result<String> {
    let declared = submit(route, Usage::Output).map(handle);
    declared.map_err(|why| why.context(format_args!("cannot declare the output {route}")))
}

fn stage_in(jobs: &Jobs, request: &mut Request, record: &mut Record) -> Result<Variables> {
    let job = jobs.own()?;
    operations::attach(request, job.id, &job.directory)?;
    request.outputs.iter().try_for_each(find_programs)?;
    check_producers(jobs, job, &request.inputs)?;
    let variables = request.mode.map(|_| instance::provide(job.id, request)).transpose()?;
    if let Some(access) = request.access {
        let root = format!("adhoc.{}:/", request.instance(job.id));
        let hints = super::parse(["--access", access])?;
        queue::on(None, async |queue| {
            datasets::hint(queue, root.as_ref(), &job.id.to_string(), hints).await
        })?;
    }
    let failed = |route: &Route| format!("cannot stage in {route}");
    let mut inputs = Vec::new();
    for route in &request.inputs {
        let id = submit(route, Usage::Input);
        inputs.push((route, id.map_err(|why| why.context(failed(route)))?));
    }
    // A transfer waits only for earlier ones. If the outputs came first, two tasks of an array that
    // update one dataset could wait for each other.
    for route in &request.outputs {
        record.outputs.push((route.clone(), declare(route)?));
    }
    for (route, id) in inputs {
        await_input(id).map_err(|why| why.context(failed(route)))?;
    }
    Ok(variables.unwrap_or_default())
}

/// A missing program must stop the job before it has computed anything.
fn find_programs(route: &Route) -> Result<()> {
    let commands = route.operations.iter().filter(|option| option.starts_with("--in-"));
    let mut programs =
        commands.filter_map(|it| shlex::split(it.split_once('=')?.1)?.into_iter().next());
    let is_here = [&route.origin, &route.target].iter().all(|name| !name.contains("]:"));
    let is_missing = |name: &String| {
        !bb_instances::programs::find(name.as_ref()).as_deref().is_some_and(Path::is_file)
    };
    match programs.find(is_missing).filter(|_| is_here) {
        Some(program) => Err(format!("cannot find the program '{program}' for {route}").into()),
        None => Ok(()),
    }
}

/// The job has waited for the end of its producers, which may have failed to save their outputs.
fn check_producers(jobs: &Jobs, job: &Job, inputs: &[Route]) -> Result<()> {
    if inputs.is_empty() {
        return Ok(());
    }
    let outputs = queue::last_outputs(queue::list(None)?);
    let saved: Vec<(String, u64)> = outputs
        .iter()
        .filter(|(_, it)| it.status.state() == State::Done)
        .map(|(route, it)| (route.target.clone(), it.status.submitted_ms))
        .collect();
    let is_unsaved = |(route, it): &(Route, Entry)| {
        let is_replaced =
            saved.iter().any(|(name, at)| *name == route.target && *at > it.status.submitted_ms);
        let is_earlier =
            queue::job_id(it).is_some_and(|id| jobs.find(id).map_or(id, |it| it.array) < job.array);
        // The user knows of a failure before the submission, and may have repaired it.
        let is_news = it.status.state().has_ended() && it.status.ended_ms / 1_000 >= job.submitted;
        it.status.state() != State::Done && is_earlier && is_news && !is_replaced
    };
    let unsaved = outputs.into_iter().filter(is_unsaved).collect();
    match overlap::feeding(job.id, inputs, unsaved)?.first() {
        Some((route, it)) => {
            let producer = queue::job_id(it).unwrap_or_default();
            Err(format!("an input is an output of job {producer}, which has not saved {route}")
                .into())
        }
        None => Ok(()),
    }
}

/// Waits for an input. It may wait for a job that runs, but for no job that needs nodes or is gone.
fn await_input(input: u64) -> Result<()> {
    loop {
        let transfer = queue::wait(input, Some(WAIT_SECONDS))?;
        let awaited = match transfer.status.waits_for {
            _ if transfer.status.state().has_ended() => return queue::outcome(&transfer),
            0 => continue,
            id => id,
        };
        let is_awaited = |other: &Entry| other.id() == awaited && !other.status.state().has_ended();
        let Some(other) = queue::list(None)?.into_iter().find(is_awaited) else {
            continue;
        };
        let (Some(id), jobs) = (queue::job_id(&other), Jobs::read()?) else { continue };
        match jobs.find(id).filter(|job| job.is_active()) {
            Some(job) if job.is_pending() && other.status.state() == State::Held => {
                let why =
                    format!("it waits for transfer {} of the pending job {id}", handle(awaited));
                return Err(format!("{why}; submit with --dependency=afterany:{id}").into());
            }
            Some(_) => {}
            // After `scancel --hurry`, the controller does not clean up. The job's other transfers
            // have lost their mover.
            None => {
                queue::cancel(id, false)?;
                queue::wait(awaited, Some(WAIT_SECONDS))?;
            }
        }
    }
}

fn start_flush(record: &Record, place: &Place) -> Result<()> {
    if record.outputs.is_empty() {
        return Ok(());
    }
    let mut flush = process::in_new_session(std::env::current_exe()?);
    flush.args(["slurm", "flush"]).arg(&place.0).current_dir(&record.directory);
    // Slurm reads the TaskProlog's output to its end.
    Ok(flush.stderr(std::process::Stdio::null()).spawn().map(drop)?)
}

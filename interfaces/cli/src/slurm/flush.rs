//! `bbctl slurm flush` saves outputs while the job script runs. It does so on request, and shortly
//! before Slurm kills the job, which leaves the stage-out only `KillWait` seconds.

use std::time::Duration;

use bb_instances::directory::Instance;
use bb_instances::process;
use bb_transfer::options::Transfer;
use bb_transfer::queue::Entry;
use rustix::process::{Pid, WaitOptions, test_kill_process};

use super::jobs::Jobs;
use super::record::{Place, Record};
use super::request::Route;
use super::{Result, instance, queue};

const INTERVAL_VARIABLE: &str = "BB_SLURM_FLUSH_SECONDS";
/// A file is flushed once it has been unchanged for an interval.
const INTERVAL_SECONDS: u64 = 60;
const URGENT_INTERVAL_SECONDS: u64 = 2;
/// The flush begins this long before a time limit, but not in the first four fifths of the job.
const EARLY_SECONDS_MAX: u64 = 300;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// When the job or its separate instance is about to reach its time limit.
fn urgent_at(record: &Record, began: u64) -> Option<u64> {
    let jobs = Jobs::read().ok()?;
    let server = record.context.and_then(|context| instance::server_job(&jobs, context));
    let end = jobs.find(record.job).into_iter().chain(server).filter_map(|job| job.end).min()?;
    Some(end - (end.saturating_sub(began) / 5).min(EARLY_SECONDS_MAX))
}

/// Slurm may signal only the job script and the tasks of steps, such as the instance's agents.
fn is_cancelled(record: &Record) -> bool {
    let instance = record.own_instance().map(|path| Instance { path: path.into() });
    instance.and_then(|it| it.member(1)).is_some_and(|member| member.is_terminating)
}

pub fn run(place: &Place) -> Result<()> {
    let terminated = process::Caught::watch(&[libc::SIGTERM])?;
    let (Some(_lock), Some(record)) = (place.lock()?, place.load()?) else { return Ok(()) };
    let task = record.task.and_then(Pid::from_raw).ok_or("SLURM_TASK_PID is not set")?;
    let interval = std::env::var(INTERVAL_VARIABLE).ok().and_then(|text| text.parse().ok());
    let interval = interval.unwrap_or(INTERVAL_SECONDS).max(1);
    let began = process::now();
    let (mut urgent, mut is_ending, mut last, mut looked) =
        (urgent_at(&record, began), false, began, 0);
    let is_running = || test_kill_process(task) != Err(rustix::io::Errno::SRCH);
    while is_running() {
        process::sleep(POLL_INTERVAL);
        let now = process::now();
        if !is_ending && std::mem::replace(&mut looked, now) != now {
            if urgent.is_some_and(|at| now >= at) {
                // An operator may have raised the limit.
                urgent = urgent_at(&record, began).or(urgent);
            }
            is_ending =
                urgent.is_some_and(|at| now >= at) || terminated.take() || is_cancelled(&record);
        }
        let age = if is_ending { URGENT_INTERVAL_SECONDS } else { interval };
        // The pauses grow with the job, because each flush lists all outputs and leaves a record.
        let pause = if is_ending { ((now - began) / 20).clamp(age, 15) } else { interval };
        if (is_ending || record.flushes) && now >= last + pause {
            for (route, _) in record.outputs.iter().filter(|it| it.0.is_per_file() && is_running())
            {
                // An output may not exist yet. The stage-out reports the failures that last.
                let _ = save(route, age);
            }
            last = process::now();
            // The movers are children of this process.
            while let Ok(Some(_)) = rustix::process::wait(WaitOptions::NOHANG) {}
        }
    }
    Ok(())
}

fn save(route: &Route, age_seconds: u64) -> Result<Entry> {
    let transfer = Transfer { update: true, min_age: Some(age_seconds), ..queue::transfer(route)? };
    queue::wait(queue::submit(&transfer)?, None)
}

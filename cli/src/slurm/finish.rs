//! `bbctl slurm finish`, the TaskEpilog of the batch step. It also runs after scancel and at the time
//! limit, and may then be killed at any point.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use super::commands;
use super::record::{Place, Record};
use super::request::Route;
use super::{Result, instance};
use crate::adhoc::process;
use crate::location::display_local;
use crate::transfer::name::Name;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const WAIT_SECONDS: u32 = 3_600;

pub fn run() -> Result<()> {
    let place = Place::of_own_job()?;
    let Some(record) = place.load()? else { return Ok(()) };
    if record.has_started {
        record.outputs.iter().for_each(|(route, _)| record.tell(format_args!("saving {route}")));
        // A flush in progress copies files that the stage-out would have to copy.
        while matches!(place.lock(), Ok(None)) {
            process::sleep(POLL_INTERVAL);
        }
        stage_out(&record);
    }
    release(&record);
    place.remove();
    Ok(())
}

fn stage_out(record: &Record) {
    let released = record.outputs.iter().map(|(_, handle)| commands::ops(&["release", handle]));
    let released: Vec<_> = released.collect();
    for (number, ((route, handle), released)) in (1..).zip(record.outputs.iter().zip(released)) {
        match released.and_then(|_| await_end(handle)) {
            Ok(()) => record.tell(format_args!("saved {route}")),
            Err(why) => {
                record.tell(why.context(format_args!("not saved: {route}")));
                rescue(record, route, number);
            }
        }
    }
}

fn await_end(handle: &str) -> Result<()> {
    loop {
        let transfer = commands::wait(handle, WAIT_SECONDS)?;
        if transfer.has_ended() {
            return transfer.outcome();
        }
    }
}

/// Copies an unsaved output out of an instance that is about to end. The copy needs no queue, because
/// the site's cluster may be the cause of the failure.
fn rescue(record: &Record, route: &Route, number: u32) {
    let Some((instance, name)) =
        record.own_instance().zip(Name::parse(route.origin.as_bytes()).ok())
    else {
        return;
    };
    let on_instance = |words: &[&OsStr]| {
        let mut command = commands::bbctl(words)?;
        command.env("BB_INSTANCE", instance);
        commands::run(command)
    };
    let origin = [b"bb:/", &name.path[..]].concat();
    let origin = OsStr::from_bytes(&origin);
    if name.tier != format!("adhoc.job-{}", record.job)
        || on_instance(&["stat".as_ref(), origin])
            .is_err_and(|why| why.errno() == Some(libc::ENOENT))
    {
        return;
    }
    let copy_into = |parent: &Path| -> Result<String> {
        let directory = parent.join(format!("burstbay-unsaved-{}/{number}", record.job));
        std::fs::create_dir_all(&directory)?;
        on_instance(&["cp".as_ref(), "-r".as_ref(), origin, directory.as_os_str()])?;
        Ok(display_local(&directory))
    };
    match copy_into(&record.directory).or_else(|_| copy_into(&instance::user_home()?)) {
        Ok(directory) => record.tell(format_args!("a copy of that output is in {directory}")),
        Err(why) => record.tell(why.context("that output is lost, because a copy has failed too")),
    }
}

/// Ends the job's transfers, applies its hints, and stops its instance.
pub fn release(record: &Record) {
    let mut results = vec![commands::cancel(record.job, !record.has_started)];
    let on = |queue: &Path, words: &[&str]| {
        let mut command = commands::bbctl(words)?;
        command.env("BB_INSTANCE", queue);
        commands::run(command).map(drop)
    };
    // The script's own transfers and hints are in the instance's queue.
    if let Some(instance) = record.instance.as_ref().filter(|it| record.has_started && it.exists())
    {
        results.push(on(instance, &["ops", "wait", &format!("--job={}", record.job)]));
        results.push(on(instance, &["dataset", "release"]));
    }
    results.push(on(Path::new(""), &["dataset", "release"]));
    results.extend(record.own_instance().map(instance::stop));
    results.into_iter().filter_map(Result::err).for_each(|why| record.tell(why));
}

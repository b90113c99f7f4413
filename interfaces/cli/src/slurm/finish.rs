//! `bbctl slurm finish`, the TaskEpilog of the batch step. It also runs after scancel and at the time
//! limit, and may then be killed at any point.

use std::path::Path;
use std::time::Duration;

use bb_hosted::paths::links::{absolute, split};
use bb_instances::process;
use bb_staging::in_place::{self, CopyOptions};
use bb_staging::residency::visit::FILES_IN_FLIGHT;
use bb_staging::store;
use bb_staging::store::location::{Location, display_local};
use bb_transfer::control::{self, Selection};
use bb_transfer::name::Name;
use bb_transfer::options::Launch;
use bb_transfer::plan::ClusterName;
use bb_transfer::queue::{Queue, parse_handle};

use super::record::{Place, Record};
use super::request::Route;
use super::{Result, instance, queue};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Fails if an output was not saved. The caller then cancels the job.
pub fn run() -> Result<()> {
    let place = Place::of_own_job()?;
    let Some(record) = place.load()? else { return Ok(()) };
    let mut is_saved = true;
    if record.has_started {
        record.outputs.iter().for_each(|(route, _)| record.tell(format_args!("saving {route}")));
        // A flush in progress copies files that the stage-out would have to copy.
        while matches!(place.lock(), Ok(None)) {
            process::sleep(POLL_INTERVAL);
        }
        is_saved = stage_out(&record);
    }
    release(&record);
    place.remove();
    if is_saved { Ok(()) } else { Err("an output was not saved, so the job has failed".into()) }
}

/// Returns true if all outputs were saved.
fn stage_out(record: &Record) -> bool {
    let mut is_saved = true;
    let released = record.outputs.iter().map(|(_, handle)| -> Result<u64> {
        let id = parse_handle(handle)?;
        queue::release(id).map(|()| id)
    });
    let released: Vec<_> = released.collect();
    for (number, ((route, _), released)) in (1..).zip(record.outputs.iter().zip(released)) {
        match released.and_then(|id| queue::outcome(&queue::wait(id, None)?)) {
            Ok(()) => record.tell(format_args!("saved {route}")),
            Err(why) => {
                record.tell(why.context(format_args!("not saved: {route}")));
                rescue(record, route, number);
                is_saved = false;
            }
        }
    }
    is_saved
}

/// Copies an unsaved output out of an instance that is about to end. The copy needs no queue, because
/// the site's cluster may be the cause of the failure.
fn rescue(record: &Record, route: &Route, number: u32) {
    let Some((instance, name)) =
        record.own_instance().zip(Name::parse(route.origin.as_bytes()).ok())
    else {
        return;
    };
    let cluster = Some(ClusterName::Instance(instance.to_owned()));
    let origin = Location::Buffer(absolute(&split(&name.path, true)));
    let find = async |queue: &Queue<'_>| store::stat(queue.session(), &origin, false).await;
    if name.tier != format!("adhoc.job-{}", record.job)
        || queue::on(cluster.clone(), find).is_err_and(|why| why.errno() == Some(libc::ENOENT))
    {
        return;
    }
    let copy_into = |parent: &Path| -> Result<String> {
        let directory = parent.join(format!("burstbay-unsaved-{}/{number}", record.job));
        std::fs::create_dir_all(&directory)?;
        let request = in_place::Request {
            sources: Some(vec![origin.clone()]),
            target: Location::Local(directory.clone()),
            has_many_sources: false,
            to_directory: true,
            options: CopyOptions {
                recursive: true,
                jobs: FILES_IN_FLIGHT,
                ..CopyOptions::default()
            },
        };
        queue::on(cluster.clone(), async |queue| in_place::run(queue.session(), &request).await)?;
        Ok(display_local(&directory))
    };
    match copy_into(&record.directory).or_else(|_| copy_into(&instance::user_home()?)) {
        Ok(directory) => record.tell(format_args!("a copy of that output is in {directory}")),
        Err(why) => record.tell(why.context("that output is lost, because a copy has failed too")),
    }
}

/// Ends the job's transfers, applies its hints, and stops its instance.
pub fn release(record: &Record) {
    let mut results = vec![queue::cancel(record.job, !record.has_started)];

    // The script's own transfers and hints are in the instance's queue.
    if let Some(instance) = record.instance.as_ref().filter(|it| record.has_started && it.exists())
    {
        let name = Some(ClusterName::Instance(instance.to_string_lossy().into_owned()));
        let job = record.job.to_string();
        let selection = Selection { ids: Vec::new(), job: Some(&job) };
        results.push(queue::on(name.clone(), async |queue| {
            control::wait(queue, &selection, Launch::default(), None).await.map(drop)
        }));
        results.push(queue::release_hints(name, record.job));
    }
    results.push(queue::release_hints(None, record.job));
    results.extend(record.own_instance().map(instance::stop));
    results.into_iter().filter_map(Result::err).for_each(|why| record.tell(why));
}

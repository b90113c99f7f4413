//! The transfers of jobs, in the queue of the site's cluster.

use bb_proto::transfer::State;
use bb_staging::connection::ConnectOptions;
use bb_transfer::control::{self, Selection};
use bb_transfer::options::{Launch, Transfer};
use bb_transfer::plan::{ClusterName, Usage};
use bb_transfer::queue::{Entry, Queue, handle, with_queue};
use bb_transfer::wait::{Waiter, start_movers};
use bb_transfer::{describe, job_end, submit};

use super::request::Route;
use super::{Result, parse};

/// Calls `run` with a queue, by default the site's. Fails also if a part of the work has failed.
pub fn on<T>(
    name: Option<ClusterName>,
    run: impl AsyncFnOnce(&Queue<'_>) -> Result<T>,
) -> Result<T> {
    with_queue(&ConnectOptions::default(), name, async |queue| {
        let value = run(queue).await?;
        queue.session().first_failures().into_iter().next().map_or(Ok(value), Err)
    })
}

pub fn job_id(entry: &Entry) -> Option<u32> {
    entry.job().parse().ok()
}

fn route(entry: &Entry) -> Option<Route> {
    let route = entry.plan.request.routes.first()?;
    Some(Route {
        origin: route.source.text.clone(),
        target: route.targets.first()?.text.clone(),
        operations: Vec::new(),
    })
}

/// The origin and the target of a transfer that saves an output of a job.
fn output(entry: &Entry) -> Option<Route> {
    route(entry).filter(|_| entry.plan.request.hints.usage == Some(Usage::Output))
}

/// Fails unless the transfer has succeeded.
pub fn outcome(entry: &Entry) -> Result<()> {
    match entry.status.state() {
        State::Done => Ok(()),
        State::Failed => Err(entry.status.error.clone().into()),
        state => {
            Err(format!("transfer {} is {}", handle(entry.id()), describe::state(state)).into())
        }
    }
}

/// The transfers of one job or of all, including those that have ended.
pub fn list(job: Option<u32>) -> Result<Vec<Entry>> {
    let job = job.map(|id| id.to_string());
    on(None, async |queue| control::list(queue, true, job.as_deref()).await)
}

/// Waits for a transfer, and replaces its mover if that is missing.
pub fn wait(id: u64, seconds: Option<u32>) -> Result<Entry> {
    on(None, async |queue| {
        Waiter::new(queue, Launch::default(), seconds).end_of(queue.query(id, 0).await?).await
    })
}

/// Starts a held transfer.
pub fn release(id: u64) -> Result<()> {
    let selection = Selection { ids: vec![id], job: None };
    on(None, async |queue| {
        control::release(queue, &selection, None, Launch::default()).await.map(drop)
    })
}

/// The transfer of a route, after the checks that need no connection.
pub fn transfer(route: &Route) -> Result<Transfer> {
    let options = route.operations.iter().map(String::as_str);
    let transfer = parse(options.chain(["--", &route.origin, &route.target]))?;
    submit::check_syntax(&transfer).map(|()| transfer)
}

/// Queues a transfer of the current job, and returns its id.
pub fn submit(transfer: &Transfer) -> Result<u64> {
    on(None, async |queue| {
        let entry = submit::enqueue(queue, transfer).await?;
        Ok(start_movers(queue, entry, transfer.launch).await?.id())
    })
}

/// Applies the hints of a job that has ended.
pub fn release_hints(name: Option<ClusterName>, job: u32) -> Result<()> {
    on(name, async |queue| job_end::run(queue, &job.to_string(), Launch::default()).await.map(drop))
}

/// Cancels the transfers of a job that are held, and those that save or flush its outputs. With
/// `all`, it also cancels the others.
pub fn cancel(job: u32, all: bool) -> Result<()> {
    let listed = list(Some(job))?;
    let outputs: Vec<Route> = listed.iter().filter_map(output).collect();
    let is_selected = |entry: &&Entry| {
        let state = entry.status.state();
        !state.has_ended()
            && (all
                || state == State::Held
                || route(entry).is_some_and(|route| outputs.contains(&route)))
    };
    let selection =
        Selection { ids: listed.iter().filter(is_selected).map(Entry::id).collect(), job: None };
    if selection.ids.is_empty() {
        return Ok(());
    }
    on(None, async |queue| control::cancel(queue, &selection).await.map(drop))
}

/// The last attempt to save each output. A requeued job makes several.
pub fn last_outputs(mut transfers: Vec<Entry>) -> Vec<(Route, Entry)> {
    transfers.sort_by_key(|entry| entry.status.submitted_ms);
    let mut outputs: Vec<(Route, Entry)> = Vec::new();
    for entry in transfers {
        let Some(route) = output(&entry) else { continue };
        outputs.retain(|(other, _)| *other != route);
        outputs.push((route, entry));
    }
    outputs
}

//! Decides which of a job's hints are safe to apply, and releases them.

use std::collections::BTreeSet;

use bb_proto::transfer::{Change, State};
use bb_staging::error::Result;
use bb_staging::events;
use bb_staging::text::line;

use crate::launch::own_context;
use crate::options::Launch;
use crate::plan::{Dataset, Hints, Lifespan, Request, Text, Usage};
use crate::queue::{Entry, Queue};
use crate::wait::{self, Waiter};

/// The sources of the job's transfers that have not been copied completely.
fn unsaved<'a>(entries: &'a [Entry], job: &str) -> Vec<&'a Dataset> {
    let mut unsaved: Vec<&Dataset> = Vec::new();
    for Entry { status, plan } in entries.iter().filter(|it| it.job() == job) {
        let sources = || plan.request.routes.iter().map(|route| &route.source);
        let is_partial =
            plan.request.min_age_seconds.is_some() && status.progress.files_skipped > 0;
        match status.state() {
            State::Done if !is_partial => {
                unsaved.retain(|it| sources().all(|source| !source.contains(it)));
            }
            State::Cancelled if status.started_ms == 0 => {}
            _ => unsaved.extend(sources()),
        }
    }
    unsaved
}

const fn keeps(hints: Hints) -> bool {
    let is_output =
        !hints.is_temporary() && matches!(hints.usage, Some(Usage::Output | Usage::Inout));
    hints.shared || is_output || matches!(hints.lifespan, Some(Lifespan::Persistent))
}

/// The paths inside the temporary datasets of `hint` that are wanted: by another hint, by another
/// job, or as the target of a stage-out.
fn wanted(hint: &Entry, entries: &[Entry]) -> BTreeSet<Text> {
    let Request { hinted, job_start_ns, .. } = &hint.plan.request;
    let mut wanted = BTreeSet::new();
    for entry in entries.iter().filter(|it| it.id() != hint.id()) {
        let (other, has_ended) = (&entry.plan.request, entry.status.state().has_ended());
        let is_past = entry.status.ended_ms.cast_signed() < job_start_ns / 1_000_000;
        if has_ended && (is_past || entry.status.started_ms == 0) {
            continue;
        }
        let is_foreign = entry.job() != hint.job();
        let sources = other.routes.iter().map(|it| &it.source).filter(|_| is_foreign && !has_ended);
        let targets = other.routes.iter().flat_map(|route| &route.targets);
        for dataset in targets.chain(&other.hinted).chain(sources) {
            let is_inside = |temporary: &Dataset| {
                let is_staged_out = dataset.is_backing && !temporary.is_backing;
                temporary.contains(dataset) && (is_foreign || is_staged_out || keeps(other.hints))
            };
            wanted.extend(hinted.iter().any(is_inside).then(|| dataset.endpoint.path.clone()));
        }
    }
    wanted
}

/// Waits for a job's transfers, and applies its hints. Returns the records of those.
pub async fn run(queue: &Queue<'_>, job: &str, launch: Launch) -> Result<Vec<Entry>> {
    let mut own = queue.list(false).await?;
    own.retain(|entry| entry.job() == job);
    let (hints, transfers): (Vec<_>, Vec<_>) = own.into_iter().partition(|it| it.plan.is_hint());

    let (mut waiter, mut held) = (Waiter::new(queue, launch, None), Vec::new());
    for entry in transfers.into_iter().filter(|_| !hints.is_empty()) {
        match entry.status.state() {
            State::Held => held.push(entry.id()),
            _ => drop(waiter.end_of(entry).await?),
        }
    }
    let entries = if hints.is_empty() { Vec::new() } else { queue.list(true).await? };
    let (unsaved, mut released) = (unsaved(&entries, job), Vec::new());
    for hint in hints {
        let request = &hint.plan.request;
        let removes = request.hints.is_temporary() && !request.hints.shared;
        // A temporary dataset can be the only copy of an output. Its hint stays for another release.
        let needed =
            request.hinted.iter().find(|it| unsaved.iter().any(|source| source.overlaps(it)));
        if let Some(dataset) = needed.filter(|_| removes) {
            let name = line(&dataset.text);
            events::warning(format_args!(
                "keeping '{name}': a transfer from there has not succeeded"
            ));
            continue;
        }
        if hint.status.transfer.needs.iter().any(|id| held.contains(id)) {
            continue;
        }
        let mut spared = wanted(&hint, &entries);
        if removes && !spared.is_empty() && hint.status.state() == State::Held {
            spared.extend(request.spared.iter().cloned());
            let spare = |request: &mut Request| {
                request.spared = spared.into_iter().collect();
                Ok(())
            };
            queue.amend(hint.id(), spare).await?;
        }
        let release = Change { release: Some(own_context()), ..Change::default() };
        let entry =
            wait::start_movers(queue, queue.change(hint.id(), release).await?, launch).await?;
        let entry = waiter.end_of(entry).await?;
        wait::report_end(queue, &entry);
        released.push(entry);
    }
    Ok(released)
}

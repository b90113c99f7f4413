//! Finds the unfinished transfers that a new one must wait for.

use bb_proto::transfer::State;

use crate::plan::{Dataset, Hints, Request};
use crate::planner::is_residency;
use crate::queue::Entry;

/// See the fields of [`bb_proto::transfer::Transfer`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Dependencies {
    pub needs: Vec<u64>,
    pub after: Vec<u64>,
}

fn sources(request: &Request) -> impl Iterator<Item = &Dataset> {
    request.routes.iter().map(|route| &route.source)
}

/// A prestage or a pin changes no file. A sync counts, because it stands for a job's output.
fn written(request: &Request) -> impl Iterator<Item = &Dataset> {
    request.routes.iter().flat_map(move |route| {
        route.targets.iter().filter(move |target| {
            let is_in_place = request.operations.is_empty() && route.source.is_same(target);
            !is_in_place || (is_residency(&route.source, target) && target.is_backing)
        })
    })
}

fn meet<'a>(some: impl Iterator<Item = &'a Dataset>, others: &[&Dataset]) -> bool {
    some.into_iter().any(|one| others.iter().any(|other| one.overlaps(other)))
}

/// Whether the job of `entry` came before `job`. Two jobs that update one dataset would otherwise
/// wait for each other's output.
fn is_earlier_job(entry: &Entry, job: &str, queue: &[Entry]) -> bool {
    if let (Ok(other), Ok(own)) = (entry.job().parse::<u64>(), job.parse::<u64>()) {
        return other < own;
    }
    let mut own = queue.iter().filter(|it| !job.is_empty() && it.job() == job);
    own.all(|it| it.status.submitted_ms > entry.status.submitted_ms)
}

/// The dependencies of a new transfer of `job`, on the unfinished ones in `queue`.
pub fn dependencies(request: &Request, job: &str, queue: &[Entry]) -> Dependencies {
    let (reads, writes): (Vec<_>, Vec<_>) =
        (sources(request).collect(), written(request).collect());
    let mut found = Dependencies::default();
    for entry in queue {
        let (other, is_held) = (&entry.plan.request, entry.status.state() == State::Held);
        if meet(written(other), &reads) {
            if !is_held || is_earlier_job(entry, job, queue) {
                found.needs.push(entry.id());
            }
        } else if !is_held && meet(sources(other).chain(written(other)), &writes) {
            found.after.push(entry.id());
        }
    }
    found
}

/// Whether a transfer reads or writes any part of `dataset`.
pub fn touches(request: &Request, dataset: &Dataset) -> bool {
    let targets = request.routes.iter().flat_map(|route| &route.targets);
    meet(sources(request).chain(targets), &[dataset])
}

/// Completes a transfer's hints with those that `job` has set for its datasets.
pub fn inherited(request: &Request, job: &str, queue: &[Entry]) -> Hints {
    let mut hints = request.hints;
    for other in queue.iter().filter(|it| it.job() == job).map(|it| &it.plan.request) {
        if !other.hinted.iter().any(|dataset| touches(request, dataset)) {
            continue;
        }
        hints.usage = hints.usage.or(other.hints.usage);
        hints.shared |= other.hints.shared;
        // The hint's own record undoes these two at the job's end, but only for its datasets.
        let mut targets = request.routes.iter().flat_map(|route| &route.targets);
        if targets.all(|target| other.hinted.iter().any(|dataset| dataset.contains(target))) {
            hints.lifespan = hints.lifespan.or(other.hints.lifespan);
            hints.access = hints.access.or(other.hints.access);
        }
    }
    hints
}

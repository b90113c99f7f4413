//! Lists, awaits and changes queued transfers.

use bb_proto::transfer::{Action, Change, Policy, State};
use bb_staging::error::{Error, Result, invalid};

use crate::datasets::is_pending_hint;
use crate::launch::own_context;
use crate::options::{Launch, Launcher, Limits, Operations};
use crate::plan::{Renaming, Request};
use crate::queue::{Entry, Queue};
use crate::wait::{self, Waiter};
use crate::{describe, order};

/// Some transfers of a queue.
pub struct Selection<'a> {
    /// The transfers with these ids or, without any, all that are unfinished.
    pub ids: Vec<u64>,
    /// Only those of this job.
    pub job: Option<&'a str>,
}

/// The transfers that `bbctl ops` lists.
pub async fn list(queue: &Queue<'_>, ended: bool, job: Option<&str>) -> Result<Vec<Entry>> {
    let mut entries = queue.list(ended).await?;
    let is_unused_hint = |it: &Entry| it.plan.is_hint() && it.status.state() == State::Cancelled;
    entries.retain(|it| !is_pending_hint(it) && !is_unused_hint(it));
    entries.retain(|it| job.is_none_or(|job| job == it.job()));
    entries.sort_by_key(|it| (!it.status.state().has_ended(), it.status.position));
    Ok(entries)
}

/// An unknown id is reported and skipped.
async fn select(queue: &Queue<'_>, Selection { ids, job }: &Selection<'_>) -> Result<Vec<Entry>> {
    if ids.is_empty() {
        return list(queue, false, *job).await;
    }
    let mut entries = Vec::new();
    for id in ids {
        match queue.query(*id, 0).await {
            Err(why) if why.errno() == Some(libc::ENOENT) => queue.session().report_error(why),
            entry => entries.push(entry?),
        }
    }
    Ok(entries)
}

/// The transfers that have failed recently, and that no later one has repeated. The status of a wait
/// must not depend on whether one has failed before the wait began.
async fn recent_failures(queue: &Queue<'_>, job: Option<&str>) -> Result<Vec<Entry>> {
    const RECENT_MS: u64 = 600_000;
    let now_ms = queue.session().rt.wall().0.unsigned_abs() / 1_000_000;
    let (mut all, mut failed) = (list(queue, true, job).await?, Vec::<Entry>::new());
    all.sort_by_key(|it| it.status.submitted_ms);
    for entry in all {
        failed.retain(|it| it.plan.request.routes != entry.plan.request.routes);
        let is_recent = job.is_some() || entry.status.ended_ms + RECENT_MS > now_ms;
        failed.extend((entry.status.state() == State::Failed && is_recent).then_some(entry));
    }
    Ok(failed)
}

/// Waits for at most `seconds`, and reports the transfers that have not succeeded.
pub async fn wait(
    queue: &Queue<'_>,
    selection: &Selection<'_>,
    launch: Launch,
    seconds: Option<u32>,
) -> Result<Vec<Entry>> {
    let mut entries = select(queue, selection).await?;
    if selection.ids.is_empty() {
        entries.retain(|entry| entry.status.state() != State::Held);
        let mut failed = recent_failures(queue, selection.job).await?;
        failed.retain(|failed| entries.iter().all(|entry| entry.id() != failed.id()));
        entries.extend(failed);
    }
    let (mut waiter, mut ended) = (Waiter::new(queue, launch, seconds), Vec::new());
    for entry in entries {
        let entry = waiter.end_of(entry).await?;
        wait::report_end(queue, &entry);
        ended.push(entry);
    }
    Ok(ended)
}

/// Cancels transfers, and waits until their movers have stopped.
pub async fn cancel(queue: &Queue<'_>, selection: &Selection<'_>) -> Result<Vec<Entry>> {
    let mut entries = select(queue, selection).await?;
    // The last go first, so that none starts or fails because an earlier one has ended.
    entries.sort_by_key(|entry| entry.status.submitted_ms);
    for entry in entries.iter_mut().rev() {
        *entry = queue.change(entry.id(), Change { cancel: true, ..Change::default() }).await?;
    }
    let mut waiter = Waiter::new(queue, Launch { launcher: Some(Launcher::None) }, None);
    let mut ended = Vec::new();
    for entry in entries {
        ended.push(waiter.end_of(entry).await?);
    }
    Ok(ended)
}

/// Queues held transfers, and starts their movers.
pub async fn release(
    queue: &Queue<'_>,
    selection: &Selection<'_>,
    places: Option<i32>,
    launch: Launch,
) -> Result<Vec<Entry>> {
    let mut released = Vec::new();
    for entry in select(queue, selection).await? {
        if entry.status.state() != State::Held {
            released.extend((!selection.ids.is_empty()).then_some(entry));
            continue;
        }
        // The job's transfers that were submitted meanwhile come first, unless they wait for this.
        let mut others = list(queue, false, Some(entry.job())).await?;
        others.retain(|it| it.status.state() != State::Held && it.status.waits_for == 0);
        others.retain(|it| !it.status.transfer.needs.contains(&entry.id()));
        let order::Dependencies { needs, after } =
            order::dependencies(&entry.plan.request, entry.job(), &others);
        let change = Change {
            release: Some(own_context()),
            places,
            after: [needs, after].concat(),
            ..Change::default()
        };
        released.push(
            wait::start_movers(queue, queue.change(entry.id(), change).await?, launch).await?,
        );
    }
    Ok(released)
}

/// Moves a transfer towards the front, or back if `places` is negative.
pub async fn reorder(queue: &Queue<'_>, id: u64, places: i32) -> Result<Entry> {
    queue.change(id, Change { places: Some(places), ..Change::default() }).await
}

/// Changes the given limits of a transfer.
pub async fn limit(
    queue: &Queue<'_>,
    id: u64,
    Limits { bandwidth, operations }: Limits,
) -> Result<Entry> {
    if bandwidth.is_none() && operations.is_none() {
        return Err(invalid("give --bandwidth or --operations"));
    }
    queue.change(id, Change { bandwidth, operations, ..Change::default() }).await
}

/// Adds data operations to a transfer that has not started.
pub async fn link(queue: &Queue<'_>, id: u64, operations: &Operations) -> Result<Entry> {
    let (added, renaming) = (operations.programs()?, operations.renaming());
    if added.is_empty() {
        return Err(invalid("give --in-situ or --in-transit"));
    }
    let add = |request: &mut Request| {
        if request.operations.iter().any(|old| added.iter().any(|new| new.place == old.place)) {
            return Err(Error::new(libc::EEXIST, "the transfer has such an operation already"));
        }
        request.operations.extend(added);
        request.operations.sort_by_key(|operation| operation.place as u8);
        if renaming != Renaming::default() {
            request.renaming = renaming;
        }
        Ok(())
    };
    queue.amend(id, add).await
}

/// Parses the name of a policy.
pub fn parse_policy(text: &str) -> std::result::Result<Policy, &'static str> {
    let mut all = [Policy::Fifo, Policy::SharedFirst, Policy::Idle].into_iter();
    let typed = text.trim().to_ascii_lowercase().replace('_', "-");
    all.find(|it| describe::policy(*it) == typed).ok_or("expected fifo, shared-first or idle")
}

/// Sets the policy if one is given, and returns its name.
pub async fn policy(queue: &Queue<'_>, policy: Option<Policy>) -> Result<&'static str> {
    let reply = queue.call(policy.map(|policy| Action::SetPolicy(policy.into()))).await?;
    Ok(describe::policy(reply.policy()))
}

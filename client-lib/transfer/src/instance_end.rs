//! Before an instance ends, copies its declared outputs and waits for its transfers.

use bb_instances::directory::Instance;
use bb_proto::transfer::State;
use bb_staging::connection::ConnectOptions;
use bb_staging::error::Result;
use bb_staging::events;

use crate::clusters::{Clusters, HostNetwork, name_of};
use crate::control::{self, Selection};
use crate::options::Launch;
use crate::plan::{ClusterName, Request, Store};
use crate::queue::{Entry, Queue, handle, with_queue};
use crate::wait::{self, Waiter};

/// A cluster that is down must not use up the time for the final sync.
const PROBE_SECONDS: u64 = 3;
/// How often the progress of a transfer is compared.
const STEP_SECONDS: u32 = 5;

/// See [`bb_instances::end::FinishTransfers`].
pub fn finish_transfers(
    instance: &Instance,
    state: &bb_instances::state::State,
    grace_seconds: u64,
) -> Vec<String> {
    let own = name_of(instance);
    let options = |seconds| ConnectOptions {
        servers: state.spec.site_servers.clone(),
        timeout: Some(seconds),
        interfaces: None,
    };
    let probe = options(PROBE_SECONDS);
    let has_site =
        HostNetwork::new().is_ok_and(|network| Clusters::new(&probe, &network).has_site());
    let mut unsaved = Vec::new();
    if has_site {
        match with_queue(&probe, Some(ClusterName::Site), async |queue| {
            affected(queue, &own, &state.unsaved).await
        }) {
            Ok(entries) if entries.is_empty() => {}
            Ok(_) => {
                let finished =
                    with_queue(&options(grace_seconds), Some(ClusterName::Site), async |queue| {
                        finish(queue, &own, &state.unsaved, grace_seconds).await
                    });
                unsaved = finished.unwrap_or_else(|why| vec![why.to_string()]);
            }
            Err(why) => {
                events::warning(why.context("cannot look for transfers in the site's queue"));
            }
        }
    }
    // With servers among its options, a mover would serve the site's queue.
    let options = ConnectOptions { servers: Vec::new(), ..options(grace_seconds) };
    if instance.has_queue() {
        let finished = with_queue(&options, Some(own.clone()), async |queue| {
            finish(queue, &own, &state.unsaved, grace_seconds).await
        });
        unsaved.extend(finished.unwrap_or_else(|why| vec![why.to_string()]));
    }
    unsaved
}

/// The paths in `instance` that a transfer reads.
fn outputs<'a>(entry: &'a Entry, instance: &ClusterName) -> Vec<&'a [u8]> {
    let own = Store::Cluster(instance.clone());
    let routes =
        entry.plan.request.routes.iter().filter(|route| route.source.endpoint.store == own);
    routes.map(|route| &route.source.endpoint.path.0[..]).collect()
}

/// The transfers whose results the instance's end would lose. One whose failure has stopped an
/// `earlier` ending counts until a later transfer has copied its sources.
async fn affected(
    queue: &Queue<'_>,
    instance: &ClusterName,
    earlier: &[String],
) -> Result<Vec<Entry>> {
    let mut all = control::list(queue, !earlier.is_empty(), None).await?;
    all.sort_by_key(|entry| entry.status.submitted_ms);
    let mut found = Vec::<Entry>::new();
    for entry in all {
        let sources = outputs(&entry, instance);
        let is_affected = match entry.status.state() {
            State::Done | State::Cancelled => false,
            State::Failed => earlier.iter().any(|reason| reason.contains(&handle(entry.id()))),
            State::Held => !sources.is_empty(),
            _ => !sources.is_empty() || queue.name == *instance,
        };
        if is_affected || entry.status.state() == State::Done {
            found.retain(|other| {
                other.status.state() != State::Failed || outputs(other, instance) != sources
            });
        }
        if is_affected {
            found.push(entry);
        }
    }
    Ok(found)
}

async fn finish(
    queue: &Queue<'_>,
    instance: &ClusterName,
    earlier: &[String],
    grace_seconds: u64,
) -> Result<Vec<String>> {
    let mut unsaved = Vec::new();
    for mut entry in affected(queue, instance, earlier).await? {
        if entry.status.state() == State::Held {
            if entry.plan.request.min_age_seconds.is_some() {
                // No later transfer will copy the young files.
                let take_all = |request: &mut Request| {
                    request.min_age_seconds = None;
                    Ok(())
                };
                queue.amend(entry.id(), take_all).await?;
            }
            let selection = Selection { ids: vec![entry.id()], job: None };
            entry = control::release(queue, &selection, None, Launch::default())
                .await?
                .pop()
                .unwrap_or(entry);
        }
        let entry = await_end(queue, entry, grace_seconds).await?;
        let Err(why) = wait::outcome(&entry) else { continue };
        let is_lost = match entry.status.state() {
            State::Cancelled => false,
            State::Failed => has_source(queue, &entry, instance).await?,
            _ => true,
        };
        if is_lost {
            let advice = if entry.status.state().has_ended() { "; submit it again" } else { "" };
            unsaved.push(format!("{why}{advice}"));
        } else {
            events::warning(why);
        }
    }
    Ok(unsaved)
}

/// An output that the job has never written is no reason to keep the instance.
async fn has_source(queue: &Queue<'_>, entry: &Entry, instance: &ClusterName) -> Result<bool> {
    let cluster = queue.clusters.get(instance).await?;
    for path in outputs(entry, instance) {
        if !cluster
            .session
            .client
            .lstat(path)
            .await
            .is_err_and(|error| error.errno() == libc::ENOENT)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Waits until the transfer has ended, or until no transfer has progressed for the grace. It may be
/// queued behind others.
async fn await_end(queue: &Queue<'_>, mut entry: Entry, grace_seconds: u64) -> Result<Entry> {
    let rt = &queue.session().rt;
    let mut progressed_at = rt.now();
    let mut before = Vec::new();
    while !entry.status.state().has_ended()
        && rt.now().since(progressed_at).as_secs() < grace_seconds
    {
        entry = Waiter::new(queue, Launch::default(), Some(STEP_SECONDS)).end_of(entry).await?;
        let now: Vec<_> =
            queue.list(false).await?.iter().map(|other| other.status.progress).collect();
        if now != before {
            progressed_at = rt.now();
            before = now;
        }
    }
    Ok(entry)
}

//! Hints about datasets. A hint is a held transfer, whose tasks run when its job ends.

use std::ffi::OsStr;

use bb_client::walk::Walk;
use bb_proto::meta::Residency;
use bb_proto::transfer::{Action, Change, State, Transfer};
use bb_staging::error::{Result, invalid};
use bb_staging::store::local_tree::LocalTree;
use bb_staging::store::location::Location;
use bb_staging::store::tree;
use bb_staging::text::line;
use bb_staging::{events, residency};
use futures_util::stream::StreamExt;

use crate::mover::FileName;
use crate::options::job_or_own;
use crate::plan::{Access, Dataset, Endpoint, Hints, Lifespan, Request, Route, Store, Text};
use crate::queue::{Entry, Queue};
use crate::resolve::{Names, own_host};
use crate::{clusters, order, planner, submit};

/// Their paths must fit into a plan.
const OLDER_FILES_MAX: usize = 1_000;
const START_VARIABLES: [&str; 2] = ["BB_JOB_START_TIME", "SLURM_JOB_START_TIME"];
/// Later than any job, so that a start in the wrong unit is noticed.
const START_SECONDS_MAX: i64 = 9_000_000_000;

/// The start of `job`. If that is unknown, it is the time of the job's first hint in `entries`, or
/// the present. A later time spares more files.
pub(super) fn job_start_ns(queue: &Queue<'_>, job: &str, entries: &[Entry]) -> Result<i64> {
    let (own, now_ns) = (job_or_own(None), queue.session().rt.wall().0);
    let is_known = |name: &&str| own == job || (own.is_empty() && *name == START_VARIABLES[0]);
    let mut variables = START_VARIABLES.into_iter().filter(is_known);
    let set = |name| Some((name, std::env::var(name).ok().filter(|text| !text.is_empty())?));
    let Some((name, text)) = variables.find_map(set) else {
        let hints = entries.iter().filter(|it| it.job() == job && is_pending_hint(it));
        return Ok(hints.map(|it| it.plan.request.job_start_ns).fold(now_ns, i64::min));
    };
    let seconds = text.trim().parse::<i64>().ok().filter(|it| (1..START_SECONDS_MAX).contains(it));
    let seconds = seconds.ok_or_else(|| invalid(format!("{name} must be seconds since 1970")))?;
    // The job began at some time in that second.
    Ok(((seconds + 1) * 1_000_000_000).min(now_ns))
}

/// Whether the entry is a hint whose job has not ended.
pub fn is_pending_hint(entry: &Entry) -> bool {
    entry.plan.is_hint() && entry.status.state() == State::Held
}

async fn add(queue: &Queue<'_>, request: Request, job: &str, needs: Vec<u64>) -> Result<Entry> {
    let record = submit::record(queue, &planner::plan(request)?, queue.new_id(), job).await?;
    let record = Transfer { is_held: true, is_input: true, needs, ..record };
    queue.one(Action::Submit(record)).await
}

/// Records what the job's end does to the targets of a new transfer, if it does anything.
pub(super) async fn note_targets(queue: &Queue<'_>, entry: &Entry, hints: Hints) -> Result<()> {
    let Request { routes, job_start_ns, host, .. } = entry.plan.request.clone();
    // A sync or a prestage creates no file, so the job's end has none to remove.
    let is_in_place = |route: &Route| route.targets.iter().any(|it| route.source.is_same(it));
    let hints = Hints {
        lifespan: hints
            .lifespan
            .filter(|_| !hints.is_temporary() || !routes.iter().any(is_in_place)),
        ..hints
    };
    let hinted = routes.into_iter().flat_map(|route| route.targets);
    let hinted = hinted.filter(|it| hints.is_temporary() || !it.is_backing).collect();
    let request = Request { hinted, hints, job_start_ns, host, ..Request::default() };
    if planner::plan(request.clone())?.tasks.iter().all(|task| task.steps.is_empty()) {
        return Ok(());
    }
    // The targets of a transfer that has failed may hold only other files.
    let needs = hints.is_temporary().then_some(entry.id()).into_iter().collect();
    add(queue, request, entry.job(), needs).await.map(drop)
}

/// Sets the hints of a dataset, in place of earlier ones.
pub async fn hint(queue: &Queue<'_>, name: &OsStr, job: &str, hints: Hints) -> Result<Entry> {
    let dataset = Names::new(queue, job, false)?.dataset(name).await?;
    if !dataset.ranges.is_empty() {
        return Err(invalid("a hint concerns whole files, not ranges"));
    }
    if let Store::Cluster(name) = &dataset.endpoint.store
        && hints.lifespan == Some(Lifespan::Persistent)
        && clusters::is_scratch(name)?
    {
        events::warning("the instance has no backing directory; transfer the dataset to keep it");
    }
    let mut earlier = queue.list(false).await?;
    earlier.retain(|entry| entry.job() == job);
    let job_start_ns = job_start_ns(queue, job, &earlier)?;
    let hinted = vec![dataset.clone()];
    let mut request =
        Request { hinted, hints, job_start_ns, host: own_host(), ..Request::default() };
    if hints.is_temporary() {
        request.spared = older_files(queue, &dataset, job_start_ns).await?;
    }
    let entry = add(queue, request, job, Vec::new()).await?;
    let mut was_pinned = false;
    for other in &earlier {
        let Request { hinted, hints: before, job_start_ns, .. } = &other.plan.request;
        if is_pending_hint(other) && hinted.iter().any(|it| it.is_same(&dataset)) {
            was_pinned |= before.access == Some(Access::Read);
            let hinted: Vec<_> =
                hinted.iter().filter(|it| !it.is_same(&dataset)).cloned().collect();
            if !hinted.is_empty() {
                let rest =
                    Request { hinted, job_start_ns: *job_start_ns, ..other.plan.request.clone() };
                add(queue, rest, job, other.status.transfer.needs.clone()).await?;
            }
            queue.change(other.id(), Change { cancel: true, ..Change::default() }).await?;
        } else if order::touches(&other.plan.request, &dataset) {
            let (is_shared, is_input) =
                (hints.shared.then_some(true), hints.is_input().then_some(true));
            // The transfer may have ended meanwhile.
            let _ =
                queue.change(other.id(), Change { is_shared, is_input, ..Change::default() }).await;
        }
    }

    let is_pinned = hints.access == Some(Access::Read);
    if is_pinned || was_pinned {
        set_pin(queue, &dataset.endpoint, is_pinned).await?;
    }
    Ok(entry)
}

/// Pins or unpins the files that a dataset in a buffer has now.
async fn set_pin(queue: &Queue<'_>, dataset: &Endpoint, is_pinned: bool) -> Result<()> {
    let Store::Cluster(name) = &dataset.store else { return Ok(()) };
    let (cluster, root) = (queue.clusters.get(name).await?, &dataset.path.0);
    let session = &cluster.session;
    if cluster.is_scratch || session.client.stat(root).await.is_err() {
        return Ok(());
    }
    let residency = if is_pinned { Residency::Pin } else { Residency::Unpin };
    let task = residency::Task { shows_progress: true, ..residency::Task::new(residency) };
    task.run(session, std::slice::from_ref(root)).await;
    if session.failures() == 0 {
        Ok(())
    } else {
        Err("the hint is set, but some files have failed".into())
    }
}

/// The files of a dataset that are older than the job. An editor replaces such a file with a new
/// one, so the birth time at the job's end does not suffice. Other hosts and buckets are not listed.
async fn older_files(queue: &Queue<'_>, dataset: &Dataset, start_ns: i64) -> Result<Vec<Text>> {
    let (root, own) = (&dataset.endpoint.path, [own_host()]);
    let cluster = match &dataset.endpoint.store {
        Store::Cluster(name) => queue.clusters.get(name).await?,
        Store::Directory if dataset.hosts.is_empty() || dataset.hosts == own => {
            queue.cluster.clone()
        }
        _ => return Ok(Vec::new()),
    };
    let (session, is_local) = (&cluster.session, dataset.endpoint.store == Store::Directory);
    let local = LocalTree {
        threads: &session.threads,
        dereference: false,
        is_sorted: false,
        refuses_backing: false,
    };
    let mut entries = if is_local {
        tree::local(Walk::new(local, &root.0))
    } else {
        tree::walk_buffer(session, &root.0, true)
    };
    let mut older = Vec::new();
    while let Some(entry) = entries.next().await {
        let Ok(tree::Entry { node, .. }) = entry else { continue };
        if node.kind == tree::Kind::Directory
            || node.attributes.is_some_and(|it| it.mtime_ns >= start_ns)
        {
            continue;
        }
        let path = Text(node.path);
        let at = if is_local {
            Location::Local(path.as_path().to_owned())
        } else {
            Location::Buffer(path.0.clone())
        };
        let birth_ns = FileName { cluster: cluster.clone(), at }.birth_ns().await;
        older.extend(birth_ns.is_ok_and(|it| it.is_some_and(|it| it < start_ns)).then_some(path));
        if older.len() > OLDER_FILES_MAX {
            return Err(invalid(format!(
                "'{}' has more than {OLDER_FILES_MAX} files that are older than the job; make a \
                 new directory for its temporary files",
                line(&dataset.text)
            )));
        }
    }
    Ok(older)
}

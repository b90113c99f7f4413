//! Checks a new transfer, and queues it.

use std::os::unix::ffi::OsStrExt;

use bb_instances::directory::Instance;
use bb_proto::transfer::{self, Action, DEPENDENCIES_MAX, Limits};
use bb_staging::error::{Error, Result, invalid};
use bb_staging::store::location::Location;
use bb_staging::text::line;
use bb_staging::{events, store};

use crate::launch::own_context;
use crate::name::Name;
use crate::options::{Transfer, job_or_own};
use crate::order::{self, Dependencies};
use crate::plan::{Access, ClusterName, Plan, Request, Route, Step, Store, TEMPORARY_PREFIX, Text};
use crate::queue::{Entry, Queue};
use crate::resolve::{Names, own_host};
use crate::{datasets, planner};

/// More would not fit into a plan.
const NAMES_MAX: usize = 1_024;

/// Checks the names and options, without a connection.
pub fn check_syntax(what: &Transfer) -> Result<()> {
    let count = what.names.len();
    if count > NAMES_MAX {
        return Err(invalid(format!("a transfer has at most {NAMES_MAX} names; name a directory")));
    }
    if if what.pairs { !count.is_multiple_of(2) } else { count < 2 } {
        return Err(invalid("each source needs a target"));
    }
    if count > 2 && !what.pairs && !what.broadcast {
        return Err(invalid(
            "unlike cp, this takes one source; name its directory, or use --pairs or --broadcast",
        ));
    }
    for (index, text) in what.names.iter().enumerate() {
        let name = Name::parse(text.as_bytes()).map_err(invalid)?;
        let is_source = if what.pairs { index.is_multiple_of(2) } else { index == 0 };
        if !is_source && !name.ranges.is_empty() {
            return Err(
                invalid("only a source can have ranges").cannot("write to", text.as_bytes())
            );
        }
    }
    what.operations.programs().map(drop)
}

async fn request(queue: &Queue<'_>, what: &Transfer, job: &str, id: u64) -> Result<Request> {
    let (names, mut routes) = (Names::new(queue, job, what.hold)?, Vec::new());
    for group in what.names.chunks(if what.pairs { 2 } else { what.names.len() }) {
        let mut route = Route { source: names.dataset(&group[0]).await?, targets: Vec::new() };
        for text in &group[1..] {
            let target = names.dataset(text).await?;
            if route.targets.iter().any(|other| other.is_same(&target)) {
                return Err(invalid(format!("the target '{}' is named twice", line(&target.text))));
            }
            let name = |it: &Route| it.source.endpoint.path.as_path().file_name().map(Text::of);
            let collides = |other: &Route| {
                other.targets.iter().any(|it| it.is_same(&target))
                    && (!target.endpoint.is_directory || name(other) == name(&route))
            };
            if routes.iter().any(collides) {
                let why = "two pairs would write it; only a directory with a final / can be shared";
                return Err(invalid(why).cannot("use", text.as_bytes()));
            }
            route.targets.push(target);
        }
        routes.push(route);
    }
    let spool = names.spool_parent(what.spool.as_deref()).await?;
    Ok(Request {
        routes,
        hinted: Vec::new(),
        hints: what.hints,
        owns_targets: what.hints.is_temporary(),
        spared: Vec::new(),
        job_start_ns: 0,
        operations: what.operations.programs()?,
        renaming: what.operations.renaming(),
        is_update: what.update,
        min_age_seconds: what.min_age,
        host: own_host(),
        spool: Some(spool.join(&format!("{TEMPORARY_PREFIX}{id:012x}"))),
    })
}

/// Reports the commonest mistakes at once, instead of in the result of a queued transfer.
async fn check_files(queue: &Queue<'_>, plan: &Plan) -> Result<()> {
    let request = &plan.request;
    for Route { source, .. } in &request.routes {
        let path = &source.endpoint.path;
        let found = match &source.endpoint.store {
            Store::Cluster(name) => {
                let session = &queue.clusters.get(name).await?.session;
                store::stat(session, &Location::Buffer(path.0.clone()), true).await.map(drop)
            }
            Store::Directory if source.hosts.iter().all(|host| *host == request.host) => {
                path.as_path().metadata().map(drop).map_err(Error::from)
            }
            _ => Ok(()),
        };
        found.map_err(|why| why.cannot("read", source.text.as_bytes()))?;
    }
    let is_here = plan.shares().all(|it| it.host.is_empty() || it.host == request.host);
    for program in request.operations.iter().map(|it| &it.command[0]).filter(|_| is_here) {
        if !bb_instances::programs::find(program.as_ref()).is_some_and(|path| path.is_file()) {
            return Err(Error::from_errno(libc::ENOENT).cannot("run", program.as_bytes()));
        }
    }
    Ok(())
}

async fn check_spool(queue: &Queue<'_>, plan: &Plan) -> Result<()> {
    for step in plan.tasks.iter().flat_map(|task| &task.steps) {
        if let Step::RemoveSpool(spool) = step
            && let Store::Cluster(name) = &spool.store
        {
            let parent = Location::Buffer(spool.path.0.clone()).ancestor(1);
            let client = &queue.clusters.get(name).await?.session.client;
            client.access(parent.as_bytes(), libc::W_OK as u32).await.map_err(|error| {
                let what = "choose another --spool; the data between hosts cannot pass through";
                parent.error(what, error.into())
            })?;
        }
    }
    Ok(())
}

/// The record of a plan, without limits and dependencies.
pub(super) async fn record(
    queue: &Queue<'_>,
    plan: &Plan,
    id: u64,
    job: &str,
) -> Result<transfer::Transfer> {
    let Request { hints, routes, .. } = &plan.request;
    let copies =
        |route: &Route| route.targets.iter().map(|it| it.hosts.len().max(1)).sum::<usize>();
    let is_broadcast = routes.iter().any(|route| copies(route) > route.source.hosts.len().max(1));
    Ok(transfer::Transfer {
        id,
        job: job.to_owned(),
        plan: queue.encode(plan, id).await?,
        parts: plan.parts(own_context()),
        is_shared: hints.shared || is_broadcast,
        is_input: hints.is_input(),
        ..transfer::Transfer::default()
    })
}

/// Queues a transfer. It starts no mover.
pub async fn enqueue(queue: &Queue<'_>, what: &Transfer) -> Result<Entry> {
    let (id, job) = (queue.new_id(), job_or_own(what.job.as_ref()));
    let mut request = request(queue, what, &job, id).await?;
    if job.is_empty() && request.hints.is_temporary() {
        return Err(invalid("--lifespan temporary needs a job; run in one, or give --job"));
    }
    if job.is_empty() && request.hints.access == Some(Access::Read) {
        events::warning("--access read pins nothing outside a job, whose end would unpin it");
        request.hints.access = None;
    }
    let (given, earlier) = (request.hints, queue.list(false).await?);
    request.hints = order::inherited(&request, &job, &earlier);
    request.job_start_ns = datasets::job_start_ns(queue, &job, &earlier)?;
    let Dependencies { needs, after } = order::dependencies(&request, &job, &earlier);
    if needs.len() + after.len() > DEPENDENCIES_MAX {
        let why =
            format!("more than {DEPENDENCIES_MAX} queued transfers use these files; wait for them");
        return Err(Error::new(libc::EDQUOT, why));
    }
    let plan = planner::plan(request)?;
    if !what.hold {
        check_spool(queue, &plan).await?;
        if needs.is_empty() {
            check_files(queue, &plan).await?;
        }
    }
    let limits = Limits {
        bandwidth: what.limits.bandwidth.unwrap_or(0),
        operations: what.limits.operations.unwrap_or(0),
    };
    let record = record(queue, &plan, id, &job).await?;
    let record = transfer::Transfer { needs, after, is_held: what.hold, limits, ..record };
    if let ClusterName::Instance(directory) = &queue.name {
        Instance::named(directory)?.note_queue()?;
    }
    let entry = queue.one(Action::Submit(record)).await?;
    if !job.is_empty() {
        let noted = datasets::note_targets(queue, &entry, given).await;
        noted.unwrap_or_else(|why| {
            events::warning(why.context("the job's end will ignore the hints"));
        });
    }
    Ok(entry)
}

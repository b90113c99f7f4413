//! Syncs, prestages, purges, pins or examines the files at and below some paths, in the background.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bb_client::File;
use bb_client::blocking::{Client, Task};
use bb_proto::meta::Residency;
use bb_staging::error::Error;
use bb_staging::paths::mounts::Mounts;
use bb_staging::paths::{Effect, Resolver};
use bb_staging::residency::operation::with_file;
use bb_staging::residency::visit::{Interruption, Listed, Processed, Work};
use bb_staging::residency::{self, Winner, publish};
use bb_staging::session::Session;
use bb_staging::store::tree::{Entries, walk_buffer};
use futures_channel::oneshot;
use futures_util::FutureExt;
use futures_util::future::{LocalBoxFuture, Shared};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::errors::{errno, os_error, staging_error};
use crate::lifetime::Local;
use crate::waiting::task;

/// What to do.
pub struct Request {
    paths: Vec<Vec<u8>>,
    /// `None` only counts the bytes in each state.
    residency: Option<Residency>,
    keeps: bool,
    force: Option<Winner>,
}

impl Request {
    pub fn new(paths: Vec<Vec<u8>>, action: &str, force: u32) -> PyResult<Self> {
        let residency = match action {
            "sync" => Some(Residency::Sync),
            "prestage" | "prestage-keep" => Some(Residency::Prestage),
            "purge" => Some(Residency::Purge),
            "purge-dirty" => Some(Residency::PurgeDirty),
            "pin" => Some(Residency::Pin),
            "unpin" => Some(Residency::Unpin),
            "count" => None,
            _ => return Err(PyValueError::new_err(format!("unknown action '{action}'"))),
        };
        let force = match force {
            0 => None,
            1 => Some(Winner::Buffer),
            _ => Some(Winner::Backing),
        };
        Ok(Self { paths, residency, keeps: action == "prestage-keep", force })
    }
}

type Counts = BTreeMap<&'static str, u64>;

struct Summary {
    counts: Counts,
    failures: Vec<Error>,
}

/// Sums the bytes of files by their state.
struct Census<'a> {
    session: &'a Session,
    stop: Stop<'a>,
    counts: RefCell<Counts>,
}

impl Work for Census<'_> {
    fn walk(&self, root: &[u8], with_attributes: bool) -> Entries<'_> {
        walk_buffer(self.session, root, with_attributes)
    }

    async fn process(&self, listed: &Listed) -> Result<Processed, Error> {
        let count = async |file: &File| {
            let state = file.fragment_statistics().await?;
            let held = state.bytes.unwrap_or_default();
            for (name, amount) in [
                ("files", 1),
                ("size", file.size_hint()),
                ("dirty", held.dirty),
                ("pending", held.pending),
                ("clean", held.clean),
                ("deletable", held.deletable),
                ("pinned_files", state.pinned.into()),
            ] {
                *self.counts.borrow_mut().entry(name).or_default() += amount;
            }
            Ok(Processed { inode: listed.inode, bytes: 0 })
        };
        with_file(&self.session.client, &listed.path, false, count)
            .await
            .map_err(|why| why.at(&listed.path))
    }

    fn finished(&self, _: &Listed, result: Result<Option<u64>, Error>) {
        if let Err(error) = result {
            self.fail(error);
        }
    }

    fn fail(&self, error: Error) {
        self.session.report_error(error);
    }

    async fn interruption(&self) -> Interruption {
        self.stop.clone().await
    }
}

type Stop<'a> = Shared<LocalBoxFuture<'a, Interruption>>;

async fn run(
    session: &Session,
    request: Request,
    stop: oneshot::Receiver<Interruption>,
) -> Summary {
    // A dropped handle detaches.
    let stop = stop.map(|sent| sent.unwrap_or(Interruption::Detach)).boxed_local().shared();
    let Request { paths, residency, keeps, force } = request;
    let mut counts = Counts::new();
    if let Some(residency) = residency {
        let task = residency::Task {
            force,
            keep: keeps,
            interruption: Some(stop.clone()),
            ..residency::Task::new(residency)
        };
        let done = task.run(session, &paths).await;
        counts.extend([("files", done.files), ("bytes", done.bytes)]);
    } else {
        let census = Census { session, stop: stop.clone(), counts: RefCell::default() };
        residency::apply(&paths, &census).await;
        counts = census.counts.take();
        counts.insert("unpublished_names", publish::count(session, &paths).await);
    }
    counts.insert("failed", session.failures());
    counts.insert("cancelled", (stop.now_or_never() == Some(Interruption::Cancel)).into());
    Summary { counts, failures: session.first_failures() }
}

/// The paths in the buffer that an argument names, as in `bbctl`.
pub async fn resolve(
    client: bb_client::Client,
    mounts: Mounts,
    text: &[u8],
    request: &Request,
) -> Result<Vec<Vec<u8>>, Error> {
    let mut session = Session::new(client);
    session.mounts = mounts;
    session.mounts.discover(&session.client, &[]).await;
    let effect = match request.residency {
        Some(Residency::Purge | Residency::PurgeDirty) => Effect::Destructive,
        _ if request.force.is_some() => Effect::Destructive,
        Some(Residency::Sync) => Effect::Saving,
        _ => Effect::Harmless,
    };
    Resolver::new(&session, effect).existing(text).await
}

/// The counts, and an `OSError` for each of the first failures.
type Outcome = (BTreeMap<&'static str, u64>, Vec<Py<PyAny>>);

/// A running request.
#[pyclass(frozen, module = "burstbay._native")]
pub struct Operation(Local<Running>);

struct Running {
    task: Mutex<Task<Summary>>,
    stop: Mutex<Option<oneshot::Sender<Interruption>>>,
    /// The result, if it came with the start.
    early: Mutex<Option<bb_client::Result<Summary>>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Operation {
    pub fn start(py: Python<'_>, client: &Client, request: Request) -> Self {
        let (sender, stop) = oneshot::channel();
        let mut task = task(client, async move |scope| {
            Ok(Box::pin(run(&Session::new(scope.client), request, stop)).await)
        });
        let early = py.detach(|| task.wait(Duration::ZERO)).into();
        Self(Local::new(Running { task: task.into(), stop: Some(sender).into(), early }))
    }

    fn running(&self) -> PyResult<&Running> {
        let inherited = errno(libc::ECHILD, "the operation belongs to the parent process");
        self.0.get().ok_or_else(|| os_error(&inherited, b""))
    }
}

#[pymethods]
impl Operation {
    fn poll(&self, py: Python<'_>, milliseconds: u64) -> PyResult<Option<Outcome>> {
        let (running, patience) = (self.running()?, Duration::from_millis(milliseconds));
        let wait = || lock(&running.early).take().or_else(|| lock(&running.task).wait(patience));
        let summary = py.detach(wait).transpose().map_err(|error| os_error(&error, b""))?;
        let exception = |error: &Error| staging_error(error).into_value(py).into_any();
        Ok(summary.map(|it| (it.counts, it.failures.iter().map(exception).collect())))
    }

    fn stop(&self, cancels: bool) -> PyResult<()> {
        if let Some(sender) = lock(&self.running()?.stop).take() {
            let _ = sender.send(if cancels { Interruption::Cancel } else { Interruption::Detach });
        }
        Ok(())
    }
}

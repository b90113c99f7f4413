//! Syncs, prestages, purges, pins or examines the files at and below some paths, in the background.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bb_client::blocking::{Client, Task};
use bb_client::walk::{BufferTree, Kind, Walk, kind_of_mode};
use bb_client::{Error, Place};
use bb_proto::meta::Residency;
use futures_channel::oneshot;
use futures_util::future::{Either, Shared, select};
use futures_util::{FutureExt, StreamExt, stream};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::errors::{errno, os_error};
use crate::file::REQUESTS_IN_FLIGHT;
use crate::lifetime::Local;
use crate::waiting::task;

/// Further failures are only counted.
const FAILURES_KEPT: usize = 100;

/// How the caller stops waiting for the servers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stop {
    /// The remaining files are only queued.
    Detach,
    Cancel,
}

/// What to do.
pub struct Request {
    paths: Vec<Vec<u8>>,
    /// `None` only counts the bytes in each state.
    residency: Option<Residency>,
    keeps: bool,
    force: u32,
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
        Ok(Self { paths, residency, keeps: action == "prestage-keep", force })
    }
}

#[derive(Default)]
struct Summary {
    counts: BTreeMap<&'static str, u64>,
    failures: Vec<(Vec<u8>, Error)>,
}

struct Job {
    client: bb_client::Client,
    request: Request,
    stop: Shared<oneshot::Receiver<Stop>>,
    summary: RefCell<Summary>,
}

impl Job {
    fn count(&self, name: &'static str, amount: u64) {
        *self.summary.borrow_mut().counts.entry(name).or_default() += amount;
    }

    fn fail(&self, path: Vec<u8>, error: Error) {
        self.count("failed", 1);
        let failures = &mut self.summary.borrow_mut().failures;
        failures.extend((failures.len() < FAILURES_KEPT).then_some((path, error)));
    }

    /// The result of `wait`, unless the caller stops first. A dropped handle detaches.
    async fn unless_stopped<T>(&self, wait: impl Future<Output = T>) -> Result<T, Stop> {
        match select(self.stop.clone(), pin!(wait)).await {
            Either::Left((stop, _)) => Err(stop.unwrap_or(Stop::Detach)),
            Either::Right((result, _)) => Ok(result),
        }
    }

    fn is_cancelled(&self) -> bool {
        self.stop.clone().now_or_never() == Some(Ok(Stop::Cancel))
    }

    async fn run(self) -> Summary {
        // As in `bbctl sync`, only the sync of a file can resolve its conflict.
        let is_forced = self.request.force != 0;
        if is_forced {
            self.walk().await;
        }
        for path in &self.request.paths {
            if let Err(error) = self.names(path).await {
                self.fail(path.clone(), error);
            }
        }
        if !is_forced {
            self.walk().await;
        }
        self.count("cancelled", self.is_cancelled().into());
        self.summary.into_inner()
    }

    /// Publishes or counts the names of write-back trees.
    async fn names(&self, path: &[u8]) -> Result<(), Error> {
        let (client, place) = (&self.client, Place::NoFollow(path));
        let applies = matches!(self.request.residency, None | Some(Residency::Sync));
        if !applies || self.is_cancelled() || client.write_back_trees().await?.is_empty() {
            return Ok(());
        }
        // The walk reports a failed lookup, and the sync of a regular file publishes it.
        let Ok(found) = client.lstat(path).await else { return Ok(()) };
        if self.request.residency.is_none() {
            self.count("unpublished_names", client.unpublished(place).await?);
        } else if kind_of_mode(found.mode) != Kind::File {
            let state = match self.unless_stopped(client.publish(place, |_| ())).await {
                Ok(state) => state?,
                Err(Stop::Detach) => client.start_publishing(place).await?,
                Err(Stop::Cancel) => return Ok(()),
            };
            self.count("bytes", state.bytes);
            self.count("failed", state.failed.saturating_sub(state.failures.len() as u64));
            state.failures.into_iter().for_each(|it| self.fail(it.path, it.failure.into()));
        }
        Ok(())
    }

    async fn walk(&self) {
        let walk =
            |path: &Vec<u8>| Walk::new(BufferTree::new(&self.client, false), path).into_stream();
        let visits = stream::iter(&self.request.paths).flat_map(walk);
        let visits = visits.take_while(|_| std::future::ready(!self.is_cancelled()));
        let visited = visits.for_each_concurrent(REQUESTS_IN_FLIGHT, async |visit| match visit {
            Ok(visit) if visit.node.kind != Kind::File => {}
            Ok(visit) => match Box::pin(self.file(&visit.node.path)).await {
                Ok(()) => self.count("files", 1),
                // The file was removed after its directory was listed.
                Err(error)
                    if error.errno() == libc::ENOENT
                        && !self.request.paths.contains(&visit.node.path) => {}
                Err(error) => self.fail(visit.node.path, error),
            },
            Err(failure) => self.fail(failure.path, failure.error),
        });
        visited.await;
    }

    async fn file(&self, path: &[u8]) -> Result<(), Error> {
        let changes =
            self.request.residency == Some(Residency::PurgeDirty) || self.request.force != 0;
        let flags = if changes { libc::O_WRONLY } else { libc::O_RDONLY };
        let file = self.client.open(path, flags, 0).await?;
        let done = self.operate(&file).await;
        done.and(file.close().await)
    }

    async fn operate(&self, file: &bb_client::File) -> Result<(), Error> {
        let Request { residency, keeps, force, .. } = self.request;
        let operation = match residency {
            Some(_) if keeps => file.start_prestage_keeping(0, 0, force).await?,
            Some(residency) => file.start(residency, 0, 0, force).await?,
            None => {
                let state = file.fragment_statistics().await?;
                let held = state.bytes.unwrap_or_default();
                self.count("size", file.size_hint());
                self.count("dirty", held.dirty);
                self.count("pending", held.pending);
                self.count("clean", held.clean);
                self.count("deletable", held.deletable);
                self.count("pinned_files", state.pinned.into());
                return Ok(());
            }
        };
        match self.unless_stopped(operation.wait(|_| ())).await {
            Ok(state) => self.count("bytes", state?.bytes_done),
            Err(Stop::Cancel) => self.count("bytes", operation.cancel().await?.bytes_done),
            Err(Stop::Detach) => {}
        }
        Ok(())
    }
}

/// The counts, and an `OSError` for each of the first failures.
type Outcome = (BTreeMap<&'static str, u64>, Vec<Py<PyAny>>);

/// A running request.
#[pyclass(frozen, module = "burstbay._native")]
pub struct Operation(Local<Running>);

struct Running {
    task: Mutex<Task<Summary>>,
    stop: Mutex<Option<oneshot::Sender<Stop>>>,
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
            let (client, stop) = (scope.client, stop.shared());
            Ok(Job { client, request, stop, summary: RefCell::default() }.run().await)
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
        let exception =
            |(path, error): &(Vec<u8>, Error)| os_error(error, path).into_value(py).into_any();
        Ok(summary.map(|it| (it.counts, it.failures.iter().map(exception).collect())))
    }

    fn stop(&self, cancels: bool) -> PyResult<()> {
        if let Some(sender) = lock(&self.running()?.stop).take() {
            let _ = sender.send(if cancels { Stop::Cancel } else { Stop::Detach });
        }
        Ok(())
    }
}

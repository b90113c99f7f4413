//! Work on the async client for which a thread waits in slices. A language binding can handle its
//! signals between them, and can run many requests in one call.

use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::{AbortHandle, Abortable};

use super::core::ClientState;
use super::{Client, File, Handle, stopped};
use crate::error::Result;

type Start = Box<dyn FnOnce(Rc<ClientState>) + Send + Sync>;

/// A job that starts with the first [`Task::wait`]. If it is dropped, the job continues.
pub struct Task<R> {
    handle: Arc<Handle>,
    start: Option<Start>,
    result: oneshot::Receiver<Result<R>>,
    abort: AbortHandle,
}

/// What a job can use.
pub struct Scope {
    /// The async client.
    pub client: crate::Client,
    state: Rc<ClientState>,
    handle: Arc<Handle>,
}

impl Client {
    /// Prepares a job.
    ///
    /// # Safety
    /// The job runs on changing threads. Nothing that it gets from its [`Scope`] may outlive it,
    /// except in its result.
    pub unsafe fn task<R, F>(&self, job: impl FnOnce(Scope) -> F + Send + Sync + 'static) -> Task<R>
    where
        R: Send + 'static,
        F: Future<Output = Result<R>> + 'static,
    {
        let ((sender, result), (abort, registration)) =
            (oneshot::channel(), AbortHandle::new_pair());
        let Self { shared: handle, credentials } = self.clone();
        let start = move |state: Rc<ClientState>| {
            let client = match credentials {
                Some(credentials) => state.client.acting_as((*credentials).clone()),
                None => state.client.clone(),
            };
            let rt = client.inner.rt().clone();
            let job = Box::pin(job(Scope { client, state, handle }));
            rt.spawn(async move {
                // The job is dropped before the sender.
                let ended = Abortable::new(job, registration).await;
                let _ = ended.map(|result| sender.send(result));
            });
        };
        Task { handle: self.shared.clone(), start: Some(Box::new(start)), result, abort }
    }
}

impl<R: Send + 'static> Task<R> {
    /// Returns the job's result, or `None` after `patience`. Only one call gets the result.
    pub fn wait(&mut self, patience: Duration) -> Option<Result<R>> {
        let (start, result) = (self.start.take(), &mut self.result);
        let waited = self.handle.shared.call(move |state| async move {
            start.into_iter().for_each(|start| start(state.clone()));
            let ended = state.client.inner.rt().timeout(patience, result).await.ok();
            ended.map(|result| result.unwrap_or_else(|_| Err(stopped()))).transpose()
        });
        waited.transpose()
    }

    /// Drops the job. It does not run after this returns, unless the client is being shut down.
    /// Reads may be cancelled, and writes without `O_APPEND`, which then have written a prefix.
    pub fn cancel(mut self) {
        self.abort.abort();
        while self.wait(Duration::from_secs(1)).is_none() {}
    }
}

impl Scope {
    /// The async form of a file of this client.
    ///
    /// # Errors
    /// `EBADF` if the file is closed.
    pub fn file(&self, file: &File) -> Result<Rc<crate::File>> {
        assert!(Arc::ptr_eq(&self.handle, &file.shared), "the file belongs to another client");
        self.state.file(file.id)
    }

    /// The blocking form of a file, which can leave the job.
    pub fn keep(&self, file: crate::File) -> File {
        let (size_at_open, closed) = (file.size_hint(), AtomicBool::new(false));
        File { shared: self.handle.clone(), id: self.state.insert_file(file), size_at_open, closed }
    }

    /// See [`File::close_shared`].
    ///
    /// # Errors
    /// [`crate::Error`] of asynchronous writes.
    pub async fn close(&self, file: &File) -> Result<()> {
        let Ok(open) = self.file(file) else { return Ok(()) };
        file.closed.store(true, Ordering::Relaxed);
        self.state.remove_file(file.id);
        open.close_in_place().await
    }
}

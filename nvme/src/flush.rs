//! Flush coalescing: one flush runs at a time, and it serves every caller that arrived before it
//! started.

use std::cell::Cell;
use std::future::Future;
use std::rc::Rc;

use bb_runtime::Rt;
use bb_runtime::sync::Notify;

use crate::device::DeviceError;

/// A device whose flushes a [`Flusher`] schedules.
pub(crate) trait FlushTarget: 'static {
    fn rt(&self) -> &Rt;
    /// Returns the error of a device that has failed.
    fn alive(&self) -> Result<(), DeviceError>;
    /// Runs and counts one flush. After an error, [`FlushTarget::alive`] must fail too.
    async fn flush_once(&self) -> Result<(), DeviceError>;
}

/// Coalesces the flushes of one device. Flushes are numbered, and a caller is covered by the first
/// one that starts after its call. All callers that arrive during a flush therefore share the next
/// one.
pub(crate) struct Flusher<T> {
    target: Rc<T>,
    requested: Cell<u64>,
    begun: Cell<u64>,
    completed: Cell<u64>,
    running: Cell<bool>,
    progress: Notify,
}

impl<T: FlushTarget> Flusher<T> {
    pub(crate) fn new(target: Rc<T>) -> Self {
        Self {
            target,
            requested: Cell::new(0),
            begun: Cell::new(0),
            completed: Cell::new(0),
            running: Cell::new(false),
            progress: Notify::new(),
        }
    }

    /// Requests a flush that starts after this call, and returns a future for its completion.
    pub(crate) fn join(self: &Rc<Self>) -> impl Future<Output = Result<(), DeviceError>> + use<T> {
        let mine = self.begun.get() + 1;
        self.requested.set(mine);
        if !self.running.replace(true) {
            // Flush in a separate task, because the callers may drop their futures.
            let flusher = self.clone();
            drop(self.target.rt().spawn(async move { flusher.run().await }));
        }
        let flusher = self.clone();
        async move {
            loop {
                let progress = flusher.progress.notified();
                flusher.target.alive()?;
                if flusher.completed.get() >= mine {
                    return Ok(());
                }
                progress.await;
            }
        }
    }

    #[cfg(test)]
    pub(crate) fn begun(&self) -> u64 {
        self.begun.get()
    }

    async fn run(&self) {
        while self.begun.get() < self.requested.get() && self.target.alive().is_ok() {
            let number = self.begun.get() + 1;
            self.begun.set(number);
            if self.target.flush_once().await.is_ok() {
                self.completed.set(number);
            }
            self.progress.notify_all();
        }
        self.running.set(false);
    }
}

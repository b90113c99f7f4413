//! Waits without the GIL, and runs Python's signal handlers meanwhile.

use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bb_client::blocking::{Client, Scope, Task};
use pyo3::prelude::*;

use crate::errors::os_error;

/// The longest delay of a signal handler.
pub const SLICE: Duration = Duration::from_millis(50);

/// Whether a signal handler has ended the latest wait.
pub static WAS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Prepares a job for the client's executor.
pub fn task<R, F>(client: &Client, job: impl FnOnce(Scope) -> F + Send + Sync + 'static) -> Task<R>
where
    R: Send + 'static,
    F: Future<Output = bb_client::Result<R>> + 'static,
{
    // SAFETY: this crate has no thread-local variables, so only a job's result outlives it.
    unsafe { client.task(job) }
}

/// Repeats `slice` until it has a result, or until a signal handler raises an exception.
pub fn until<R: Send>(py: Python<'_>, mut slice: impl FnMut() -> Option<R> + Send) -> PyResult<R> {
    let result = loop {
        if let Some(result) = py.detach(&mut slice) {
            break Ok(result);
        }
        if let Err(raised) = py.check_signals() {
            break Err(raised);
        }
    };
    WAS_INTERRUPTED.store(result.is_err(), Ordering::Relaxed);
    result
}

/// Waits for a job that owns all its memory. After an interruption, the job continues.
pub fn finish<R: Send + 'static>(py: Python<'_>, path: &[u8], mut task: Task<R>) -> PyResult<R> {
    until(py, || task.wait(SLICE))?.map_err(|error| os_error(&error, path))
}

/// Waits for a job that borrows the caller's memory. An interruption cancels it.
pub fn finish_or_cancel<R: Send + 'static>(
    py: Python<'_>,
    mut task: Task<R>,
) -> PyResult<bb_client::Result<R>> {
    until(py, || task.wait(SLICE)).inspect_err(|_| py.detach(|| task.cancel()))
}

//! Forks, and the end of the process. As in the C API, a child leaks its parent's connections and
//! files, because it must not use them even to close them.

use std::mem::ManuallyDrop;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bb_client::blocking::Client;
use pyo3::prelude::*;

use crate::waiting::{WAS_INTERRUPTED, task};

/// How long the end of a session may take, and any step of the exit after Ctrl-C.
const EXIT_PATIENCE: Duration = Duration::from_secs(2);

/// Increases in the child after each fork, and when the sessions have ended.
static GENERATION: AtomicU64 = AtomicU64::new(0);
/// Each client and its command timeout. Only a thread with the GIL holds the lock, so a fork finds
/// it free.
static SESSIONS: Mutex<Vec<Local<(Client, Duration)>>> = Mutex::new(Vec::new());

/// A value that only the process which created it may use or drop.
pub struct Local<T> {
    value: ManuallyDrop<T>,
    generation: u64,
}

impl<T> Local<T> {
    pub fn new(value: T) -> Self {
        Self { value: ManuallyDrop::new(value), generation: GENERATION.load(Ordering::Acquire) }
    }

    /// `None` in a forked child.
    pub fn get(&self) -> Option<&T> {
        (self.generation == GENERATION.load(Ordering::Acquire)).then_some(&*self.value)
    }
}

impl<T> Drop for Local<T> {
    fn drop(&mut self) {
        if self.get().is_some() {
            // SAFETY: this is the value's last use.
            unsafe { ManuallyDrop::drop(&mut self.value) };
        }
    }
}

fn sessions() -> MutexGuard<'static, Vec<Local<(Client, Duration)>>> {
    SESSIONS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Keeps a client until the process ends.
pub fn keep(_: Python<'_>, client: &Client, command_timeout: Duration) {
    sessions().push(Local::new((client.clone(), command_timeout)));
}

/// The exit handler runs after Python's finalization, which closes files and so still writes.
pub fn register_handlers() {
    extern "C" fn in_child() {
        GENERATION.fetch_add(1, Ordering::AcqRel);
    }
    extern "C" fn at_exit() {
        let all = std::mem::take(&mut *sessions());
        end(&all);
    }
    // SAFETY: Python never unloads a module, so the functions remain.
    unsafe {
        libc::pthread_atfork(None, None, Some(in_child));
        pyo3::ffi::Py_AtExit(Some(at_exit));
    }
}

/// For a process that exits without Python's finalization.
#[pyfunction]
pub fn end_sessions(py: Python<'_>) {
    let all = std::mem::take(&mut *sessions());
    py.detach(|| end(&all));
}

/// Writes back the files that are still open, and lets the servers close them at once.
fn end(all: &[Local<(Client, Duration)>]) {
    for (client, command_timeout) in all.iter().filter_map(Local::get) {
        let is_hurried = WAS_INTERRUPTED.load(Ordering::Relaxed);
        let patience = if is_hurried { EXIT_PATIENCE } else { *command_timeout };
        for (fid, error) in client.write_back_all(patience, || ()).unwrap_or_default() {
            bb_hosted::log::error(&format!(
                "write-back of file {fid} failed at exit, and data was lost: {error}"
            ));
        }
        task(client, async |scope| scope.client.disconnect().await).wait(EXIT_PATIENCE);
    }
    GENERATION.fetch_add(1, Ordering::AcqRel);
}

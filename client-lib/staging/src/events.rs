//! Passes warnings and progress to the program, which decides how to show them. Like a logger, the
//! listener belongs to the process.

use std::fmt::Display;
use std::sync::{Mutex, PoisonError};

use crate::error::Error;

/// The amount of work, which is known before the bar appears.
#[derive(Clone, Copy)]
pub enum Total {
    /// The bar counts bytes.
    Bytes(u64),
    /// The bar counts files.
    Files(u64),
    /// The bytes come from a pipe, so a counter replaces the bar.
    Unknown,
}

/// Receives the progress of one piece of work.
pub trait Meter {
    /// Starts the measurement.
    fn start(&self, _total: Total) {}
    /// Advances it, in the unit of its total.
    fn advance(&self, _amount: u64) {}
    /// Sets the position, and a total that grows while the work is found.
    fn set(&self, _done: u64, _total: u64) {}
    /// Sets the number of finished files.
    fn set_files(&self, _files: u64) {}
    /// States that the work is not about files.
    fn hide_files(&self) {}
    /// Ends the measurement.
    fn finish(&self) {}
}

/// Receives events while a call runs. No result depends on it.
pub trait Listener: Sync {
    /// One path has failed, and the work continues. The session counts it too.
    fn failure(&self, _error: Error) {}
    /// The user should know this, although the call may succeed.
    fn warning(&self, _text: &str) {}
    /// A call has been waiting for a while, for this reason.
    fn waiting(&self, _text: &str) {}
    /// Whether progress is shown. Finding its total can cost a second walk.
    fn shows_progress(&self) -> bool {
        false
    }
    /// A meter for new work.
    fn meter(&self, _label: &'static str) -> Box<dyn Meter> {
        Box::new(Silent)
    }
}

/// Ignores all events. It is the default listener.
pub struct Silent;

impl Meter for Silent {}
impl Listener for Silent {}

static LISTENER: Mutex<&dyn Listener> = Mutex::new(&Silent);

/// Replaces the listener.
pub fn set_listener(listener: &'static dyn Listener) {
    *LISTENER.lock().unwrap_or_else(PoisonError::into_inner) = listener;
}

/// The current listener.
pub fn listener() -> &'static dyn Listener {
    *LISTENER.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Passes a warning to the listener.
pub fn warning(text: impl Display) {
    listener().warning(&text.to_string());
}

//! The state of a transfer, as `bbctl` prints it and as C sees it.

use std::ffi::c_char;

use serde_json::Value;

use crate::boundary::{Code, Result, allocate_with_text};
use crate::server::text;

/// `ADM_transfer_state_t`
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum State {
    Queued,
    Running,
    Finished,
    Failed,
    Cancelled,
}

/// `struct adm_transfer_status`
#[repr(C)]
pub struct Status {
    state: State,
    error: Code,
    is_held: bool,
    bytes_done: u64,
    bytes_total: u64,
    files_done: u64,
    files_total: u64,
    message: *const c_char,
}

/// A transfer in the JSON of `bbctl`.
pub struct Report(pub Value);

impl Report {
    pub fn id(&self) -> &str {
        text(&self.0["id"])
    }

    pub fn state(&self) -> State {
        match text(&self.0["state"]) {
            "queued" | "held" => State::Queued,
            "running" => State::Running,
            "done" => State::Finished,
            "cancelled" => State::Cancelled,
            _ => State::Failed,
        }
    }

    pub fn is_held(&self) -> bool {
        self.0["state"] == "held"
    }

    pub fn is_pending(&self) -> bool {
        matches!(self.state(), State::Queued | State::Running)
    }

    /// Each target with its source.
    pub fn pairs(&self) -> impl Iterator<Item = [&str; 2]> {
        crate::server::items(&self.0["routes"]).iter().flat_map(|route| {
            let targets = crate::server::items(&route["targets"]).iter();
            targets.map(|target| [text(&route["source"]), text(target)])
        })
    }

    /// Succeeds if the transfer has.
    pub fn outcome(&self) -> Result<()> {
        let (id, reason) = (self.id(), text(&self.0["reason"]));
        Err(match self.state() {
            State::Finished => return Ok(()),
            State::Failed => Code::Other.because(format!("transfer {id} failed: {reason}")),
            State::Cancelled => Code::Other.because(format!("transfer {id} was cancelled")),
            State::Queued | State::Running => {
                Code::Timeout.because(format!("transfer {id} is {}", text(&self.0["state"])))
            }
        })
    }

    pub fn allocate(&self) -> Result<*mut Status> {
        let number = |key: &str| self.0[key].as_u64().unwrap_or(0);
        let error = self.outcome().err().filter(|_| !self.is_pending());
        allocate_with_text(text(&self.0["reason"]).as_bytes(), |message| Status {
            state: self.state(),
            error: error.map_or(Code::Success, |error| error.code),
            is_held: self.is_held(),
            bytes_done: number("bytes_done"),
            bytes_total: number("bytes_total"),
            files_done: number("files_done"),
            files_total: number("files_total"),
            message,
        })
    }
}

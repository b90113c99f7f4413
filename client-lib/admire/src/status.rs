//! The state of a transfer, as `bbctl` prints it and as C sees it.

use std::ffi::c_char;

use bb_hosted::json::transfer::{Transfer, TransferState};

use crate::boundary::{Code, Result, allocate_with_text};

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
pub struct Report(pub Transfer);

impl Report {
    pub fn id(&self) -> &str {
        &self.0.id
    }

    pub fn state(&self) -> State {
        match self.0.state {
            TransferState::Queued | TransferState::Held => State::Queued,
            TransferState::Running => State::Running,
            TransferState::Done => State::Finished,
            TransferState::Cancelled => State::Cancelled,
            TransferState::Failed => State::Failed,
        }
    }

    fn reason(&self) -> &str {
        self.0.reason.as_deref().unwrap_or_default()
    }

    pub fn is_held(&self) -> bool {
        self.0.state == TransferState::Held
    }

    pub fn is_pending(&self) -> bool {
        matches!(self.state(), State::Queued | State::Running)
    }

    /// Each target with its source.
    pub fn pairs(&self) -> impl Iterator<Item = [&str; 2]> {
        self.0.routes.iter().flat_map(|route| {
            route.targets.iter().map(|target| [route.source.as_str(), target.as_str()])
        })
    }

    /// Succeeds if the transfer has.
    pub fn outcome(&self) -> Result<()> {
        let id = self.id();
        let reason = self.reason();
        Err(match self.0.state {
            TransferState::Done => return Ok(()),
            TransferState::Failed => Code::Other.because(format!("transfer {id} failed: {reason}")),
            TransferState::Cancelled => Code::Other.because(format!("transfer {id} was cancelled")),
            TransferState::Queued => Code::Timeout.because(format!("transfer {id} is queued")),
            TransferState::Held => Code::Timeout.because(format!("transfer {id} is held")),
            TransferState::Running => Code::Timeout.because(format!("transfer {id} is running")),
        })
    }

    pub fn allocate(&self) -> Result<*mut Status> {
        let error = self.outcome().err().filter(|_| !self.is_pending());
        allocate_with_text(self.reason().as_bytes(), |message| Status {
            state: self.state(),
            error: error.map_or(Code::Success, |error| error.code),
            is_held: self.is_held(),
            bytes_done: self.0.bytes_done,
            bytes_total: self.0.bytes_total,
            files_done: self.0.files_done,
            files_total: self.0.files_total,
            message,
        })
    }
}

//! Transfers in the queue.

use bb_proto::transfer::State;
use serde::{Deserialize, Serialize};

/// The result of a command on one transfer, such as `bbctl transfer` or `bbctl ops show`.
#[derive(Serialize, Deserialize)]
pub struct TransferResult {
    pub transfer: Transfer,
}

/// The result of a command on several transfers. `bbctl ops` prints further keys beside it.
#[derive(Serialize, Deserialize)]
pub struct TransferList {
    pub transfers: Vec<Transfer>,
}

#[derive(Serialize, Deserialize, Default)]
#[serde(default)]
pub struct Transfer {
    pub id: String,
    pub operation: String,
    pub state: TransferState,
    pub uid: u32,
    pub job: Option<String>,
    pub position: Option<u64>,
    pub obstacle: Option<String>,
    pub waits_for: Option<String>,
    pub hosts_without_mover: Vec<String>,
    pub routes: Vec<Route>,
    pub data_operations: Vec<DataOperation>,
    pub limits: Limits,
    pub hints: Hints,
    pub bytes_done: u64,
    pub bytes_total: u64,
    pub files_done: u64,
    pub files_total: u64,
    pub files_skipped: u64,
    pub files_failed: u64,
    pub reason: Option<String>,
    pub note: Option<String>,
    pub submitted_ms: u64,
    pub started_ms: Option<u64>,
    pub ended_ms: Option<u64>,
}

#[derive(Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
pub enum TransferState {
    Queued,
    Held,
    Running,
    Done,
    Cancelled,
    /// An unknown state also reads as this one, so that a reader neither waits nor reports success.
    #[default]
    #[serde(other)]
    Failed,
}

impl From<State> for TransferState {
    fn from(state: State) -> Self {
        match state {
            State::Queued => Self::Queued,
            State::Held => Self::Held,
            State::Running => Self::Running,
            State::Done => Self::Done,
            State::Failed => Self::Failed,
            State::Cancelled => Self::Cancelled,
        }
    }
}

#[derive(Serialize, Deserialize, Default)]
#[serde(default)]
pub struct Route {
    pub source: String,
    pub targets: Vec<String>,
}

#[derive(Serialize, Deserialize, Default)]
#[serde(default)]
pub struct DataOperation {
    pub place: String,
    pub command: Vec<String>,
}

/// Bytes and operations per second. `None` is no limit.
#[derive(Serialize, Deserialize, Default)]
#[serde(default)]
pub struct Limits {
    pub bandwidth: Option<u64>,
    pub operations: Option<u64>,
}

/// The values of the options of the same names.
#[derive(Serialize, Deserialize, Default)]
#[serde(default)]
pub struct Hints {
    pub lifespan: Option<String>,
    pub usage: Option<String>,
    pub access: Option<String>,
    pub shared: bool,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn transfer_of_another_release_is_readable() {
        let line = json!({ "transfer": { "id": "t1", "state": "paused", "priority": 1 } });
        let transfer = TransferResult::deserialize(&line).unwrap().transfer;
        assert_eq!(transfer.id, "t1");
        assert_eq!(transfer.state, TransferState::Failed);
    }

    #[test]
    fn other_line_is_no_result() {
        let progress = json!({ "done": false, "pending_bytes": 1 });
        assert!(TransferResult::deserialize(&progress).is_err());
        assert!(TransferList::deserialize(&progress).is_err());
    }
}

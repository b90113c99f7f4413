//! The Raft state machine that holds the cluster map.

use std::cell::RefCell;
use std::rc::Rc;

use bb_cluster::{ClusterState, Command};
use bb_consensus::{CommandRejected, Position, SnapshotRejected, StateMachine};
use bb_runtime::sync::Notify;
use prost::Message;

/// The state that a voter has applied, shared with its readers.
#[derive(Default)]
pub struct ReplicatedState {
    state: RefCell<ClusterState>,
    /// Notified after every command.
    pub changed: Notify,
}

impl ReplicatedState {
    /// Creates the shared state.
    pub fn new(state: ClusterState) -> Rc<Self> {
        Rc::new(Self { state: RefCell::new(state), changed: Notify::new() })
    }

    /// Borrows the state. Do not hold the borrow across an await.
    pub fn state(&self) -> std::cell::Ref<'_, ClusterState> {
        self.state.borrow()
    }
}

/// Applies Raft log entries to the shared state.
pub(crate) struct MapStateMachine(pub(crate) Rc<ReplicatedState>);

impl StateMachine for MapStateMachine {
    fn apply(&mut self, position: Position, data: &[u8]) -> Result<Vec<u8>, CommandRejected> {
        // The leader decoded the command before it proposed it, so other voters have applied it.
        let command = Command::decode_command(data)
            .map_err(|error| CommandRejected { reason: error.to_string() })?;
        let executed = self.0.state.borrow_mut().execute(position.term, &command);
        self.0.changed.notify_all();
        Ok(executed.encode_to_vec())
    }

    fn snapshot(&self) -> Vec<u8> {
        self.0.state.borrow().encode_snapshot()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), SnapshotRejected> {
        let state = ClusterState::decode_snapshot(snapshot)
            .map_err(|error| SnapshotRejected { reason: error.to_string() })?;
        *self.0.state.borrow_mut() = state;
        self.0.changed.notify_all();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bb_cluster::{COMMAND_VERSION, Change, Tick};

    use super::*;

    #[test]
    fn newer_or_undecodable_command_is_an_error() {
        let mut machine = MapStateMachine(ReplicatedState::new(ClusterState::default()));
        let mut apply = |bytes: &[u8]| machine.apply(Position { index: 2, term: 1 }, bytes);
        let tick = Command::new(Change::Tick(Tick { tick: 5 }));
        assert!(apply(&tick.encode_command()).is_ok());
        let newer = Command { version: COMMAND_VERSION + 1, ..tick };
        assert!(apply(&newer.encode_command()).unwrap_err().reason.contains("supports up to"));
        assert!(apply(&[0xff; 3]).unwrap_err().reason.contains("cannot decode"));
    }
}

//! The Raft state machine that holds the cluster map.

use std::cell::RefCell;
use std::rc::Rc;

use bb_cluster::{ClusterState, Command, CommandResult};
use bb_consensus::{Position, SnapshotRejected, StateMachine};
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
    fn apply(&mut self, position: Position, data: &[u8]) -> Vec<u8> {
        let executed = match Command::decode_command(data) {
            Ok(command) => self.0.state.borrow_mut().execute(position.term, &command),
            // All voters reject it alike, because the handshake refuses peers of a newer version.
            Err(error) => {
                CommandResult { rejection: error.to_string(), ..CommandResult::default() }
            }
        };
        self.0.changed.notify_all();
        executed.encode_to_vec()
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

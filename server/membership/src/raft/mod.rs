//! Connects the Raft library to this server: its log storage, state machine and network.

pub(crate) mod group;
pub(crate) mod network;
pub(crate) mod state_machine;
pub(crate) mod storage;
pub(crate) mod voter;

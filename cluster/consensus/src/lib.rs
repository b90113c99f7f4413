//! Raft for the cluster map: a log of commands that a quorum of voters agrees on.
//!
//! The protocol implementation is TiKV's raft-rs (crate `raft`). It reaches its environment through
//! four interfaces: [`Store`] persists records, [`Net`] carries messages, [`StateMachine`] is the
//! state machine that the log drives, and [`bb_runtime::Rt`] is the only source of time and
//! randomness. Whole groups can therefore run in simulation, where the same seed gives the same
//! run. [`Consensus`] is the public API.
//!
//! # Guarantees
//!
//! - All state machines apply the same commands in the same order, each once.
//! - A proposal that returned a result is never lost, provided that no voter loses data that its
//!   store reported as durable.
//! - After [`Consensus::read_barrier`], the state machine reflects every proposal that returned a
//!   result, on any voter, before the call.
//!
//! # Requirements on the caller
//!
//! - A voter number identifies one log. A voter that lost durable data must not rejoin under its
//!   old number, because it could vote twice in one term. Remove it with
//!   [`Consensus::change_voters`] and add it under a new number. Detectable loss (inconsistent
//!   records, or a leader that knows of entries missing here) returns an error or stops the voter,
//!   but a lost log tail is not always detectable.
//! - The initial voters call [`Consensus::create`] once in the life of a group, with the same voter
//!   set and identical state machines. All other voters start with [`RecoveredVoter::new`].
//! - Pass only messages from authenticated peers to [`Consensus::step`].

mod chunking;
mod consensus;
mod core;
mod drive;
mod encoding;
mod envelope;
mod errors;
#[cfg(test)]
mod formats_test;
mod log;
mod logger;
mod records;
mod settings;
mod traits;
mod validate;
mod wire;

pub use consensus::{Consensus, Role, Status, Unapplied};
pub use encoding::VOTERS_MAX;
pub use envelope::DecodeError;
pub use errors::{
    ChangeError, CreateError, NotLeader, ProposeError, StartError, StepError, StopReason,
};
pub use records::{RecoverError, RecoveredVoter};
pub use settings::Settings;
pub use traits::{
    CommandRejected, Durable, Net, Position, SnapshotRejected, StateMachine, Store, StoreFailed,
    VoterNumber,
};

//! Partitions: file metadata, kept as replicated state machines that change only through their
//! logs.
//!
//! | module | responsibility |
//! |---|---|
//! | `state`, `apply_commit` | the tables of a partition, and how mutations are applied |
//! | `table`, `mutation` | the table interface, and the mutation type |
//! | `pg` | parity groups: records, stubs and tombstones |
//! | `region` | regions and their fragment maps |
//! | `file`, `session` | file records and client sessions |
//! | `transfers` | the users' transfer queues |
//! | `size_limit` | the maximum file size |
//! | `record`, `snapshot`, `pieces`, `replay` | log formats, snapshots in pieces, and recovery |
//! | `replication` | numbering, logging and replicating mutations; takeover and backfill |
//! | `host` | this node's replicas, and request dispatch |
//! | `handlers` | commit, parity group and region requests |
//! | `background` | freeing blocks, reporting releases |
//! | `redundancy`, `rebuild` | finding the blocks that must be replaced, and replacing them |
//!
//! Limits:
//!
//! - Inline data is part of the state, so every snapshot of its partition contains it. It may use
//!   half of the metadata budget; further data goes into blocks (decision 9).

pub mod allowances;
pub mod apply_commit;
pub mod background;
mod combiner;
mod commits_in_flight;
pub mod file;
#[cfg(test)]
mod fuzz_tests;
pub mod handlers;
pub mod host;
#[cfg(test)]
#[cfg(feature = "mutants")]
mod mutant_tests;
pub mod mutation;
pub mod mutation_names;
pub mod names;
#[cfg(test)]
mod offline_tests;
pub mod pg;
pub mod pieces;
pub mod rebuild;
pub mod record;
pub mod redundancy;
pub mod region;
pub mod replay;
pub mod replication;
pub mod rollback;
pub mod scrub;
pub mod session;
#[cfg(test)]
mod shared_file_tests;
pub mod size_limit;
pub mod snapshot;
pub mod state;
pub mod table;
#[cfg(test)]
pub(crate) mod test_world;
pub mod transfers;

pub use host::{HostConfig, OnServe, PartitionHost};
pub use mutation::{Mutation, Outcome};
pub use pieces::PieceLimits;
pub use replay::{PartitionReplay, Replica};
pub use replication::engine::{InlineMeter, Partition};
pub use replication::senders::{MembershipHooks, NoMembership};
pub use state::PartitionState;

//! The commit log, which makes metadata durable.
//!
//! The log is an append-only ring on a dedicated device. Each record belongs to a *stream*, such as
//! a partition or a data device. Records are written in *groups* (group commit). A checkpoint
//! writes a snapshot of one stream, which lets the tail advance past that stream's older records.
//!
//! ```text
//! append -----> forming group --> one durable write --> acknowledged, in order
//! checkpoint -> interleaved chunks -------------------> the stream starts here, the tail advances
//! open -------> one pass from the tail: latest snapshots, later records, a new incarnation
//! ```
//!
//! [`format`] describes the on-disk layout.

mod checkpoint;
mod completion;
mod create;
mod error;
pub mod format;
#[cfg(test)]
mod fuzz_tests;
mod group;
mod ids;
pub mod inspect;
mod latency;
mod layout;
mod log;
mod open;
mod options;
mod reader;
mod replay;
mod schedule;
mod space;
mod streams;
mod superblock;
mod trim;
mod unmap;
mod window;
mod writer;

pub use completion::Durable;
pub use error::{LogError, LogErrorKind, ReplayError};
pub use ids::{Class, ClusterUuid, LogIdentity, LogUuid, Lsn, Nonce, StreamId};
pub use latency::WriteTimes;
pub use layout::{Layout, RINGS_MAX};
pub use log::{Append, Log, LogStats, Pace, Reservation, Usage};
pub use open::{dry_replay, read_identity};
pub use options::{ExpectedIdentity, FormatOptions, Options};
pub use replay::Replay;
pub use schedule::CheckpointSchedule;
pub use space::Reserves;

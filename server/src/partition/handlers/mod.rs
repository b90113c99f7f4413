//! Handlers of the requests that a partition's primary serves: commits, parity group queries and
//! region operations.

pub(crate) mod commit;
#[cfg(feature = "mutants")]
pub(crate) mod free_before_commit;
pub mod lookup;
pub(crate) mod pg;
pub mod region;
pub(crate) mod single_flight;

//! Handlers of the requests that a partition's primary serves: commits, parity group queries and
//! region operations.

pub mod commit;
#[cfg(feature = "mutants")]
pub(crate) mod free_before_commit;
pub mod lookup;
pub mod pg;
pub mod region;
pub(crate) mod set_id;
pub mod single_flight;

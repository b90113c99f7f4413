//! The spool: a ring of events in a file that one traced process and its host's collector both map.
//! It outlives a killed process. Only programs of one installation share a spool, so its layout is
//! no stored format.

mod event;
mod ring;

pub use event::{Event, Operation};
pub use ring::{Identity, LARGE_BYTES, PATH_BYTES_MAX, Ring, SMALL_BYTES};

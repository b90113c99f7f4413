//! The read cache. `docs/internals/decisions/0077-read-cache.md` gives its design.
//!
//! | module | part | purpose |
//! |---|---|---|
//! | `admission` | `Misses` | which regions enter the buffer |
//! | `fills` | `Fills` | loading them |
//! | `uses` | | the end of a region's use, and the access time of its file |
//!
//! The [queues](bb_partition::region::queues) of each partition order the purges, and the
//! [engine](super::auto) runs them.

mod admission;
mod fills;
#[cfg(test)]
mod trace_tests;
pub(super) mod uses;

pub(super) use self::fills::{Fills, Miss};

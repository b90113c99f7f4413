//! The client workload: random operations, each of whose results is checked against a model.

mod context;
mod driver;
mod external;
mod files;
mod names;
mod namespace;
mod residency;

pub use context::{Bench, errno_name};
pub use driver::{Place, lay_out, run_place};
pub use external::{change_from_outside, outside_bytes};
pub use files::appended_records;
pub use names::{NameGuard, Names, Owner, Slot};
pub use residency::STRANGER;

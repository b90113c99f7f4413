//! The client workload: random operations, each of whose results is checked against a model.

pub(crate) mod context;
mod driver;
mod external;
mod files;
mod fixed_files;
mod names;
mod namespace;
mod queued;
mod residency;

pub use context::{RunContext, errno_name};
pub use driver::{ClientHost, register_names, run_client_host};
pub use external::{change_out_of_band, external_bytes};
pub use files::appended_records;
pub use fixed_files::FixedFile;
pub use names::{NameEntry, NameGuard, NameOwner, Names};
pub use residency::OBSERVER;
pub(crate) use residency::run_to_end;

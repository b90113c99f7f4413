//! Runs a cluster of real `bbd` processes on this machine, for tests, benchmarks and the demo.
//!
//! Describe the cluster with a [`ClusterSpec`], write its files with [`LocalCluster::create`], and
//! bring it up with [`LocalCluster::bootstrap`].

mod auth;
mod automatic;
pub mod clock;
mod cluster;
mod kernel;
mod log_check;
mod monitoring;
mod mount;
mod munge;
mod nvmf;
mod ports;
mod process;
mod s3;
mod server;
mod skip;
mod spec;

pub use auth::Auth;
pub use automatic::Thresholds;
pub use cluster::{LocalCluster, Status};
pub use kernel::{CallFilter, Kernel};
pub use mount::Mount;
pub use munge::Munge;
pub use nvmf::{NvmfTarget, Volume};
pub use ports::free_addresses;
pub use process::{Process, tie_to_parent};
pub use s3::S3Server;
pub use server::Server;
pub use skip::{NOT_RUN_VARIABLE, not_run};
pub use spec::{ClusterSpec, ServerSpec, Store};

/// An error is a message that names the object and the cause.
pub type Result<T> = std::result::Result<T, String>;

/// Prefixes an I/O error with the path that it concerns.
fn at(path: impl AsRef<std::path::Path>) -> impl FnOnce(std::io::Error) -> String {
    move |error| format!("{}: {error}", path.as_ref().display())
}

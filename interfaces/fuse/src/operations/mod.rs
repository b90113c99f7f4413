//! The requests. Each function runs on a worker, and returns what [`crate::filesystem`] replies.

mod attributes;
mod bypass;
mod control;
mod directories;
mod io;
mod locks;
mod names;
mod opens;
mod pages;
mod parked;
mod self_copy;
mod shrink;
mod size;
mod split_appends;

use std::rc::Rc;
use std::sync::Arc;

use bb_client::Client;
use fuser::Errno;

pub use self::attributes::Changes;
pub use self::directories::{Listed, OpenDirectory};
pub use self::io::{Buffers, ReadData, WriteData};
pub use self::locks::byte_range;
pub use self::names::{Found, explain_stale_name};
pub use self::opens::OpenFile;
pub use self::parked::ParkedFiles;
pub use self::size::KernelFile;
use crate::caller::Caller;
use crate::mount::Mount;
use crate::nodes::Target;
use crate::workers::Worker;

/// A request that concerns an open file.
#[derive(Clone)]
pub struct FileCall {
    pub mount: Arc<Mount>,
    pub worker: Rc<Worker>,
    pub open: Rc<OpenFile>,
}

/// A request that concerns a node or a name.
#[derive(Clone)]
pub struct Call {
    pub mount: Arc<Mount>,
    pub worker: Rc<Worker>,
    pub caller: Caller,
    /// The client, with the caller's credentials.
    pub client: Client,
    pub target: Target,
    /// The logical time of the nodes when the request arrived.
    pub clock: u64,
}

/// The errno for the kernel. An error that has no errno of its own is logged, because the program
/// sees only a general one.
#[expect(clippy::needless_pass_by_value, reason = "for use with `map_err`")]
pub fn errno(error: bb_client::Error) -> Errno {
    if matches!(error.errno(), libc::EIO | libc::ETIMEDOUT | libc::ENOTCONN) {
        tracing::warn!("{error}");
    }
    // ENOSYS would turn the operation off for the whole mount.
    if error.errno() == libc::ENOSYS { Errno::EOPNOTSUPP } else { Errno::from_i32(error.errno()) }
}

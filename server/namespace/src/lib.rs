//! Client sessions and namespace operations: open, create, stat, unlink, rename and the like.
//!
//! Outside write-back trees, each operation runs on the backing file system (BFS) before the client
//! gets its reply.
//!
//! # Terms
//!
//! - A *session* is a client's leased registration. It belongs to one partition, whose primary runs
//!   all its namespace operations.
//! - An *operation id* is the session id plus a sequence number chosen by the client. A retry
//!   carries the same id.
//! - An *intent* is a log record that a primary replicates before it changes the BFS. An operation
//!   with an intent but no logged result is *in doubt*.
//! - A *tenure* is one uninterrupted period in which a node is the primary of a partition.
//! - A server process is *fenced* once another can take its lock file on the BFS, which proves that
//!   none of its BFS calls can still complete. See invariant 10 (fencing).
//! - A *tick* is the coarse cluster clock, about one per second.
//!
//! # The path of an `open(O_CREAT)`
//!
//! 1. [`SessionService::handle`] checks the session and the caller's credentials, and renews the
//!    lease.
//! 2. [`Namespace`] looks up the operation id. A retry of a completed operation gets the stored
//!    reply.
//! 3. With `O_EXCL`, `exactly_once` logs an intent for this operation. Without it, `create` makes
//!    sure that the primary has logged a blanket create intent, one record that covers all such
//!    opens up to a tick.
//! 4. The primary opens or creates the file on the BFS with the caller's credentials, and derives
//!    the file id from its BFS handle.
//! 5. It sends `FileOpen` to the file's partition (`bb_files`), which creates the file record,
//!    registers the open and issues the capability for I/O.
//! 6. If the file existed and `O_TRUNC` is set, the primary truncates it. Then it replies.
//!
//! # Modules
//!
//! | module | purpose |
//! |---|---|
//! | `sessions` | session open, renewal, close and expiry; the entry point of namespace requests |
//! | `front` | checks each request, and routes it to one of the two back ends |
//! | `duplicates` | the operations in flight, and the replies for retries |
//! | `write_through` | the back end for default directories and cached trees |
//! | `write_back` | the back end for write-back trees |
//! | `leases` | the leases and cached answers of trees |
//! | `access` | the steps of an open that both back ends share |
//! | `contents` | reading a file's data on a server |
//! | `handles` | signed handles, and the paths that start at them |
//! | `renewal` | handles and proofs of opens from before a change of the key or the method |
//! | `rights` | the rights that an open grants; setuid and setgid files |
//! | `set_id` | the chmod that sets a setuid or setgid bit |
//! | `limits` | QoS rules and fair shares |

mod access;
pub mod accounting;
mod contents;
mod duplicates;
mod front;
mod handles;
mod hints;
pub mod leases;
mod limits;
mod renewal;
mod rights;
mod sessions;
mod set_id;
pub mod write_back;
mod write_through;

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use bb_proto::meta::NamespaceReply;
use bb_proto::{Failure, SessionId};

pub use bb_proto::session_of_key;
pub use front::Namespace;
pub use sessions::{FindPartition, SessionService};

use bb_partition::Partition;

/// Interval between background retries.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The future of an operation.
pub type NamespaceFuture<T> = Pin<Box<dyn Future<Output = Result<T, Failure>>>>;

/// Creates, changes and looks up names. Code outside this trait must not assume that a file's name
/// or inode already exists on the BFS.
pub trait NamespaceService {
    /// Performs an operation once per operation id. A retry gets the same reply. `partition` is the
    /// session's partition.
    fn perform(
        self: Rc<Self>,
        partition: Rc<Partition>,
        request: bb_proto::meta::Namespace,
    ) -> NamespaceFuture<NamespaceReply>;

    /// Waits for the changes that are in flight now.
    fn drain_changes(&self) -> NamespaceFuture<()>;

    /// Discards the cached replies of an ended session.
    fn session_ended(&self, session: SessionId);

    /// Resolves the operations that the previous primary left in doubt in `partition`.
    fn resume(self: Rc<Self>, partition: &Rc<Partition>);
}

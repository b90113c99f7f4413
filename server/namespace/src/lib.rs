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
//! 2. [`WriteThrough`] looks up the operation id. A retry of a completed operation gets the stored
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
//! | `write_through` | duplicate detection and dispatch; recovery after a failover |
//! | `exactly_once` | logged operations: unlink, rename, mkdir, rmdir, links, exclusive create |
//! | `boundaries` | the renames and removals that trees forbid |
//! | `recalls`, `answers` | changes and queries in cached trees |
//! | `tree_operations`, `tree_opens` | operations in write-back trees |
//! | `handles` | signed handles, and the paths that start at them |
//! | `entries` | stat and lookup, of one name or many |
//! | `attributes` | mode, owner, times and extended attributes |
//! | `links` | symbolic links, hard links and special files |
//! | `create` | opens, and the blanket create intent |
//! | `recheck` | a stat or open that races with the deletion of its file |
//! | `rights` | the rights that an open grants; setuid and setgid files |
//! | `idempotent` | read-only and other idempotent operations |
//! | `last_link` | evidence that a removal took a file's last link, and hidden links |
//! | `pending_removals` | files that may have lost their last link |
//! | `limits` | QoS rules and fair shares |
//! | `listings` | paginated listings of large directories |

pub mod accounting;
mod answers;
mod attributes;
mod boundaries;
mod create;
mod entries;
mod exactly_once;
mod handles;
mod idempotent;
mod last_link;
pub mod leases;
mod limits;
mod links;
mod listings;
mod pending_removals;
mod recalls;
mod recheck;
mod rights;
mod sessions;
mod tree_opens;
mod tree_operations;
pub mod write_back;
mod write_through;

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use bb_proto::meta::NamespaceReply;
use bb_proto::{Failure, SessionId};

pub use sessions::{FindPartition, SessionService, session_of_key};
pub use write_through::WriteThrough;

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

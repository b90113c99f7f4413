//! File-level operations: open, close, stat, size updates, truncate and deletion.
//!
//! Each file that the buffer knows has a *file record* in the partition of its region 0, called the
//! file's partition. The primary of that partition serves these operations. The records are a table
//! of the partition engine (see `bb_partition::table`).
//!
//! | module | purpose |
//! |---|---|
//! | `service` | open, close, stat, size updates |
//! | `set_id` | clearing the setuid and setgid bits before a change |
//! | `append` | appends, which the primary of the file's last region serves |
//! | `truncate` | the truncate protocol, invariant 7 (truncate) |
//! | `blocks` | the space that stat reports |
//! | `claims` | the claims that keep the writers of a file coherent |
//! | `lock_requests`, `lock_table` | the advisory locks of applications |
//! | `last_unlink` | dropping deleted files; resuming work after a restart |
//! | `racing_opens` | opens that arrive during the unlink of their file |
//! | `removal_turns` | removals of one file that several servers attempt at once |
//! | `retention` | keeping the unsynced data of replaced files recoverable |
//! | `overwritten`, `successors` | the files that are synced at once, because they replace synced ones |
//! | `external_change` | detecting out-of-band changes at open and stat |
//! | `stamp` | comparing a file on the BFS with its record |
//! | `eviction` | removing the metadata of files that have no buffered data |
//! | `stranded` | listing and discarding the data that no name reaches |
//! | `buffered` | listing the files that have data in the buffer |
//! | `viewer` | which paths of other users a listing may name |
//! | `holds` | recalling the answers of cached trees for a change |
//! | `write_back` | the calls of the host of write-back trees |
//! | `opens` | the table of open files, and per-file locks |
//! | `dir_sync` | making new directory entries durable |
//! | `context`, `broadcast` | requests to other partitions and to all nodes |
//!
//! Large futures that other crates await are boxed in non-generic `#[inline(never)]` functions. An
//! `async fn` would be compiled, with all that it awaits, in each crate that polls it.

mod append;
pub mod blocks;
mod broadcast;
mod buffered;
mod claims;
pub mod context;
mod dir_sync;
mod drops;
mod eviction;
mod external_change;
pub mod holds;
mod lock_requests;
mod lock_table;
pub mod lost;
pub mod opens;
mod overwritten;
mod public;
mod racing_opens;
mod records;
mod removal_turns;
mod service;
mod set_id;
pub mod stamp;
mod stranded;
pub mod successors;
pub mod throttle;
mod truncate;
pub mod viewer;
mod write_back;

pub use broadcast::WHOLE_NODE;
pub use context::{FileContext, fid_of};
pub use dir_sync::needs_barrier;
pub use drops::retention::REPLACEMENT_WAIT;
pub use eviction::FileHold;
pub use records::ctime;
pub use service::FileService;
pub use stranded::StrandedService;

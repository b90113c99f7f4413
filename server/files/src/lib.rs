//! File-level operations: open, close, stat, size updates, truncate and deletion.
//!
//! Each file that the buffer knows has a *file record* in the partition of its region 0, called the
//! file's partition. The primary of that partition serves these operations. The records are a table
//! of the partition engine (see `bb_partition::table`).
//!
//! | module | purpose |
//! |---|---|
//! | `service` | open, close, stat, size updates |
//! | `registration` | entering a file's regions in its record |
//! | `set_id` | clearing the setuid and setgid bits before a change |
//! | `append` | appends, which the primary of the file's last region serves |
//! | `truncate` | the truncate protocol, invariant 7 (truncate) |
//! | `unreported_size` | raising the size to the data of a writer that has died |
//! | `times` | setting times on the backing file system and in the record |
//! | `blocks` | the space that stat reports |
//! | `ctime` | hiding the changes that a sync makes to the ctime |
//! | `claims` | the claims that keep the writers of a file coherent |
//! | `lock_requests`, `lock_table` | the advisory locks of applications |
//! | `limits` | refusing sizes and truncates that the backing file system would not accept |
//! | `last_unlink` | dropping deleted files; resuming work after a restart |
//! | `racing_opens` | opens that arrive during the unlink of their file |
//! | `removal_turns` | removals of one file that several servers attempt at once |
//! | `retention` | keeping the unsynced data of replaced files recoverable |
//! | `owners` | recording the user who may recover a file's data |
//! | `overwritten`, `successors` | the files that are synced at once, because they replace synced ones |
//! | `external_change` | detecting out-of-band changes at open and stat |
//! | `stamp` | comparing a file on the BFS with its record |
//! | `eviction` | removing the metadata of files that have no buffered data |
//! | `stranded` | listing and discarding the data that no name reaches |
//! | `buffered` | listing the files that have data in the buffer |
//! | `viewer` | which paths of other users a listing may name |
//! | `identify` | completing the records that an abandoned partition has restored |
//! | `quarantine` | opens and stats of the files whose records may have been lost there |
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
pub mod ctime;
mod dir_sync;
mod eviction;
mod external_change;
pub mod holds;
mod identify;
mod last_unlink;
mod limits;
mod lock_requests;
mod lock_table;
pub mod lost;
pub mod opens;
mod overwritten;
mod owners;
mod payers;
mod public;
mod quarantine;
mod racing_opens;
mod registration;
mod removal_turns;
mod retention;
mod service;
mod set_id;
pub mod stamp;
mod stranded;
pub mod successors;
pub mod throttle;
mod times;
mod truncate;
mod unreported_size;
pub mod viewer;
mod write_back;
mod writer_hold;

pub use broadcast::WHOLE_NODE;
pub use context::{FileContext, fid_of};
pub use dir_sync::needs_barrier;
pub use eviction::FileHold;
pub use retention::REPLACEMENT_WAIT;
pub use service::FileService;
pub use stranded::StrandedService;

//! File-level operations: open, close, stat, size updates, truncate and deletion.
//!
//! Each file that the buffer knows has a *file record* in the partition of its region 0, called the
//! file's partition. The primary of that partition serves these operations. The records are a table
//! of the partition engine (see `bb_partition::table`).
//!
//! [`FileService`] coordinates these parts. Each owns its state, and uses only parts above it.
//!
//! | part | module | owns |
//! |---|---|---|
//! | `Opens` | `opens` | the table of open files |
//! | `Removals` | `racing_opens` | the unlinks that an open may race with |
//! | `RemovalTurns` | `removal_turns` | the removals that several servers attempt at once |
//! | `Records` | `records` | the access to file records, and the file locks |
//! | `DirSync` | `dir_sync` | the fsyncs that make new directory entries durable |
//! | `Appends` | `append` | the order of appends, at the primary of the file's last region |
//! | `AdvisoryLocks` | `lock_requests`, `lock_table` | the advisory locks of applications |
//! | `Overwritten` | `overwritten` | the files that are synced at once, because they replace synced ones |
//! | `Successors` | `successors` | the search for further such files |
//! | `KeptReads` | `kept_reads` | the bytes that were read from kept directories |
//! | `Evictions` | `eviction` | the removal of records that have no buffered data |
//! | `Drops` | `drops` | the drops of deleted files, and the work that is finished in the background |
//! | `Claims` | `claims` | the claims that keep the writers of a file coherent |
//!
//! The other modules have the operations that span several parts, and further services:
//!
//! | module | purpose |
//! |---|---|
//! | `service` | open, close, stat, size updates |
//! | `truncate` | starting a truncate, invariant 7 (truncate) |
//! | `set_id` | clearing the setuid and setgid bits before a change |
//! | `external_change` | detecting out-of-band changes at open and stat |
//! | `holds` | recalling the answers of cached trees for a change |
//! | `write_back` | the calls of the host of write-back trees |
//! | `buffered` | listing the files that have data in the buffer |
//! | `stranded` | listing and discarding the data that no name reaches |
//! | `lost` | the data that more than K failures have made unreadable |
//! | `throttle` | applying the QoS limits to requests |
//! | `viewer` | which paths of other users a listing may name |
//! | `stamp` | comparing a file on the BFS with its record |
//! | `blocks` | the space that stat reports |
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
mod kept_reads;
mod lock_requests;
mod lock_table;
pub mod lost;
pub mod opens;
mod overwritten;
mod racing_opens;
mod records;
mod removal_turns;
pub mod service;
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

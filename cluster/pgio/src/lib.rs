//! Reading and writing whole parity groups over a transport.

mod devices;
mod error;
mod get;
mod hedge_budget;
mod io;
mod layout;
mod local;
mod obstacle;
mod read;
mod reconstruct;
mod sealed;
mod write;

pub use devices::LOAD_SLOW_LOG;
pub use error::{ReadError, WriteError};
pub use io::{Limits, PgIo, PgStats, Primary, View, partition_lost, while_current};
pub use layout::{BlockLayout, COPIES_BYTES_MAX, ChunkSize, PgLayout};
pub use obstacle::Obstacle;
pub use read::PgSlice;
pub use read::degraded::{BlockChunks, ReadOptions, ReadReport};
pub use reconstruct::{WantedBlock, WholeBlock};
pub use sealed::Sealed;

/// The value of a `DeviceFailed` failure which means that the whole device has stopped. Its blocks
/// may be intact.
pub const DEVICE_STOPPED: u64 = 1;

/// The warning that a reader logs for corrupt data from a member. The simulator watches for it.
pub const CORRUPT_BLOCK_WARNING: &str = "block does not match its checksum";

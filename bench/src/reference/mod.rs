//! The reference data path: a minimal client and server that bound Burstbay's throughput from
//! above.
//!
//! It has the same processes, copies, CRCs, encoding, TCP transfers, device writes and group
//! flushes as Burstbay. Large transfers have no metadata, log or namespace, so Burstbay's cost
//! beyond the reference is its own overhead. They use blocking sockets and threads, which need the
//! fewest system calls per block.
//!
//! On the command line and in JSON the reference is the system `floor-2+1`.

mod client;
mod frames;
mod jobs;
mod layout;
mod log;
mod pages;
mod serial;
mod server;
mod wire;

pub use client::{BlockTask, client};
pub use jobs::{JobsTask, jobs};
pub use layout::Layout;
pub use log::log_server;
pub use pages::{PagesTask, page_server, pages};
pub use serial::{SerialTask, serial_client, serial_server};
pub use server::server;
pub use wire::{Aligned, tune};

/// Data bytes per parity group.
const GROUP_BYTES: usize = 2 << 20;
/// Bytes received before each checksum step, so that they are still in the CPU cache.
const SEGMENT_BYTES: usize = 256 << 10;
const PAGE: usize = 4096;

/// The result type of the reference processes.
pub type Fallible<T> = Result<T, Box<dyn std::error::Error>>;

/// Exits the process if a thread has failed.
fn or_exit(outcome: Fallible<()>) {
    if let Err(error) = outcome {
        eprintln!("reference: {error}");
        std::process::exit(1);
    }
}

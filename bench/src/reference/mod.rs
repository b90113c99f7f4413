//! A skeleton of the data path: the same processes, copies, CRCs, encoding, TCP, device writes and
//! group flushes as Burstbay's, and no metadata, no log, no names. Nothing that does these things can
//! cost less; what the product costs beyond is its own.
//!
//! Blocking sockets and threads: the fewest system calls that carry a block.

mod client;
mod frames;
mod jobs;
mod layout;
mod log;
mod pages;
mod serial;
mod server;
mod wire;

pub use client::{Task, client};
pub use jobs::{Jobs, jobs};
pub use layout::Layout;
pub use log::log_server;
pub use pages::{Pages, page_server, pages};
pub use serial::{Lone, lone, lone_server};
pub use server::server;
pub use wire::{Aligned, tune};

/// Bytes of data of a parity group.
const GROUP_BYTES: usize = 2 << 20;
/// Bytes that are received before their CRC is taken, while they are warm.
const PIECE: usize = 256 << 10;
const PAGE: usize = 4096;

/// What goes wrong in a process of the skeleton.
pub type Fallible<T> = Result<T, Box<dyn std::error::Error>>;

/// What fails in a thread ends its process.
fn or_exit(outcome: Fallible<()>) {
    if let Err(error) = outcome {
        eprintln!("floor: {error}");
        std::process::exit(1);
    }
}

//! A page cache inside a process, with write-back and prefetch. It knows nothing of descriptors or
//! of the C library. See docs/users/layers.md.
//!
//! One mutex guards all state. A page gives its buffer away while it is loaded or stored, so that the
//! I/O runs without the mutex. Dirty ranges are exact, so a store never overwrites the bytes that
//! another process has written into the same page.

mod cache;
mod handle;
mod page;
mod prefetch;
mod state;
#[cfg(test)]
mod tests;

use std::ffi::CStr;
use std::ops::Range;

pub use cache::Cache;
pub use handle::{Access, Handle};
pub use page::ALIGNMENT;

/// A result with an errno as its error.
pub type Result<T> = std::result::Result<T, i32>;

/// Identifies a file: its device and inode numbers.
pub type Key = (u64, u64);

/// The dimensions of a cache.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// The most pages. At least 2.
    pub pages: usize,
    /// A multiple of [`ALIGNMENT`].
    pub page_bytes: usize,
    /// The pages to load ahead of a sequential reader.
    pub prefetch_pages: u64,
    /// The threads that prefetch and write back. Without any, each write is stored at once.
    pub threads: u32,
}

/// The attributes that show whether a file has changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stamp {
    /// In bytes.
    pub size: u64,
    /// The time of the last change, in seconds and nanoseconds.
    pub changed: (i64, i64),
    /// That time is so recent that a further change could have the same.
    pub is_recent: bool,
}

/// The real file behind a handle.
pub trait Device: Send + Sync {
    /// Reads a page into an aligned buffer. The result is short only at the end of the file.
    ///
    /// # Errors
    /// The errno for the program.
    fn read_at(&self, out: &mut [u8], offset: u64) -> Result<usize>;
    /// Writes all of `data`.
    ///
    /// # Errors
    /// The errno for the program.
    fn write_at(&self, data: &[u8], offset: u64) -> Result<()>;
    /// The file's present attributes.
    ///
    /// # Errors
    /// The errno for the program.
    fn stamp(&self) -> Result<Stamp>;
}

/// The work of a cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    /// A page was loaded while the program waited.
    Load,
    /// A page was loaded ahead of the program.
    Prefetch,
    /// Dirty data was written.
    Store,
    /// A page has left the cache.
    Evict,
}

/// The process around a cache.
pub trait Host: Send + Sync {
    /// A monotonic time.
    fn now_ns(&self) -> u64;
    /// Starts a thread. Returns false if that failed.
    fn spawn(&self, run: Box<dyn FnOnce() + Send>) -> bool;
    /// Reports work that has just ended.
    fn note(&self, activity: Activity, name: &CStr, start_ns: u64, bytes: Range<u64>);
}

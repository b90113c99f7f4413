//! Replaces the C library's file functions in a preloaded library.
//!
//! A shared library that links this crate exports `open`, `read`, `stat` and their relatives. They
//! pass every call on until [`install`] has run. From then on, the paths under the root of a
//! [`FileSystem`] go to that file system instead of the kernel, and each [`Layer`] can wrap any
//! regular file that the program opens.

#[macro_use(export, export_with_hook, next, next_address)]
extern crate bb_interpose;

mod boundary;
mod calls;
mod description;
mod file_system;
mod grace;
mod heap;
mod kernel_file;
mod last_thread;
mod layer;
mod loading;
mod locate;
mod mapped_copy;
mod placeholder;
mod process;
mod sanitizers;
mod self_copy;
mod signals;
mod slot;
mod streams;
mod table;
#[cfg(test)]
mod tests;
mod working_directory;

use bb_interpose::sys;
pub use boundary::{Errno, Result, inside};
pub use file_system::{
    Anchor, Changes, DirectoryEntry, Ending, FileId, FileSystem, Listing, NewTime, Opened, Target,
    below,
};
pub use grace::note_rank;
pub use heap::Heap;
pub use kernel_file::KernelFile;
pub use layer::{File, Layer, Lock, LockKind, LockOwner, Opening};
pub use process::{install, prepare_for_kill, spawn};
pub use slot::Slot;
pub use working_directory::current as working_directory;

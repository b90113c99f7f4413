//! The exported functions, by family.
//!
//! A variadic function, such as `open`, is declared with its optional argument. The calling
//! conventions of x86-64 and AArch64 pass both forms in the same way.

mod asynchronous;
mod attributes;
mod copy;
mod descriptors;
mod directories;
mod locks;
mod mapping;
mod names;
mod numbered;
mod open;
mod paths;
mod programs;
mod signals;
mod spawn;
mod status;
mod stdio;
mod transfer;

pub use descriptors::close_with;
pub use mapping::find_next_mmap;
pub use transfer::seek;

/// Linux transfers at most this many bytes per call.
const TRANSFER_BYTES_MAX: usize = 0x7fff_f000;

/// The status of a call that has succeeded.
const fn done((): ()) -> libc::c_int {
    0
}

//! glibc's streams, and the tables of functions through which they reach the kernel.

use std::ffi::CStr;
use std::sync::atomic::{AtomicUsize, Ordering};

use libc::c_int;

use crate::sys::call;

/// The number of words in `struct _IO_jump_t`.
const TABLE_WORDS: usize = 21;

/// The start of `FILE`, as in `<bits/types/struct_FILE.h>`.
#[repr(C)]
pub struct Stream {
    /// `_IO_NO_READS` and its relatives.
    pub flags: c_int,
    pointers: [usize; 13],
    /// The descriptor.
    pub fd: c_int,
    unused: [u32; 7],
    /// The descriptor's offset, or -1 if it is unknown.
    pub offset: i64,
}

const _: () =
    assert!(std::mem::offset_of!(Stream, fd) == 112 && std::mem::offset_of!(Stream, offset) == 144);

/// The tables for byte streams and for wide streams. A missing one is empty.
pub fn tables() -> [&'static [AtomicUsize]; 2] {
    [c"_IO_file_jumps", c"_IO_wfile_jumps"].map(entries)
}

fn entries(table: &CStr) -> &'static [AtomicUsize] {
    // SAFETY: the symbol, if it exists, is a table of this size that is never unmapped.
    unsafe {
        let start = libc::dlsym(libc::RTLD_NEXT, table.as_ptr());
        if start.is_null() { &[] } else { std::slice::from_raw_parts(start.cast(), TABLE_WORDS) }
    }
}

/// Stores a word in memory that may be read-only, and leaves its protection as it was.
pub fn overwrite(entry: &AtomicUsize, value: usize) {
    // This futex operation ORs the word with 0, and so only tests whether it is writable.
    let operation = libc::FUTEX_WAKE_OP | libc::FUTEX_PRIVATE_FLAG;
    let (word, or_zero) = (entry.as_ptr(), libc::FUTEX_OP_OR << 28);
    if call!(SYS_futex, word, operation, 0, 0, word, or_zero).is_ok() {
        return entry.store(value, Ordering::Release);
    }
    let page_bytes = crate::sys::page_bytes();
    let page = word.addr() / page_bytes * page_bytes;
    if call!(SYS_mprotect, page, page_bytes, libc::PROT_READ | libc::PROT_WRITE).is_ok() {
        entry.store(value, Ordering::Release);
        let _ = call!(SYS_mprotect, page, page_bytes, libc::PROT_READ);
    }
}

//! The library's memory. A signal handler may open a file while the program is in malloc(3), so each
//! allocation is a mapping of its own. Only the start and `ime:` paths allocate.

use std::alloc::{GlobalAlloc, Layout};

use bb_interpose::sys::call;

pub struct Heap;

// SAFETY: each block is a new mapping, and no type of the library needs more alignment than a page.
unsafe impl GlobalAlloc for Heap {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let access = libc::PROT_READ | libc::PROT_WRITE;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        let mapped = call!(SYS_mmap, 0_usize, layout.size(), access, flags, -1, 0_usize);
        mapped.map_or(std::ptr::null_mut(), std::ptr::with_exposed_provenance_mut)
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let _ = call!(SYS_munmap, block, layout.size());
    }
}

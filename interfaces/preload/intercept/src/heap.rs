//! A heap that is separate from the program's.
//!
//! A signal can stop a thread inside `malloc`, and a crash often leaves that heap locked or corrupt.
//! The files must still be written back then.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::UnsafeCell;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Mutex, PoisonError};

use dlmalloc::Dlmalloc;

use crate::boundary::{enter, errno, leave, set_errno};
use crate::sanitizers;
use crate::sys::{self, call};

/// The global allocator for a library that calls [`install`](crate::install).
pub struct Heap;

struct Arena(UnsafeCell<Mutex<Dlmalloc<Pages>>>);

// SAFETY: the cell is written only while the process has one thread.
unsafe impl Sync for Arena {}

static ARENA: Arena = Arena(UnsafeCell::new(Mutex::new(Dlmalloc::new_with_allocator(Pages))));
/// Numbers the arenas. The byte after each allocation holds the number of its arena.
static GENERATION: AtomicU8 = AtomicU8::new(0);

fn with_arena<T>(call: impl FnOnce(&mut Dlmalloc<Pages>) -> T) -> T {
    let (before, was_inside) = (errno(), enter());
    // SAFETY: see `Arena`.
    let arena = unsafe { &*ARENA.0.get() };
    let result = call(&mut arena.lock().unwrap_or_else(PoisonError::into_inner));
    leave(was_inside);
    set_errno(before);
    result
}

/// Gives a forked child a new arena if another thread of the parent was using the old one. Holding
/// the lock during the fork could deadlock with the locks of stdio and of other fork handlers.
pub fn reset_after_fork() {
    // SAFETY: the child has one thread, which is not allocating.
    unsafe {
        if (*ARENA.0.get()).try_lock().is_err() {
            ARENA.0.get().write(Mutex::new(Dlmalloc::new_with_allocator(Pages)));
            GENERATION.fetch_add(1, Ordering::Relaxed);
        }
    }
}

// SAFETY: dlmalloc meets the requirements, and gets back only its own allocations.
unsafe impl GlobalAlloc for Heap {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the layout is valid, and the allocation has room for the further byte.
        unsafe {
            let start = with_arena(|arena| arena.malloc(layout.size() + 1, layout.align()));
            if !start.is_null() {
                start.add(layout.size()).write(GENERATION.load(Ordering::Relaxed));
            }
            start
        }
    }

    unsafe fn dealloc(&self, start: *mut u8, layout: Layout) {
        // SAFETY: `alloc` has returned the pointer for this layout.
        unsafe {
            if start.add(layout.size()).read() == GENERATION.load(Ordering::Relaxed) {
                with_arena(|arena| arena.free(start, layout.size() + 1, layout.align()));
            }
        }
    }
}

/// The arena's source of memory.
struct Pages;

// SAFETY: the pages are new and zeroed, and are unmapped only on request.
unsafe impl dlmalloc::Allocator for Pages {
    fn alloc(&self, len: usize) -> (*mut u8, usize, u32) {
        let (protection, flags) =
            (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
        let Ok(start) = call!(SYS_mmap, 0, len, protection, flags, -1, 0) else {
            return (std::ptr::null_mut(), 0, 0);
        };
        // A leak checker must see the pointers to memory from `malloc`.
        sanitizers::root_registration().inspect(|register| register(start, len));
        (std::ptr::with_exposed_provenance_mut(start), len, 0)
    }

    fn remap(&self, _: *mut u8, _: usize, _: usize, _: bool) -> *mut u8 {
        std::ptr::null_mut()
    }

    fn free_part(&self, start: *mut u8, old_len: usize, len: usize) -> bool {
        self.free(start.wrapping_add(len), old_len - len)
    }

    fn free(&self, start: *mut u8, len: usize) -> bool {
        sanitizers::root_registration().is_none() && call!(SYS_munmap, start, len).is_ok()
    }

    fn can_release_part(&self, _: u32) -> bool {
        true
    }

    fn allocates_zeros(&self) -> bool {
        true
    }

    fn page_size(&self) -> usize {
        sys::page_bytes()
    }
}

//! The server's global allocator: mimalloc (decision 13).

use std::alloc::{GlobalAlloc, Layout};
use std::ffi::c_void;

/// `mi_malloc` aligns a block to this many bytes, unless the block is smaller than that.
const DEFAULT_ALIGN_BYTES: usize = 16;

#[link(name = "mimalloc")]
unsafe extern "C" {
    fn mi_malloc(size: usize) -> *mut c_void;
    fn mi_malloc_aligned(size: usize, alignment: usize) -> *mut c_void;
    fn mi_zalloc_aligned(size: usize, alignment: usize) -> *mut c_void;
    fn mi_realloc_aligned(p: *mut c_void, newsize: usize, alignment: usize) -> *mut c_void;
    fn mi_free(p: *mut c_void);
}

/// The size to request from the functions that take an alignment.
///
/// If the size is a multiple of the alignment, mimalloc 2.0.9 assumes that an ordinary block is
/// aligned. That holds only up to 128 bytes: `mi_malloc_aligned(256, 256)` can return an address
/// that ends in 0x80. An odd size makes mimalloc align the block explicitly.
const fn request_bytes(size: usize, align: usize) -> usize {
    if align > 128 { size | 1 } else { size }
}

struct Mimalloc;

#[global_allocator]
static GLOBAL: Mimalloc = Mimalloc;

// SAFETY: mimalloc returns null or an unused block with the requested size and alignment.
// Reallocation preserves the contents up to the smaller size, and leaves the old block intact if it
// fails. Any thread may free a block, and no function unwinds.
unsafe impl GlobalAlloc for Mimalloc {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.align() <= DEFAULT_ALIGN_BYTES && layout.align() <= layout.size() {
            // SAFETY: any size is valid, and the default alignment satisfies this layout.
            return unsafe { mi_malloc(layout.size()) }.cast();
        }
        let size = request_bytes(layout.size(), layout.align());
        // SAFETY: the alignment of a layout is a power of two.
        unsafe { mi_malloc_aligned(size, layout.align()) }.cast()
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let size = request_bytes(layout.size(), layout.align());
        // SAFETY: the alignment of a layout is a power of two.
        unsafe { mi_zalloc_aligned(size, layout.align()) }.cast()
    }

    unsafe fn dealloc(&self, ptr: *mut u8, _layout: Layout) {
        // SAFETY: the caller guarantees that `ptr` is a live block of this allocator.
        unsafe { mi_free(ptr.cast()) };
    }

    unsafe fn realloc(&self, ptr: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        let size = request_bytes(new_size, layout.align());
        // SAFETY: the caller guarantees that `ptr` is a live block of this allocator.
        unsafe { mi_realloc_aligned(ptr.cast(), size, layout.align()) }.cast()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    unsafe extern "C" {
        fn mi_is_in_heap_region(p: *const c_void) -> bool;
    }

    fn is_in_heap<T: ?Sized>(memory: &T) -> bool {
        // SAFETY: the call does not dereference the pointer.
        unsafe { mi_is_in_heap_region(std::ptr::from_ref(memory).cast()) }
    }

    #[test]
    fn allocations_come_from_mimalloc() {
        let mut grown = vec![1_u8; 10];
        grown.resize(100_000, 2);
        assert!(is_in_heap(Box::new(7_u64).as_ref()) && is_in_heap(grown.as_slice()));
        assert!(is_in_heap(vec![0_u64; 1000].as_slice()));
        let on_stack = 7_u64;
        assert!(!is_in_heap(&on_stack));
    }

    #[test]
    fn blocks_are_aligned_zeroed_and_preserved() {
        for size in [1, 2, 7, 8, 9, 16, 17, 24, 40, 100, 256, 512, 1024, 5000, 70_000, 2 << 20] {
            for align in [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 4096] {
                let layout = Layout::from_size_align(size, align).unwrap();
                let is_aligned = |ptr: *mut u8| !ptr.is_null() && ptr.addr().is_multiple_of(align);
                // SAFETY: no layout is empty, only initialised bytes are read, and each block is
                // freed once with its current layout.
                unsafe {
                    let (plain, zeroed) = (GLOBAL.alloc(layout), GLOBAL.alloc_zeroed(layout));
                    assert!(is_aligned(plain) && is_aligned(zeroed), "{layout:?}");
                    assert!(std::slice::from_raw_parts(zeroed, size).iter().all(|byte| *byte == 0));
                    plain.write_bytes(5, size);
                    let grown = GLOBAL.realloc(plain, layout, 2 * size);
                    assert!(is_aligned(grown), "{layout:?} after realloc");
                    assert!(std::slice::from_raw_parts(grown, size).iter().all(|byte| *byte == 5));
                    GLOBAL.dealloc(grown, Layout::from_size_align(2 * size, align).unwrap());
                    GLOBAL.dealloc(zeroed, layout);
                }
            }
        }
    }
}

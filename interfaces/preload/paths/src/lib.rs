//! `libbb_paths.so`, the path translator: the only code of Burstbay in a job that has a mount. It
//! turns `ime:` paths into paths on the mount, and brings the tasks of a launcher into that mount. It
//! has no client, no thread and no descriptor. See decision 76.

mod calls;
mod heap;
mod start;

#[global_allocator]
static HEAP: heap::Heap = heap::Heap;

/// The dynamic loader calls this before the program's `main`.
#[used]
#[unsafe(link_section = ".init_array")]
static CONSTRUCTOR: extern "C" fn() = construct;

extern "C" fn construct() {
    bb_interpose::keeping_errno(start::enter_mount);
    bb_interpose::keeping_errno(start::stay_out_of_containers);
}

/// AddressSanitizer refuses to start behind a preloaded library, also if a script has replaced the
/// launcher's `ASAN_OPTIONS`.
#[unsafe(no_mangle)]
extern "C" fn __asan_default_options() -> *const libc::c_char {
    c"verify_asan_link_order=0".as_ptr()
}

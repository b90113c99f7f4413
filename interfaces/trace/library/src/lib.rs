//! `libbb_trace.so`: times a program's file calls, and records them in a spool. Each function passes
//! its arguments on unchanged. See docs/users/trace.md.

#[macro_use]
mod wrap;

mod calls;
mod descriptors;
mod mappings;
mod observe;
mod path;
mod settings;
mod spool;
mod streams;

/// The dynamic loader calls this before the program's `main`.
#[used]
#[unsafe(link_section = ".init_array")]
static CONSTRUCTOR: extern "C" fn() = start;

extern "C" fn start() {
    let errno = bb_interpose::errno();
    calls::find_next();
    if settings::load() {
        spool::start();
        streams::wrap();
        // SAFETY: the function is async-signal-safe, and a preloaded library is never unloaded.
        unsafe { libc::pthread_atfork(None, Some(descriptors::distrust_offsets), Some(in_child)) };
    }
    // SAFETY: the call only clears the error of a failed lookup, which the program must not see.
    unsafe { libc::dlerror() };
    bb_interpose::set_errno(errno);
}

extern "C" fn in_child() {
    spool::leave_to_parent();
}

/// AddressSanitizer refuses to start behind a preloaded library, also if a script has replaced the
/// launcher's `ASAN_OPTIONS`.
#[unsafe(no_mangle)]
extern "C" fn __asan_default_options() -> *const libc::c_char {
    c"verify_asan_link_order=0".as_ptr()
}

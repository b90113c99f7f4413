//! `libbb_preload.so`: serves the paths under the buffer's mount point, and `ime:` paths, through
//! the client library. See docs/preload.md.

mod buffer;
mod connection;
mod file;
mod position;
mod stat_ahead;
mod token;

/// The dynamic loader calls this before the program's `main`.
#[used]
#[unsafe(link_section = ".init_array")]
static CONSTRUCTOR: extern "C" fn() = start;

extern "C" fn start() {
    let errno = bb_hosted::syscalls::errno();
    bb_intercept::install(Some(Box::new(buffer::Buffer::new())), Vec::new());
    bb_hosted::syscalls::set_errno(errno);
}

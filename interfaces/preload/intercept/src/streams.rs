//! Routes the I/O of glibc's streams through this library.
//!
//! stdio calls no replaceable function. It reaches the kernel through five entries of two exported
//! tables, one for byte streams and one for wide streams. Replacing those entries covers every
//! stream, including `stdout` after a `dup2`, and the C++ streams that are built on it.
//!
//! If the tables cannot be changed, stdio on a placeholder fails.

use std::sync::atomic::{AtomicBool, Ordering};

use bb_interpose::stdio::{self, Stream};
use libc::{c_int, c_void};

use crate::boundary::{bytes, bytes_mut, store};
use crate::table::{self, on_layered, on_placeholder};

/// `_IO_ERR_SEEN`.
const ERROR_SEEN: c_int = 0x20;
/// `_IO_NO_READS`, `_IO_NO_WRITES` and `_IO_IS_APPENDING`.
const NO_READS: c_int = 0x4;
const NO_WRITES: c_int = 0x8;
const IS_APPENDING: c_int = 0x1000;

/// fdopen(3) on a placeholder, with the `flags` of open(2). glibc accepts only a mode that the
/// kernel's descriptor permits, so the stream gets its real mode afterwards.
pub fn create(fd: c_int, flags: c_int) -> *mut libc::FILE {
    let appending = if flags & libc::O_APPEND == 0 { 0 } else { IS_APPENDING };
    let mode = match flags & libc::O_ACCMODE {
        libc::O_RDONLY => NO_WRITES,
        libc::O_WRONLY => NO_READS | appending,
        _ => appending,
    };
    // SAFETY: these are the function's types, and the stream is new.
    unsafe {
        let stream: *mut Stream = next!(fdopen(fd, c"w".as_ptr()));
        if !stream.is_null() {
            (*stream).flags = (*stream).flags & !NO_READS | mode;
            if mode == NO_READS | IS_APPENDING {
                seek(stream, 0, libc::SEEK_END);
            }
        }
        stream.cast()
    }
}

export! {
    // The tracer calls this before it puts its own functions in front of these.
    fn bb_redirect_streams() -> () {
        redirect();
    }
}

/// Replaces the entries, once. A process that never has such a descriptor is left alone.
pub fn redirect() {
    static IS_DONE: AtomicBool = AtomicBool::new(false);
    static LOCK: std::sync::Mutex<()> = std::sync::Mutex::new(());
    if IS_DONE.load(Ordering::Acquire) {
        return;
    }
    let _locked = LOCK.lock();
    let replacements = [
        (next_address!(_IO_file_read), read as *const ()),
        (next_address!(_IO_file_write), write as *const ()),
        (next_address!(_IO_file_seek), seek as *const ()),
        (next_address!(_IO_file_close), close as *const ()),
        (next_address!(_IO_file_stat), stat as *const ()),
    ];
    for entry in stdio::tables().into_iter().flatten() {
        let old = entry.load(Ordering::Relaxed);
        if let Some((_, new)) =
            replacements.iter().find(|(original, _)| old != 0 && *original == old)
        {
            stdio::overwrite(entry, new.expose_provenance());
        }
    }
    IS_DONE.store(true, Ordering::Release);
}

unsafe extern "C-unwind" fn read(stream: *mut Stream, out: *mut c_void, len: isize) -> isize {
    // SAFETY: glibc passes a stream and a buffer of this length.
    unsafe {
        let fd = (*stream).fd;
        on_layered(
            fd,
            || next!(_IO_file_read(stream, out, len)),
            |open| {
                open.read(fd, &mut [bytes_mut(out, len.cast_unsigned())?], None)
                    .map(usize::cast_signed)
            },
        )
    }
}

/// Returns the number of bytes written, also after an error.
unsafe extern "C-unwind" fn write(stream: *mut Stream, data: *const c_void, len: isize) -> isize {
    // SAFETY: glibc passes a locked stream and a buffer of this length.
    unsafe {
        let fd = (*stream).fd;
        if !table::has(fd) {
            return next!(_IO_file_write(stream, data, len));
        }
        let mut done = 0;
        while done < len {
            let (rest, rest_len) = (data.byte_offset(done), (len - done).cast_unsigned());
            let written = on_layered(
                fd,
                || next!(write(fd, rest, rest_len)),
                |open| {
                    open.write(fd, &[bytes(rest, rest_len)?], None, false).map(usize::cast_signed)
                },
            );
            if written <= 0 {
                (*stream).flags |= ERROR_SEEN;
                break;
            }
            done += written;
        }
        if (*stream).offset >= 0 {
            (*stream).offset += done as i64;
        }
        done
    }
}

unsafe extern "C-unwind" fn seek(stream: *mut Stream, distance: i64, whence: c_int) -> i64 {
    // SAFETY: glibc passes a stream.
    unsafe {
        let fd = (*stream).fd;
        crate::calls::seek(fd, distance, whence, || next!(_IO_file_seek(stream, distance, whence)))
    }
}

unsafe extern "C-unwind" fn close(stream: *mut Stream) -> c_int {
    // SAFETY: glibc passes a stream.
    unsafe { crate::calls::close_with((*stream).fd, || next!(_IO_file_close(stream))) }
}

unsafe extern "C-unwind" fn stat(stream: *mut Stream, out: *mut libc::stat) -> c_int {
    // SAFETY: glibc passes a stream and room for the result.
    unsafe {
        let fd = (*stream).fd;
        on_placeholder(fd, || next!(_IO_file_stat(stream, out)), |open| store(out, open.stat(fd)?))
    }
}

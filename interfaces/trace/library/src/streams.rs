//! Records the system calls of stdio, which calls no replaceable function. This library puts its
//! functions into glibc's tables, in front of those that are there.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use bb_interpose::next_address;
use bb_interpose::stdio::{self, Stream};
use bb_spool::Operation::{Read, Write};
use libc::{c_int, c_void};

use crate::{observe, settings};

/// The position of `__read` in `struct _IO_jump_t`. `__write`, `__seek` and `__close` follow it.
const FIRST: usize = 14;

type Transfer = unsafe extern "C-unwind" fn(*mut Stream, *mut c_void, isize) -> isize;
type Seek = unsafe extern "C-unwind" fn(*mut Stream, i64, c_int) -> i64;
type Close = unsafe extern "C-unwind" fn(*mut Stream) -> c_int;

static REPLACED: [AtomicUsize; 4] = [const { AtomicUsize::new(0) }; 4];

pub fn wrap() {
    if settings::get().is_none_or(|settings| settings.section.is_none()) {
        return;
    }
    // The preload library would not find glibc's functions afterwards.
    if let address @ 1.. = next_address!(bb_redirect_streams) {
        // SAFETY: this is the function's type.
        unsafe { std::mem::transmute::<usize, extern "C-unwind" fn()>(address)() };
    }
    let own = [read as *const (), write as *const (), seek as *const (), close as *const ()];
    for table in stdio::tables() {
        for ((entry, replaced), own) in table.iter().skip(FIRST).zip(&REPLACED).zip(own) {
            let present = entry.load(Relaxed);
            if [0, present].contains(&replaced.load(Relaxed)) {
                replaced.store(present, Relaxed);
                stdio::overwrite(entry, own.expose_provenance());
            }
        }
    }
}

unsafe extern "C-unwind" fn read(stream: *mut Stream, out: *mut c_void, len: isize) -> isize {
    // SAFETY: glibc passes the arguments of the replaced function.
    unsafe {
        let next = std::mem::transmute::<usize, Transfer>(REPLACED[0].load(Relaxed));
        observe::transfer(Read, (*stream).fd, -1, len.cast_unsigned(), || next(stream, out, len))
    }
}

/// glibc's function repeats a short write, and returns the bytes written also after an error.
unsafe extern "C-unwind" fn write(stream: *mut Stream, data: *mut c_void, len: isize) -> isize {
    // SAFETY: glibc passes the arguments of the replaced function.
    unsafe {
        let next = std::mem::transmute::<usize, Transfer>(REPLACED[1].load(Relaxed));
        observe::on_descriptor(
            Write,
            (*stream).fd,
            || next(stream, data, len),
            |event, descriptor, done| {
                if done < len {
                    event.errno = u16::try_from(bb_interpose::errno()).unwrap_or(u16::MAX);
                }
                observe::describe_transfer(event, descriptor, -1, len.cast_unsigned(), done as i64);
            },
        )
    }
}

unsafe extern "C-unwind" fn seek(stream: *mut Stream, distance: i64, whence: c_int) -> i64 {
    // SAFETY: glibc passes the arguments of the replaced function.
    unsafe {
        let next = std::mem::transmute::<usize, Seek>(REPLACED[2].load(Relaxed));
        observe::seek((*stream).fd, || next(stream, distance, whence))
    }
}

unsafe extern "C-unwind" fn close(stream: *mut Stream) -> c_int {
    // SAFETY: glibc passes the argument of the replaced function.
    unsafe {
        let next = std::mem::transmute::<usize, Close>(REPLACED[3].load(Relaxed));
        observe::close((*stream).fd, || next(stream))
    }
}

//! Replaces libc's `fsync` and `ftruncate`, which would succeed on a descriptor's memfd without any
//! effect on its file. Other descriptors go to the next definition.

use std::ffi::CStr;
use std::sync::OnceLock;

use libc::{c_int, c_void, off_t};

use crate::ffi_boundary::guard;
use crate::{calls, memfd, syscalls};

/// A thread can be cancelled within these calls, which unwinds its stack.
type Fsync = unsafe extern "C-unwind" fn(c_int) -> c_int;
type Truncate = unsafe extern "C-unwind" fn(c_int, off_t) -> c_int;

/// Unlike the table of files, this is safe in a signal handler.
fn is_buffer_file(fd: c_int) -> bool {
    let errno = syscalls::errno();
    let is_ours =
        memfd::stat(fd).is_ok_and(|stat| stat.is_some_and(|stat| memfd::is_ours(fd, &stat)));
    syscalls::set_errno(errno);
    is_ours
}

/// The definition that this library hides. There is none if libc comes first.
fn next(name: &CStr) -> *mut c_void {
    // SAFETY: the name is a C string.
    unsafe { libc::dlsym(libc::RTLD_NEXT, name.as_ptr()) }
}

fn sync(fd: c_int, name: &CStr, hidden: &OnceLock<Option<Fsync>>) -> c_int {
    // SAFETY: a function of this name has this type.
    let find = || unsafe { std::mem::transmute::<*mut c_void, Option<Fsync>>(next(name)) };
    match hidden.get_or_init(find).filter(|_| !is_buffer_file(fd)) {
        // SAFETY: the function accepts any descriptor.
        Some(hidden) => unsafe { hidden(fd) },
        None => guard(-1, || calls::fsync(fd)),
    }
}

fn truncate(fd: c_int, len: off_t, name: &CStr, hidden: &OnceLock<Option<Truncate>>) -> c_int {
    // SAFETY: a function of this name has this type.
    let find = || unsafe { std::mem::transmute::<*mut c_void, Option<Truncate>>(next(name)) };
    match hidden.get_or_init(find).filter(|_| !is_buffer_file(fd)) {
        // SAFETY: the function accepts any arguments.
        Some(hidden) => unsafe { hidden(fd, len) },
        None => guard(-1, || calls::ftruncate(fd, len)),
    }
}

#[unsafe(no_mangle)]
extern "C-unwind" fn fsync(fd: c_int) -> c_int {
    static HIDDEN: OnceLock<Option<Fsync>> = OnceLock::new();
    sync(fd, c"fsync", &HIDDEN)
}

#[unsafe(no_mangle)]
extern "C-unwind" fn fdatasync(fd: c_int) -> c_int {
    static HIDDEN: OnceLock<Option<Fsync>> = OnceLock::new();
    sync(fd, c"fdatasync", &HIDDEN)
}

#[unsafe(no_mangle)]
extern "C-unwind" fn ftruncate(fd: c_int, len: off_t) -> c_int {
    static HIDDEN: OnceLock<Option<Truncate>> = OnceLock::new();
    truncate(fd, len, c"ftruncate", &HIDDEN)
}

#[unsafe(no_mangle)]
extern "C-unwind" fn ftruncate64(fd: c_int, len: off_t) -> c_int {
    static HIDDEN: OnceLock<Option<Truncate>> = OnceLock::new();
    truncate(fd, len, c"ftruncate64", &HIDDEN)
}

//! The boundary between the program's code and this library's, and pointer arguments.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{Ordering, compiler_fence};

pub use bb_interpose::{Errno, Result, Status, Text, errno, fail, finish, set_errno};
use libc::c_int;

thread_local! {
    static IS_INSIDE: Cell<bool> = const { Cell::new(false) };
}

/// True while this thread runs the code of this library. Its calls then go to the kernel, as do
/// those of a signal handler that has interrupted it.
pub fn is_inside() -> bool {
    IS_INSIDE.get()
}

/// Marks this thread as inside the library. Returns the argument for [`leave`].
pub fn enter() -> bool {
    let was_inside = IS_INSIDE.replace(true);
    compiler_fence(Ordering::SeqCst);
    was_inside
}

/// Undoes [`enter`]. The handlers of deferred signals may run here.
pub fn leave(was_inside: bool) {
    if !was_inside {
        compiler_fence(Ordering::SeqCst);
        IS_INSIDE.set(false);
        crate::signals::deferred::deliver();
    }
}

unsafe extern "C" {
    fn pthread_setcancelstate(state: c_int, old: *mut c_int) -> c_int;
}

/// Runs the code of this library. It defers cancellation and signals, turns a panic into `EIO`, and
/// leaves `errno` as it was.
///
/// # Errors
/// The error of `call`.
pub fn inside<T>(call: impl FnOnce() -> Result<T>) -> Result<T> {
    const PTHREAD_CANCEL_DISABLE: c_int = 1;
    let (before, was_inside, mut cancel_state) = (errno(), enter(), 0);
    // SAFETY: the pointer is writable.
    unsafe { pthread_setcancelstate(PTHREAD_CANCEL_DISABLE, &raw mut cancel_state) };
    let result = catch_unwind(AssertUnwindSafe(call)).unwrap_or(Err(Errno(libc::EIO)));
    // SAFETY: the pointer may be null.
    unsafe { pthread_setcancelstate(cancel_state, std::ptr::null_mut()) };
    leave(was_inside);
    set_errno(before);
    result
}

/// Stores a call's result, and returns the status of success.
///
/// # Safety
/// `out` is null or writable.
pub unsafe fn store<T>(out: *mut T, value: T) -> Result<c_int> {
    if out.is_null() {
        return Err(Errno(libc::EFAULT));
    }
    // SAFETY: the caller's guarantee.
    unsafe { out.write(value) };
    Ok(0)
}

/// Checks a buffer argument, and returns an address that a slice may have.
fn buffer_start(start: *const libc::c_void, len: usize) -> Result<*mut u8> {
    match len {
        0 => Ok(std::ptr::dangling_mut()),
        _ if start.is_null() || isize::try_from(len).is_err() => Err(Errno(libc::EFAULT)),
        _ => Ok(start.cast_mut().cast()),
    }
}

/// # Safety
/// `start` is null, or has `len` bytes that are readable for `'a`.
pub unsafe fn bytes<'a>(start: *const libc::c_void, len: usize) -> Result<&'a [u8]> {
    // SAFETY: the caller's guarantee.
    Ok(unsafe { std::slice::from_raw_parts(buffer_start(start, len)?, len) })
}

/// # Safety
/// `start` is null, or has `len` bytes that are writable for `'a`.
pub unsafe fn bytes_mut<'a>(start: *mut libc::c_void, len: usize) -> Result<&'a mut [u8]> {
    // SAFETY: the caller's guarantee.
    Ok(unsafe { std::slice::from_raw_parts_mut(buffer_start(start, len)?, len) })
}

/// An offset or length argument, which must not be negative.
pub fn unsigned(value: i64) -> Result<u64> {
    u64::try_from(value).map_err(|_| Errno(libc::EINVAL))
}

/// Aborts the program, as `_FORTIFY_SOURCE` does, if a call would overflow its buffer.
pub fn check_capacity(len: usize, capacity: usize) {
    unsafe extern "C" {
        safe fn __chk_fail() -> !;
    }
    if len > capacity {
        __chk_fail();
    }
}

//! The FFI boundary. It converts results to return values and `errno`, converts panics to `EIO`,
//! and defers thread cancellation during a call.

use std::cell::{Cell, RefCell};
use std::ffi::CString;
use std::panic::{AssertUnwindSafe, catch_unwind};

use libc::c_int;

use crate::syscalls;

unsafe extern "C" {
    /// Not in the `libc` crate for Linux.
    fn pthread_setcancelstate(state: c_int, old: *mut c_int) -> c_int;
}

/// glibc and musl use the same value.
const PTHREAD_CANCEL_DISABLE: c_int = 1;

/// An errno(3) value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Errno(pub i32);

/// A result with an errno as its error.
pub type Result<T> = std::result::Result<T, Errno>;

thread_local! {
    static TEXT: RefCell<CString> = RefCell::default();
    static IN_CALL: Cell<bool> = const { Cell::new(false) };
}

impl From<bb_client::Error> for Errno {
    fn from(error: bb_client::Error) -> Self {
        tracing::debug!(%error, "call failed");
        set_error_text(&error.to_string());
        Self(error.errno())
    }
}

/// Stores the message of this thread's last error, for `bb_error_text`.
pub fn set_error_text(text: &str) {
    let text = CString::new(text.replace('\0', " ")).unwrap_or_default();
    // Fails harmlessly while the thread is exiting.
    let _ = TEXT.try_with(|slot| *slot.borrow_mut() = text);
}

/// Stores the message and returns the errno as an error.
pub fn fail<T>(errno: i32, text: &str) -> Result<T> {
    set_error_text(text);
    Err(Errno(errno))
}

/// The message of this thread's last error. It is valid until the thread's next call.
pub fn text() -> *const libc::c_char {
    TEXT.try_with(|slot| slot.borrow().as_ptr()).unwrap_or(c"".as_ptr())
}

/// Disables pthread_cancel(3) for this thread until it is dropped. The thread may be driving the
/// executor for other threads. The C library also cancels a thread by unwinding, which makes Rust
/// abort the process. A pending cancellation takes effect at the program's next cancellation point.
struct CancelGuard(c_int);

impl CancelGuard {
    fn begin() -> Self {
        let mut old = 0;
        // SAFETY: `old` is writable; there is no other condition.
        unsafe { pthread_setcancelstate(PTHREAD_CANCEL_DISABLE, &raw mut old) };
        Self(old)
    }
}

impl Drop for CancelGuard {
    fn drop(&mut self) {
        // SAFETY: as above.
        unsafe { pthread_setcancelstate(self.0, std::ptr::null_mut()) };
    }
}

/// True while this thread is inside an API call.
pub fn is_in_call() -> bool {
    IN_CALL.get()
}

/// Runs an API call. `errno` changes only if the call fails.
pub fn guard<R>(failed: R, call: impl FnOnce() -> Result<R>) -> R {
    let _uncancelled = CancelGuard::begin();
    let before = syscalls::errno();
    let was_in_call = IN_CALL.replace(true);
    let result = catch_unwind(AssertUnwindSafe(call));
    IN_CALL.set(was_in_call);
    match result {
        Ok(Ok(value)) => {
            syscalls::set_errno(before);
            value
        }
        Ok(Err(Errno(errno))) => {
            syscalls::set_errno(errno);
            failed
        }
        Err(_) => {
            set_error_text("internal error in the Burstbay client library");
            syscalls::set_errno(libc::EIO);
            failed
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_becomes_eio_and_success_preserves_errno() {
        syscalls::set_errno(libc::E2BIG);
        assert_eq!(guard(-1, || Ok(3)), 3);
        assert_eq!(syscalls::errno(), libc::E2BIG);
        assert_eq!(guard(-1, || Err(Errno(libc::ENOSPC))), -1);
        assert_eq!(syscalls::errno(), libc::ENOSPC);
        assert_eq!(guard(-1, || panic!("injected panic")), -1);
        assert_eq!(syscalls::errno(), libc::EIO);
    }
}

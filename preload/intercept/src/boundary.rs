//! The boundary to C: exporting functions, finding the replaced ones, `errno` and pointer
//! arguments.

use std::cell::Cell;
use std::ffi::CStr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicUsize, Ordering, compiler_fence};

use libc::{c_char, c_int};

/// Exports functions. `a | b` gives one function several names.
///
/// They can unwind because pthread_cancel(3) unwinds through a call that was passed on.
macro_rules! export {
    ($(fn $($name:ident)|+ ($($arguments:tt)*) -> $result:ty $body:block)*) => {
        $(export!(@names [$($name)+] ($($arguments)*) $result $body);)*
    };
    (@names [$($name:ident)+] $arguments:tt $result:ty $body:block) => {$(
        #[unsafe(no_mangle)]
        pub unsafe extern "C-unwind" fn $name $arguments -> $result {
            // Not every body needs the block below.
            let _needs_unsafe = $crate::boundary::trust_caller;
            // SAFETY: the C caller must meet the requirements in the function's manual page.
            unsafe {
                _needs_unsafe();
                $body
            }
        }
    )+};
}

/// The address of the next definition of a function, or 0.
macro_rules! next_address {
    ($name:ident) => {{
        static NEXT: $crate::boundary::Next =
            $crate::boundary::Next::new(concat!(stringify!($name), "\0"));
        NEXT.address()
    }};
}

/// Calls the next definition of a function, which is usually the C library's. The arguments and the
/// result must have that function's types.
macro_rules! next {
    ($name:ident($($argument:expr),*)) => {
        match next_address!($name) {
            0 => $crate::boundary::fail(libc::ENOSYS),
            address => std::mem::transmute::<
                usize,
                unsafe extern "C-unwind" fn($(next!(@any $argument)),*) -> _,
            >(address)($($argument),*),
        }
    };
    (@any $argument:expr) => { _ };
}

/// # Safety
/// The caller is the body of an exported function.
#[inline(always)]
pub const unsafe fn trust_caller() {}

/// A function that is looked up on first use.
pub struct Next {
    name: &'static str,
    address: AtomicUsize,
}

impl Next {
    /// `name` ends with a NUL.
    pub const fn new(name: &'static str) -> Self {
        Self { name, address: AtomicUsize::new(0) }
    }

    pub fn address(&self) -> usize {
        let mut address = self.address.load(Ordering::Relaxed);
        if address == 0 {
            // SAFETY: the name is a C string.
            address = unsafe { libc::dlsym(libc::RTLD_NEXT, self.name.as_ptr().cast()) } as usize;
            self.address.store(address, Ordering::Relaxed);
        }
        address
    }
}

/// An errno(3) value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Errno(pub i32);

/// A result with an errno as its error.
pub type Result<T> = std::result::Result<T, Errno>;

pub fn errno() -> i32 {
    // SAFETY: the address is always valid for the calling thread.
    unsafe { *libc::__errno_location() }
}

pub fn set_errno(errno: i32) {
    // SAFETY: as above.
    unsafe { *libc::__errno_location() = errno };
}

/// The return type of a C function.
pub trait Status: Copy + PartialEq {
    /// The value that reports a failure.
    const FAILED: Self;
}

impl Status for () {
    const FAILED: Self = ();
}

impl Status for c_int {
    const FAILED: Self = -1;
}

impl Status for i64 {
    const FAILED: Self = -1;
}

impl Status for isize {
    const FAILED: Self = -1;
}

impl<T> Status for *mut T {
    const FAILED: Self = std::ptr::null_mut();
}

/// Fails as a C function does.
pub fn fail<T: Status>(errno: i32) -> T {
    set_errno(errno);
    T::FAILED
}

/// Converts a result to that of a C function.
pub fn finish<T: Status>(result: Result<T>) -> T {
    result.unwrap_or_else(|Errno(errno)| fail(errno))
}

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

/// A string argument: null, or a C string that is valid during the call.
#[derive(Clone, Copy)]
#[repr(transparent)]
pub struct Text<'a>(Option<&'a c_char>);

impl<'a> Text<'a> {
    /// # Safety
    /// `text` is null, or a C string that is valid for `'a`.
    pub const unsafe fn from_ptr(text: *const c_char) -> Self {
        // SAFETY: the caller's guarantee.
        Self(unsafe { text.as_ref() })
    }

    pub fn get(self) -> Result<&'a CStr> {
        // SAFETY: the type's invariant.
        self.0.map(|start| unsafe { CStr::from_ptr(start) }).ok_or(Errno(libc::EFAULT))
    }

    pub fn bytes(self) -> Result<&'a [u8]> {
        self.get().map(CStr::to_bytes)
    }
}

impl<'a> From<&'a CStr> for Text<'a> {
    fn from(text: &'a CStr) -> Self {
        // SAFETY: a `CStr` is a C string.
        unsafe { Self::from_ptr(text.as_ptr()) }
    }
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

//! System calls that bypass the C library, whose functions may be replaced.

use std::ffi::{CStr, CString};

use libc::{c_int, c_long};

use crate::{Errno, Result};

/// Makes a system call. The result is a negated errno after a failure.
///
/// # Safety
/// As for that system call.
pub unsafe fn raw(number: c_long, arguments: [usize; 6]) -> isize {
    let [a, b, c, d, e, f] = arguments;
    let result;
    #[cfg(target_arch = "x86_64")]
    // SAFETY: this is the kernel's calling convention, and the caller answers for the call.
    unsafe {
        std::arch::asm!("syscall", inlateout("rax") number => result, in("rdi") a, in("rsi") b,
            in("rdx") c, in("r10") d, in("r8") e, in("r9") f, lateout("rcx") _, lateout("r11") _,
            options(nostack));
    }
    #[cfg(target_arch = "aarch64")]
    // SAFETY: as above.
    unsafe {
        std::arch::asm!("svc 0", in("x8") number, inlateout("x0") a => result, in("x1") b,
            in("x2") c, in("x3") d, in("x4") e, in("x5") f, options(nostack));
    }
    result
}

/// Converts the result of [`raw`].
pub fn decode(result: isize) -> Result<usize> {
    match i32::try_from(result) {
        Ok(negated @ -4095..0) => Err(Errno(-negated)),
        _ => Ok(result.cast_unsigned()),
    }
}

/// A value that can be passed in a register.
pub trait Word {
    /// The register's value.
    fn word(self) -> usize;
}

macro_rules! words {
    ($($type:ty),*) => {$(
        impl Word for $type {
            fn word(self) -> usize {
                usize::from_ne_bytes((self as i64).to_ne_bytes())
            }
        }
    )*};
}

words!(i32, u32, i64, u64, usize);

impl<T> Word for *const T {
    fn word(self) -> usize {
        self.expose_provenance()
    }
}

impl<T> Word for *mut T {
    fn word(self) -> usize {
        self.expose_provenance()
    }
}

/// Makes a system call whose pointer arguments are valid for it.
#[macro_export]
macro_rules! call {
    ($name:ident $(, $argument:expr)*) => {{
        let given: &[usize] = &[$($crate::sys::Word::word($argument)),*];
        let arguments = std::array::from_fn(|index| given.get(index).copied().unwrap_or(0));
        $crate::sys::checked(libc::$name, arguments)
    }};
}
pub use call;

/// The body of [`call`], which is the only caller.
pub fn checked(number: c_long, arguments: [usize; 6]) -> Result<usize> {
    // SAFETY: the callers pass only integers, C strings, and buffers that fit the call.
    decode(unsafe { raw(number, arguments) })
}

/// Converts a result that is known to be an `int`.
pub fn int(value: usize) -> c_int {
    c_int::try_from(value).unwrap_or(c_int::MAX)
}

/// An `int` argument of syscall(2). The upper half of its register is undefined.
pub const fn int_argument(word: usize) -> c_int {
    let [a, b, c, d, ..] = word.to_le_bytes();
    c_int::from_le_bytes([a, b, c, d])
}

/// A descriptor that is closed on drop.
pub struct Fd(pub c_int);

impl Fd {
    /// Passes the ownership to the program.
    pub fn release(self) -> c_int {
        std::mem::ManuallyDrop::new(self).0
    }
}

impl Drop for Fd {
    fn drop(&mut self) {
        let _ = call!(SYS_close, self.0);
    }
}

/// Fails with `EINVAL` if there is a NUL byte.
pub fn c_string(bytes: impl Into<Vec<u8>>) -> Result<CString> {
    CString::new(bytes).map_err(|_| Errno(libc::EINVAL))
}

/// open(2).
pub fn open(path: &CStr, flags: c_int, mode: u32) -> Result<Fd> {
    call!(SYS_openat, libc::AT_FDCWD, path.as_ptr(), flags, mode).map(|fd| Fd(int(fd)))
}

/// The link to a descriptor in /proc. /proc/self/fd is empty once the main thread has exited.
pub fn proc_path(fd: c_int) -> CString {
    CString::new(format!("/proc/thread-self/fd/{fd}")).unwrap_or_default()
}

/// memfd_create(2), closed on exec and with seals allowed.
pub fn memfd(name: &CStr) -> Result<Fd> {
    let flags = libc::MFD_CLOEXEC | libc::MFD_ALLOW_SEALING;
    call!(SYS_memfd_create, name.as_ptr(), flags).map(|fd| Fd(int(fd)))
}

/// fcntl(2) with an integer argument.
pub fn fcntl(fd: c_int, command: c_int, argument: c_int) -> Result<c_int> {
    call!(SYS_fcntl, fd, command, argument).map(int)
}

/// True if `fd` is open and lacks `FD_CLOEXEC`.
pub fn survives_exec(fd: c_int) -> bool {
    fcntl(fd, libc::F_GETFD, 0) == Ok(0)
}

/// fstatat(2).
pub fn stat_at(directory: c_int, path: &CStr, flags: c_int) -> Result<libc::stat> {
    // SAFETY: zeros are a valid `stat`.
    let mut stat: libc::stat = unsafe { std::mem::zeroed() };
    call!(SYS_newfstatat, directory, path.as_ptr(), &raw mut stat, flags).map(|_| stat)
}

/// fstat(2).
pub fn fstat(fd: c_int) -> Result<libc::stat> {
    stat_at(fd, c"", libc::AT_EMPTY_PATH)
}

/// readlink(2).
pub fn readlink(path: &CStr) -> Result<Vec<u8>> {
    let mut out = vec![0_u8; 4_096];
    let len = call!(SYS_readlinkat, libc::AT_FDCWD, path.as_ptr(), out.as_mut_ptr(), out.len())?;
    out.truncate(len);
    Ok(out)
}

/// The kernel's working directory.
pub fn getcwd() -> Result<Vec<u8>> {
    let mut out = vec![0_u8; 4_096];
    let len_with_nul = call!(SYS_getcwd, out.as_mut_ptr(), out.len())?;
    out.truncate(len_with_nul.saturating_sub(1));
    Ok(out)
}

/// A random number from the kernel.
pub fn random() -> Result<u64> {
    let mut value = 0_u64;
    call!(SYS_getrandom, &raw mut value, size_of::<u64>(), 0).map(|_| value)
}

/// True if `stat` describes a file of the type `kind`, such as `S_IFDIR`.
pub const fn is_kind(stat: &libc::stat, kind: u32) -> bool {
    stat.st_mode & libc::S_IFMT == kind
}

/// The size of a page of memory.
pub fn page_bytes() -> usize {
    // SAFETY: no preconditions.
    usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(4_096)
}

/// Converts a duration.
pub fn timespec(time: std::time::Duration) -> libc::timespec {
    libc::timespec { tv_sec: time.as_secs().cast_signed(), tv_nsec: time.subsec_nanos().into() }
}

/// Runs `call` with all signals blocked, except the two that glibc sends between its threads.
pub fn without_signals<T>(call: impl FnOnce() -> T) -> T {
    let (all, mut old) = (!(0b11_u64 << 31), 0_u64);
    let _ = call!(SYS_rt_sigprocmask, libc::SIG_BLOCK, &raw const all, &raw mut old, 8);
    let result = call();
    let _ = call!(SYS_rt_sigprocmask, libc::SIG_SETMASK, &raw const old, 0, 8);
    result
}

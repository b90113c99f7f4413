//! The functions of the C library that take a path. Each passes its arguments on, with a path on the
//! mount in place of an `ime:` path.
//!
//! All of those take at most six integers or pointers, and return one. On x86-64 and AArch64, a single
//! signature therefore fits them all, also the variadic `open`.

#![expect(invalid_runtime_symbol_definitions, reason = "`open` has that single signature")]

use std::ffi::CString;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use bb_hosted::ffi_boundary::{Errno, Result};
use bb_hosted::paths::has_prefix;
use bb_interpose::{Next, Text, errno, set_errno, sys};
use libc::{c_char, c_long};

use crate::start::VIEW;

type Words = [usize; 6];

/// The number of letters that `mkstemp` chooses.
const TEMPLATE_BYTES: usize = 6;

/// The way in which a function reports an error.
#[derive(Clone, Copy)]
enum Fails {
    MinusOne,
    Null,
    /// It returns the error number.
    Number,
    /// It is glob(3).
    NoMatch,
}

impl Fails {
    fn with(self, Errno(errno): Errno) -> usize {
        set_errno(errno);
        match self {
            Self::MinusOne => usize::MAX,
            Self::Null => 0,
            Self::Number => errno.unsigned_abs() as usize,
            Self::NoMatch => libc::GLOB_NOMATCH as usize,
        }
    }
}

fn mode_of(path: &Path) -> Result<u32> {
    let status = sys::c_string(path.as_os_str().as_bytes())
        .and_then(|path| sys::stat_at(libc::AT_FDCWD, &path, 0));
    status.map(|status| status.st_mode).map_err(|error| Errno(error.0))
}

/// The path on the mount, if the argument `word` has the prefix.
///
/// # Safety
/// `word` is null or the address of a C string.
unsafe fn translate(word: usize) -> Result<Option<CString>> {
    // SAFETY: the caller's guarantee.
    let path = unsafe { Text::from_ptr(word as *const c_char) }.bytes().unwrap_or_default();
    if !has_prefix(path) {
        return Ok(None);
    }
    let before = errno();
    let translated = VIEW.as_ref().ok_or(Errno(libc::ENOENT))?.translate(path, mode_of)?;
    set_errno(before);
    Ok(Some(translated))
}

/// Runs `call` with the paths at `positions` translated.
///
/// # Safety
/// Those arguments are null or C strings.
unsafe fn with_paths(
    mut words: Words,
    positions: &[usize],
    call: impl FnOnce(Words) -> Result<usize>,
) -> Result<usize> {
    let mut paths = [None, None];
    for (position, path) in positions.iter().zip(&mut paths) {
        // SAFETY: the caller's guarantee.
        *path = unsafe { translate(words[*position]) }?;
        if let Some(path) = path {
            words[*position] = path.as_ptr().expose_provenance();
        }
    }
    call(words)
}

/// Like [`with_paths`], for a template whose chosen letters the caller reads afterwards. They are
/// followed by as many bytes as the argument at `suffix` says.
///
/// # Safety
/// The first argument is a writable C string.
unsafe fn with_template(
    words: Words,
    suffix: &[usize],
    call: impl FnOnce(Words) -> Result<usize>,
) -> Result<usize> {
    // SAFETY: the caller's guarantee.
    let Some(path) = unsafe { translate(words[0]) }? else { return call(words) };
    let mut path = path.into_bytes_with_nul();
    let mut translated = words;
    translated[0] = path.as_mut_ptr().expose_provenance();
    let result = call(translated)?;
    let suffix_bytes =
        suffix.first().map_or(0, |at| sys::int_argument(words[*at]).unsigned_abs() as usize);
    let start = words[0] as *mut c_char;
    // SAFETY: as above.
    let template = unsafe { std::slice::from_raw_parts_mut(start.cast(), libc::strlen(start)) };
    let chosen = path.iter().rev().skip(1).take(TEMPLATE_BYTES + suffix_bytes);
    for (own, letter) in template.iter_mut().rev().zip(chosen) {
        *own = *letter;
    }
    // `mkdtemp` returns its argument.
    Ok(if result == translated[0] { words[0] } else { result })
}

/// # Safety
/// The arguments are those of the function.
unsafe fn call_at(address: usize, [a, b, c, d, e, f]: Words) -> Result<usize> {
    type Function = unsafe extern "C-unwind" fn(usize, usize, usize, usize, usize, usize) -> usize;
    match address {
        0 => Err(Errno(libc::ENOSYS)),
        // SAFETY: see the module's comment.
        address => Ok(unsafe { std::mem::transmute::<usize, Function>(address)(a, b, c, d, e, f) }),
    }
}

/// Exports functions that `$with` calls with the given positions of their arguments.
macro_rules! export {
    ($($fails:ident, $with:ident $positions:tt: $($name:ident)+;)*) => {$($(
        #[unsafe(no_mangle)]
        unsafe extern "C-unwind" fn $name(
            a: usize, b: usize, c: usize, d: usize, e: usize, f: usize
        ) -> usize {
            static NEXT: Next = Next::new(concat!(stringify!($name), "\0"));
            let next = NEXT.address_of_any_version();
            let words = [a, b, c, d, e, f];
            // SAFETY: the C caller must meet the requirements in the function's manual page.
            let result = unsafe { $with(words, &$positions, |all| call_at(next, all)) };
            result.unwrap_or_else(|error| Fails::$fails.with(error))
        }
    )+)*};
}

export! {
    MinusOne, with_paths [0]:
        open open64 __open __open64 __open_2 __open64_2 creat creat64 truncate truncate64
        stat stat64 lstat lstat64 statfs statfs64 statvfs statvfs64 pathconf
        access euidaccess eaccess readlink __readlink_chk chdir scandir scandir64
        chmod lchmod chown lchown utime utimes lutimes
        mkdir mknod mkfifo unlink rmdir remove
        getxattr lgetxattr setxattr lsetxattr listxattr llistxattr removexattr lremovexattr;
    MinusOne, with_paths [1]:
        openat openat64 __openat_2 __openat64_2 fstatat fstatat64 statx faccessat
        __xstat __xstat64 __lxstat __lxstat64 __xmknod readlinkat __readlinkat_chk
        scandirat scandirat64 fchmodat fchownat utimensat futimesat
        mkdirat mknodat mkfifoat unlinkat symlink inotify_add_watch;
    MinusOne, with_paths [2]: __fxstatat __fxstatat64 __xmknodat symlinkat;
    MinusOne, with_paths [0, 1]: link rename;
    MinusOne, with_paths [1, 3]: linkat renameat renameat2;
    Null, with_paths [0]:
        fopen fopen64 freopen freopen64 opendir canonicalize_file_name __realpath_chk;
    Number, with_paths [1]: posix_spawn_file_actions_addchdir_np;
    Number, with_paths [2]: posix_spawn_file_actions_addopen;
    MinusOne, with_template []: mkstemp mkstemp64 mkostemp mkostemp64;
    MinusOne, with_template [1]: mkstemps mkstemps64 mkostemps mkostemps64;
    Null, with_template []: mkdtemp;
}

/// Before glibc 2.36, dlsym(3) finds a version of this function that needs a buffer.
#[unsafe(no_mangle)]
unsafe extern "C-unwind" fn realpath(path: usize, out: usize) -> usize {
    static WITH_BUFFER: Next = Next::new("realpath\0");
    static ALLOCATING: Next = Next::new("canonicalize_file_name\0");
    let next = if out == 0 { ALLOCATING.address() } else { WITH_BUFFER.address() };
    // SAFETY: the C caller must meet the requirements in the function's manual page.
    let result = unsafe { with_paths([path, out, 0, 0, 0, 0], &[0], |all| call_at(next, all)) };
    result.unwrap_or_else(|error| Fails::Null.with(error))
}

/// For the same reason, this names the version that matches dangling symbolic links.
#[unsafe(no_mangle)]
unsafe extern "C-unwind" fn glob(
    pattern: usize,
    flags: usize,
    on_error: usize,
    out: usize,
) -> usize {
    // SAFETY: the names are C strings, and the C caller must meet the requirements of glob(3).
    let result = unsafe {
        let next = libc::dlvsym(libc::RTLD_NEXT, c"glob".as_ptr(), c"GLIBC_2.27".as_ptr());
        let words = [pattern, flags, on_error, out, 0, 0];
        with_paths(words, &[0], |all| call_at(next.expose_provenance(), all))
    };
    result.unwrap_or_else(|error| Fails::NoMatch.with(error))
}

#[unsafe(no_mangle)]
unsafe extern "C-unwind" fn glob64(
    pattern: usize,
    flags: usize,
    on_error: usize,
    out: usize,
) -> usize {
    // SAFETY: on 64-bit machines, the two functions are the same.
    unsafe { glob(pattern, flags, on_error, out) }
}

/// Programs use syscall(2) for the calls that older C libraries lack.
#[unsafe(no_mangle)]
#[expect(clippy::many_single_char_names, reason = "the arguments have no meaning of their own")]
unsafe extern "C-unwind" fn syscall(
    number: c_long,
    a: usize,
    b: usize,
    c: usize,
    d: usize,
    e: usize,
    f: usize,
) -> usize {
    let positions: &[usize] = match number {
        libc::SYS_statx => &[1],
        libc::SYS_renameat2 => &[1, 3],
        _ => &[],
    };
    // An allocator calls this during its start, when dlsym(3) must not allocate.
    // SAFETY: the caller passes the arguments of that system call.
    let call = |words| sys::decode(unsafe { sys::raw(number, words) }).map_err(|why| Errno(why.0));
    // SAFETY: as above.
    let result = unsafe { with_paths([a, b, c, d, e, f], positions, call) };
    result.unwrap_or_else(|error| Fails::MinusOne.with(error))
}

bb_interpose::export! {
    fn getgroups(capacity: libc::c_int, groups: *mut libc::gid_t) -> libc::c_int {
        let count: libc::c_int = bb_interpose::next!(getgroups(capacity, groups));
        bb_hosted::credentials::restore_groups(count, capacity, groups);
        count
    }
}

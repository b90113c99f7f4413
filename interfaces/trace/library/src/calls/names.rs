//! Calls on paths, and on directories.

use bb_interpose::Text;
use bb_spool::Operation::{
    Access, Link, List, Mkdir, Remove, Rename, SetAttributes, Stat, Truncate,
};
use libc::{AT_FDCWD, DIR, FILE, c_int, c_uint, c_void, mode_t, off_t};

use crate::observe::{self, on_descriptor, on_path, on_range, on_sized_path};

type Out = *mut c_void;

wrap! {
    fn open | open64 | __open | __open64(path: Text<'_>, flags: c_int, mode: mode_t) -> c_int =
        |next| opened(AT_FDCWD, path, next);
    fn __open_2 | __open64_2 | creat | creat64(path: Text<'_>, flags: c_int) -> c_int =
        |next| opened(AT_FDCWD, path, next);
    fn openat | openat64(at: c_int, path: Text<'_>, flags: c_int, mode: mode_t) -> c_int =
        |next| opened(at, path, next);
    fn __openat_2 | __openat64_2(at: c_int, path: Text<'_>, flags: c_int) -> c_int =
        |next| opened(at, path, next);
    fn mkstemp | mkstemp64(template: *mut libc::c_char) -> c_int =
        |next| opened(AT_FDCWD, Text::from_ptr(template), next);
    fn mkostemp | mkostemp64 | mkstemps | mkstemps64(template: *mut libc::c_char, more: c_int) -> c_int =
        |next| opened(AT_FDCWD, Text::from_ptr(template), next);
    fn mkostemps | mkostemps64(template: *mut libc::c_char, len: c_int, flags: c_int) -> c_int =
        |next| opened(AT_FDCWD, Text::from_ptr(template), next);
    fn fopen | fopen64(path: Text<'_>, mode: Text<'_>) -> *mut FILE =
        |next| observe::open(AT_FDCWD, path, next, |stream| libc::fileno(stream));
    fn freopen | freopen64(path: Text<'_>, mode: Text<'_>, stream: *mut FILE) -> *mut FILE =
        |next| observe::open(AT_FDCWD, path, next, |stream| libc::fileno(stream));

    fn opendir(path: Text<'_>) -> *mut DIR =
        |next| observe::open(AT_FDCWD, path, next, |directory| libc::dirfd(directory));
    fn readdir | readdir64(directory: *mut DIR) -> Out = |next| list(descriptor_of(directory), next);
    fn closedir(directory: *mut DIR) -> c_int = |next| observe::close(descriptor_of(directory), next);

    fn stat | stat64 | lstat | lstat64(path: Text<'_>, out: Out) -> c_int =
        |next| on_path(Stat, AT_FDCWD, path, next);
    fn fstat | fstat64(fd: c_int, out: Out) -> c_int = |next| on_range(Stat, fd, (0, 0), next);
    fn fstatat | fstatat64(at: c_int, path: Text<'_>, out: Out, flags: c_int) -> c_int =
        |next| on_path(Stat, at, path, next);
    fn statx(at: c_int, path: Text<'_>, flags: c_int, mask: c_uint, out: Out) -> c_int =
        |next| on_path(Stat, at, path, next);
    // Programs that were built for glibc before 2.33 call these.
    fn __xstat | __xstat64 | __lxstat | __lxstat64(version: c_int, path: Text<'_>, out: Out) -> c_int =
        |next| on_path(Stat, AT_FDCWD, path, next);
    fn __fxstat | __fxstat64(version: c_int, fd: c_int, out: Out) -> c_int =
        |next| on_range(Stat, fd, (0, 0), next);
    fn __fxstatat | __fxstatat64(
        version: c_int, at: c_int, path: Text<'_>, out: Out, flags: c_int
    ) -> c_int = |next| on_path(Stat, at, path, next);
    fn access | euidaccess | eaccess(path: Text<'_>, mode: c_int) -> c_int =
        |next| on_path(Access, AT_FDCWD, path, next);
    fn faccessat(at: c_int, path: Text<'_>, mode: c_int, flags: c_int) -> c_int =
        |next| on_path(Access, at, path, next);

    fn readlink | listxattr | llistxattr(path: Text<'_>, out: Out, len: usize) -> isize =
        |next| on_path(Stat, AT_FDCWD, path, next);
    fn readlinkat(at: c_int, path: Text<'_>, out: Out, len: usize) -> isize =
        |next| on_path(Stat, at, path, next);
    fn getxattr | lgetxattr(path: Text<'_>, name: Out, out: Out, len: usize) -> isize =
        |next| on_path(Stat, AT_FDCWD, path, next);
    fn fgetxattr(fd: c_int, name: Out, out: Out, len: usize) -> isize =
        |next| on_range(Stat, fd, (0, 0), next);
    fn flistxattr(fd: c_int, out: Out, len: usize) -> isize =
        |next| on_range(Stat, fd, (0, 0), next);

    fn chmod(path: Text<'_>, mode: mode_t) -> c_int =
        |next| on_path(SetAttributes, AT_FDCWD, path, next);
    fn chown | lchown(path: Text<'_>, uid: c_uint, gid: c_uint) -> c_int =
        |next| on_path(SetAttributes, AT_FDCWD, path, next);
    fn utime | utimes | lutimes(path: Text<'_>, times: Out) -> c_int =
        |next| on_path(SetAttributes, AT_FDCWD, path, next);
    fn setxattr | lsetxattr(path: Text<'_>, name: Out, value: Out, len: usize, flags: c_int) -> c_int =
        |next| on_path(SetAttributes, AT_FDCWD, path, next);
    fn fchmodat(at: c_int, path: Text<'_>, mode: mode_t, flags: c_int) -> c_int =
        |next| on_path(SetAttributes, at, path, next);
    fn fchownat(at: c_int, path: Text<'_>, uid: c_uint, gid: c_uint, flags: c_int) -> c_int =
        |next| on_path(SetAttributes, at, path, next);
    fn utimensat(at: c_int, path: Text<'_>, times: Out, flags: c_int) -> c_int =
        |next| on_path(SetAttributes, at, path, next);
    fn fchmod(fd: c_int, mode: mode_t) -> c_int = |next| on_range(SetAttributes, fd, (0, 0), next);
    fn fchown(fd: c_int, uid: c_uint, gid: c_uint) -> c_int =
        |next| on_range(SetAttributes, fd, (0, 0), next);
    fn futimens | futimes(fd: c_int, times: Out) -> c_int =
        |next| on_range(SetAttributes, fd, (0, 0), next);
    fn fsetxattr(fd: c_int, name: Out, value: Out, len: usize, flags: c_int) -> c_int =
        |next| on_range(SetAttributes, fd, (0, 0), next);

    fn truncate | truncate64(path: Text<'_>, size: off_t) -> c_int =
        |next| on_sized_path(Truncate, (AT_FDCWD, path), size, next);
    fn unlink | rmdir | remove(path: Text<'_>) -> c_int = |next| on_path(Remove, AT_FDCWD, path, next);
    fn unlinkat(at: c_int, path: Text<'_>, flags: c_int) -> c_int =
        |next| on_path(Remove, at, path, next);
    fn mkdir(path: Text<'_>, mode: mode_t) -> c_int = |next| on_path(Mkdir, AT_FDCWD, path, next);
    fn mkdirat(at: c_int, path: Text<'_>, mode: mode_t) -> c_int = |next| on_path(Mkdir, at, path, next);
    fn rename(from: Text<'_>, to: Text<'_>) -> c_int = |next| on_path(Rename, AT_FDCWD, from, next);
    fn renameat(at: c_int, from: Text<'_>, to_at: c_int, to: Text<'_>) -> c_int =
        |next| on_path(Rename, at, from, next);
    fn renameat2(at: c_int, from: Text<'_>, to_at: c_int, to: Text<'_>, flags: c_uint) -> c_int =
        |next| on_path(Rename, at, from, next);
    fn link | symlink(from: Text<'_>, to: Text<'_>) -> c_int = |next| on_path(Link, AT_FDCWD, to, next);
    fn symlinkat(text: Text<'_>, at: c_int, to: Text<'_>) -> c_int = |next| on_path(Link, at, to, next);
    fn linkat(from_at: c_int, from: Text<'_>, at: c_int, to: Text<'_>, flags: c_int) -> c_int =
        |next| on_path(Link, at, to, next);
}

/// readlink(2), without an event.
pub fn read_link(link: &std::ffi::CStr, out: &mut [std::mem::MaybeUninit<u8>]) -> isize {
    type ReadLink = unsafe extern "C" fn(*const libc::c_char, Out, usize) -> isize;
    // SAFETY: this is the function's type, and the buffer has this length.
    unsafe {
        std::mem::transmute::<usize, ReadLink>(readlink::NEXT.address())(
            link.as_ptr(),
            out.as_mut_ptr().cast(),
            out.len(),
        )
    }
}

fn opened(at: c_int, path: Text<'_>, call: impl FnOnce() -> c_int) -> c_int {
    observe::open(at, path, call, |fd| fd)
}

/// # Safety
/// `directory` is null or open.
unsafe fn descriptor_of(directory: *mut DIR) -> c_int {
    // SAFETY: the caller's guarantee.
    if directory.is_null() { -1 } else { unsafe { libc::dirfd(directory) } }
}

/// The end of a listing looks like a failure.
fn list(fd: c_int, call: impl FnOnce() -> Out) -> Out {
    on_descriptor(List, fd, call, |event, _, _| event.errno = 0)
}

//! Changes of mode, owner, times and size, and extended attributes.

use libc::{
    AT_FDCWD, AT_SYMLINK_NOFOLLOW, c_int, c_void, gid_t, mode_t, off_t, timespec, timeval, uid_t,
};

use super::done;
use crate::boundary::{Errno, Result, Status, Text, bytes, bytes_mut, unsigned};
use crate::file_system::{Changes, FileSystem, NewTime, Target};
use crate::locate::{Named, on_path};
use crate::mapped_copy;
use crate::process;
use crate::table::on_placeholder;

/// Exports the forms of a call on extended attributes: by path, on a link, and by descriptor.
macro_rules! export_xattr {
    ($(
        $path:ident $link:ident $fd:ident ($($argument:ident: $type:ty),*) -> $result:ty
            = $ours:ident;
    )*) => {$(
        export! {
            fn $path(path: Text<'_>, $($argument: $type),*) -> $result {
                let pass = |_, path: Text<'_>| next!($path(path $(, $argument)*));
                let named = Named::new(AT_FDCWD, path, 0);
                on_path(named, pass, |system, target| $ours(system, target, $($argument),*))
            }
            fn $link(path: Text<'_>, $($argument: $type),*) -> $result {
                let pass = |_, path: Text<'_>| next!($link(path $(, $argument)*));
                let named = Named::new(AT_FDCWD, path, AT_SYMLINK_NOFOLLOW);
                on_path(named, pass, |system, target| $ours(system, target, $($argument),*))
            }
            fn $fd(fd: c_int, $($argument: $type),*) -> $result {
                let pass = || next!($fd(fd $(, $argument)*));
                on_open(fd, pass, |system, target| $ours(system, target, $($argument),*))
            }
        }
    )*};
}

export_xattr! {
    getxattr lgetxattr fgetxattr(name: Text<'_>, out: *mut c_void, len: usize) -> isize = get;
    listxattr llistxattr flistxattr(out: *mut c_void, len: usize) -> isize = list;
    setxattr lsetxattr fsetxattr(name: Text<'_>, value: *const c_void, len: usize, flags: c_int)
        -> c_int = set;
    removexattr lremovexattr fremovexattr(name: Text<'_>) -> c_int = remove;
}

export! {
    fn chmod(path: Text<'_>, mode: mode_t) -> c_int {
        fchmodat(AT_FDCWD, path, mode, 0)
    }
    fn lchmod(path: Text<'_>, mode: mode_t) -> c_int {
        fchmodat(AT_FDCWD, path, mode, AT_SYMLINK_NOFOLLOW)
    }
    fn fchmodat(at: c_int, path: Text<'_>, mode: mode_t, flags: c_int) -> c_int {
        let pass = |at, path: Text<'_>| next!(fchmodat(at, path, mode, flags));
        change(Named::new(at, path, flags), pass, Ok(Changes::Mode(mode & 0o7777)))
    }
    fn fchmod(fd: c_int, mode: mode_t) -> c_int {
        change_open(fd, || next!(fchmod(fd, mode)), Ok(Changes::Mode(mode & 0o7777)))
    }

    fn chown(path: Text<'_>, uid: uid_t, gid: gid_t) -> c_int {
        fchownat(AT_FDCWD, path, uid, gid, 0)
    }
    fn lchown(path: Text<'_>, uid: uid_t, gid: gid_t) -> c_int {
        fchownat(AT_FDCWD, path, uid, gid, AT_SYMLINK_NOFOLLOW)
    }
    fn fchownat(at: c_int, path: Text<'_>, uid: uid_t, gid: gid_t, flags: c_int) -> c_int {
        let pass = |at, path: Text<'_>| next!(fchownat(at, path, uid, gid, flags));
        change(Named::new(at, path, flags), pass, Ok(Changes::Owner(uid, gid)))
    }
    fn fchown(fd: c_int, uid: uid_t, gid: gid_t) -> c_int {
        change_open(fd, || next!(fchown(fd, uid, gid)), Ok(Changes::Owner(uid, gid)))
    }

    fn utimensat(at: c_int, path: Text<'_>, times: Option<&[timespec; 2]>, flags: c_int) -> c_int {
        let pass = |at, path: Text<'_>| next!(utimensat(at, path, times, flags));
        change(Named::new(at, path, flags), pass, new_times(times))
    }
    fn futimens(fd: c_int, times: Option<&[timespec; 2]>) -> c_int {
        change_open(fd, || next!(futimens(fd, times)), new_times(times))
    }
    fn utimes(path: Text<'_>, times: Option<&[timeval; 2]>) -> c_int {
        utimensat(AT_FDCWD, path, times.map(precise).as_ref(), 0)
    }
    fn lutimes(path: Text<'_>, times: Option<&[timeval; 2]>) -> c_int {
        utimensat(AT_FDCWD, path, times.map(precise).as_ref(), AT_SYMLINK_NOFOLLOW)
    }
    fn futimes(fd: c_int, times: Option<&[timeval; 2]>) -> c_int {
        futimens(fd, times.map(precise).as_ref())
    }
    fn futimesat(at: c_int, path: Text<'_>, times: Option<&[timeval; 2]>) -> c_int {
        if path.get().is_err() {
            return futimes(at, times);
        }
        utimensat(at, path, times.map(precise).as_ref(), 0)
    }
    fn utime(path: Text<'_>, seconds: Option<&[libc::time_t; 2]>) -> c_int {
        let times = seconds.map(|both| both.map(|tv_sec| timespec { tv_sec, tv_nsec: 0 }));
        utimensat(AT_FDCWD, path, times.as_ref(), 0)
    }

    fn truncate | truncate64(path: Text<'_>, size: off_t) -> c_int {
        let pass = |_, path: Text<'_>| next!(truncate64(path, size));
        let status = on_path(Named::new(AT_FDCWD, path, 0), pass, |system, target| {
            system.change(target, Changes::Size(unsigned(size)?))?;
            if mapped_copy::any_shared() {
                mapped_copy::note_truncate(system.identify(target)?, unsigned(size)?)?;
            }
            Ok(0)
        });
        if status == 0 {
            crate::table::invalidate_layers();
        }
        status
    }
}

/// Like [`on_path`], for the file behind a descriptor.
fn on_open<T: Status>(
    fd: c_int,
    next: impl FnOnce() -> T,
    ours: impl FnOnce(&dyn FileSystem, &Target) -> Result<T>,
) -> T {
    on_placeholder(fd, next, |open| ours(process::file_system()?, &open.target()?))
}

fn change(
    named: Named<'_>,
    next: impl Fn(c_int, Text<'_>) -> c_int,
    changes: Result<Changes>,
) -> c_int {
    on_path(named, next, |system, target| system.change(target, changes?).map(done))
}

fn change_open(fd: c_int, next: impl FnOnce() -> c_int, changes: Result<Changes>) -> c_int {
    on_open(fd, next, |system, target| system.change(target, changes?).map(done))
}

/// Converts microseconds. An invalid value stays invalid.
fn precise(times: &[timeval; 2]) -> [timespec; 2] {
    times.map(|time| timespec { tv_sec: time.tv_sec, tv_nsec: time.tv_usec.saturating_mul(1_000) })
}

fn new_times(times: Option<&[timespec; 2]>) -> Result<Changes> {
    let convert = |time: Option<timespec>| match time.map(|time| (time.tv_sec, time.tv_nsec)) {
        None | Some((_, libc::UTIME_NOW)) => Ok(Some(NewTime::Now)),
        Some((_, libc::UTIME_OMIT)) => Ok(None),
        Some((seconds, ns @ 0..1_000_000_000)) => {
            Ok(Some(NewTime::At(seconds.saturating_mul(1_000_000_000).saturating_add(ns))))
        }
        Some(_) => Err(Errno(libc::EINVAL)),
    };
    Ok(Changes::Times(convert(times.map(|both| both[0]))?, convert(times.map(|both| both[1]))?))
}

/// Returns the length of `value`, and stores it unless `len` is 0.
///
/// # Safety
/// `out` is null or has `len` writable bytes.
unsafe fn deliver(value: &[u8], out: *mut c_void, len: usize) -> Result<isize> {
    if len > 0 {
        // SAFETY: the caller's guarantee.
        let out = unsafe { bytes_mut(out, len) }?;
        out.get_mut(..value.len()).ok_or(Errno(libc::ERANGE))?.copy_from_slice(value);
    }
    Ok(value.len().cast_signed())
}

/// # Safety
/// As for [`deliver`].
unsafe fn get(
    system: &dyn FileSystem,
    target: &Target,
    name: Text<'_>,
    out: *mut c_void,
    len: usize,
) -> Result<isize> {
    // SAFETY: the caller's guarantee.
    unsafe { deliver(&system.get_xattr(target, name.bytes()?)?, out, len) }
}

/// # Safety
/// As for [`deliver`].
unsafe fn list(
    system: &dyn FileSystem,
    target: &Target,
    out: *mut c_void,
    len: usize,
) -> Result<isize> {
    // SAFETY: the caller's guarantee.
    unsafe { deliver(&system.list_xattr(target)?, out, len) }
}

/// # Safety
/// `value` is null or has `len` readable bytes.
unsafe fn set(
    system: &dyn FileSystem,
    target: &Target,
    name: Text<'_>,
    value: *const c_void,
    len: usize,
    flags: c_int,
) -> Result<c_int> {
    // SAFETY: the caller's guarantee.
    let value = unsafe { bytes(value, len) }?;
    system.set_xattr(target, name.bytes()?, value, flags.cast_unsigned()).map(done)
}

fn remove(system: &dyn FileSystem, target: &Target, name: Text<'_>) -> Result<c_int> {
    system.remove_xattr(target, name.bytes()?).map(done)
}

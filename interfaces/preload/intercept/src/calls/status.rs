//! The `stat`, `statfs` and `access` families.

use libc::{AT_FDCWD, AT_SYMLINK_NOFOLLOW, c_int, c_long, c_uint};

use super::done;
use crate::boundary::{Errno, Result, Text, finish, store};
use crate::file_system::{FileSystem, Target};
use crate::locate::{Named, on_path};
use crate::table::{self, on_placeholder};
use crate::{process, sys};

export! {
    fn stat | stat64(path: Text<'_>, out: *mut libc::stat) -> c_int {
        fstatat(AT_FDCWD, path, out, 0)
    }
    fn lstat | lstat64(path: Text<'_>, out: *mut libc::stat) -> c_int {
        fstatat(AT_FDCWD, path, out, AT_SYMLINK_NOFOLLOW)
    }
    fn fstat | fstat64(fd: c_int, out: *mut libc::stat) -> c_int {
        on_placeholder(fd, || next_fstat(fd, out), |open| store(out, open.stat(fd)?))
    }
    fn fstatat | fstatat64(at: c_int, path: Text<'_>, out: *mut libc::stat, flags: c_int) -> c_int {
        if names_placeholder(at, path, flags) {
            return fstat(at, out);
        }
        let pass = |at, path: Text<'_>| next_fstatat(at, path, out, flags);
        on_path(Named::new(at, path, flags), pass, |system, target| {
            store(out, system.stat(target)?)
        })
    }
    // Programs that were built for glibc before 2.33 call these.
    fn __xstat | __xstat64(_version: c_int, path: Text<'_>, out: *mut libc::stat) -> c_int {
        fstatat(AT_FDCWD, path, out, 0)
    }
    fn __lxstat | __lxstat64(_version: c_int, path: Text<'_>, out: *mut libc::stat) -> c_int {
        fstatat(AT_FDCWD, path, out, AT_SYMLINK_NOFOLLOW)
    }
    fn __fxstat | __fxstat64(_version: c_int, fd: c_int, out: *mut libc::stat) -> c_int {
        fstat(fd, out)
    }
    fn __fxstatat | __fxstatat64(
        _version: c_int, at: c_int, path: Text<'_>, out: *mut libc::stat, flags: c_int
    ) -> c_int {
        fstatat(at, path, out, flags)
    }
    fn statx(
        at: c_int, path: Text<'_>, flags: c_int, mask: c_uint, out: *mut libc::statx
    ) -> c_int {
        let pass = |at, path: Text<'_>| next!(statx(at, path, flags, mask, out));
        let deliver = |stat: Result<libc::stat>| store(out, extended(&stat?));
        if names_placeholder(at, path, flags) {
            return on_placeholder(at, || pass(at, path), |open| deliver(open.stat(at)));
        }
        on_path(Named::new(at, path, flags), pass, |system, target| deliver(system.stat(target)))
    }

    fn statvfs | statvfs64(path: Text<'_>, out: *mut libc::statvfs) -> c_int {
        on_path(followed(path), |_, path| next!(statvfs64(path, out)), |system, target| {
            store(out, space(system, target)?)
        })
    }
    fn fstatvfs | fstatvfs64(fd: c_int, out: *mut libc::statvfs) -> c_int {
        on_placeholder(fd, || next!(fstatvfs64(fd, out)), |open| {
            store(out, process::file_system()?.statvfs(&open.target()?)?)
        })
    }
    fn statfs | statfs64(path: Text<'_>, out: *mut libc::statfs) -> c_int {
        on_path(followed(path), |_, path| next!(statfs64(path, out)), |system, target| {
            store(out, as_statfs(&space(system, target)?))
        })
    }
    fn fstatfs | fstatfs64(fd: c_int, out: *mut libc::statfs) -> c_int {
        on_placeholder(fd, || next!(fstatfs64(fd, out)), |open| {
            store(out, as_statfs(&process::file_system()?.statvfs(&open.target()?)?))
        })
    }
    // A memfd has Linux's usual limits, so `fpathconf` needs no replacement.
    fn pathconf(path: Text<'_>, name: c_int) -> c_long {
        on_path(followed(path), |_, path| next!(pathconf(path, name)), |system, target| {
            system.stat(target)?;
            let memfd = sys::memfd(c"limits")?;
            let value = libc::fpathconf(memfd.0, name);
            if value < 0 { Err(Errno(libc::EINVAL)) } else { Ok(value) }
        })
    }

    fn access(path: Text<'_>, mode: c_int) -> c_int {
        on_path(followed(path), |_, path| next!(access(path, mode)), |system, target| {
            check_access(system, target, mode)
        })
    }
    fn euidaccess | eaccess(path: Text<'_>, mode: c_int) -> c_int {
        on_path(followed(path), |_, path| next!(euidaccess(path, mode)), |system, target| {
            check_access(system, target, mode)
        })
    }
    fn faccessat(at: c_int, path: Text<'_>, mode: c_int, flags: c_int) -> c_int {
        let pass = |at, path: Text<'_>| next!(faccessat(at, path, mode, flags));
        on_path(Named::new(at, path, flags), pass, |system, target| {
            check_access(system, target, mode)
        })
    }
}

/// A path whose last symbolic link is followed.
pub const fn followed(path: Text<'_>) -> Named<'_> {
    Named::new(AT_FDCWD, path, 0)
}

/// True if the arguments name the placeholder `at` itself.
fn names_placeholder(at: c_int, path: Text<'_>, flags: c_int) -> bool {
    let is_empty = || path.bytes().unwrap_or_default().is_empty();
    flags & libc::AT_EMPTY_PATH != 0 && is_empty() && table::is_placeholder(at)
}

/// glibc has `fstatat` only from 2.33 on.
///
/// # Safety
/// `out` is null or writable.
unsafe fn next_fstatat(at: c_int, path: Text<'_>, out: *mut libc::stat, flags: c_int) -> c_int {
    // SAFETY: these are the function's types, and the caller answers for `out`.
    unsafe {
        if next_address!(fstatat64) != 0 {
            return next!(fstatat64(at, path, out, flags));
        }
        finish(path.get().and_then(|path| store(out, sys::stat_at(at, path, flags)?)))
    }
}

/// # Safety
/// `out` is null or writable.
unsafe fn next_fstat(fd: c_int, out: *mut libc::stat) -> c_int {
    if next_address!(fstat64) != 0 {
        // SAFETY: as in `next_fstatat`.
        return unsafe { next!(fstat64(fd, out)) };
    }
    finish(sys::call!(SYS_fstat, fd, out).map(sys::int))
}

fn extended(stat: &libc::stat) -> libc::statx {
    // SAFETY: zeros are a valid `statx`.
    let mut out: libc::statx = unsafe { std::mem::zeroed() };
    out.stx_mask = libc::STATX_BASIC_STATS;
    out.stx_blksize = u32::try_from(stat.st_blksize).unwrap_or(u32::MAX);
    out.stx_nlink = u32::try_from(stat.st_nlink).unwrap_or(u32::MAX);
    (out.stx_uid, out.stx_gid, out.stx_ino) = (stat.st_uid, stat.st_gid, stat.st_ino);
    out.stx_mode = u16::try_from(stat.st_mode).unwrap_or_default();
    (out.stx_size, out.stx_blocks) = (stat.st_size.cast_unsigned(), stat.st_blocks.cast_unsigned());
    for (time, seconds, ns) in [
        (&mut out.stx_atime, stat.st_atime, stat.st_atime_nsec),
        (&mut out.stx_mtime, stat.st_mtime, stat.st_mtime_nsec),
        (&mut out.stx_ctime, stat.st_ctime, stat.st_ctime_nsec),
    ] {
        (time.tv_sec, time.tv_nsec) = (seconds, u32::try_from(ns).unwrap_or_default());
    }
    (out.stx_rdev_major, out.stx_rdev_minor) =
        (libc::major(stat.st_rdev), libc::minor(stat.st_rdev));
    (out.stx_dev_major, out.stx_dev_minor) = (libc::major(stat.st_dev), libc::minor(stat.st_dev));
    out
}

fn space(system: &dyn FileSystem, target: &Target) -> Result<libc::statvfs> {
    system.stat(target).and_then(|_| system.statvfs(target))
}

/// Reports the type of a FUSE file system, which tells programs that others may change the files.
fn as_statfs(space: &libc::statvfs) -> libc::statfs {
    // SAFETY: zeros are a valid `statfs`.
    let mut out: libc::statfs = unsafe { std::mem::zeroed() };
    (out.f_type, out.f_namelen) = (libc::FUSE_SUPER_MAGIC, space.f_namemax.cast_signed());
    (out.f_bsize, out.f_frsize) = (space.f_bsize.cast_signed(), space.f_frsize.cast_signed());
    (out.f_blocks, out.f_bfree, out.f_bavail) = (space.f_blocks, space.f_bfree, space.f_bavail);
    (out.f_files, out.f_ffree) = (space.f_files, space.f_ffree);
    out
}

fn check_access(system: &dyn FileSystem, target: &Target, mode: c_int) -> Result<c_int> {
    if mode & !(libc::R_OK | libc::W_OK | libc::X_OK) != 0 {
        return Err(Errno(libc::EINVAL));
    }
    system.access(target, mode.cast_unsigned()).map(done)
}

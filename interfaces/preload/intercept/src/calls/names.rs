//! Creating, renaming and removing names.

use libc::{AT_FDCWD, c_int, c_uint, dev_t, mode_t};

use super::done;
use crate::boundary::{Errno, Result, Text, errno, finish};
use crate::locate::{Named, last_component, on_path, on_paths};
use crate::sys::{self, call};

export! {
    fn mkdir(path: Text<'_>, mode: mode_t) -> c_int {
        make_directory(AT_FDCWD, path, mode)
    }
    fn mkdirat(at: c_int, path: Text<'_>, mode: mode_t) -> c_int {
        make_directory(at, path, mode)
    }
    fn mknod(path: Text<'_>, mode: mode_t, device: dev_t) -> c_int {
        mknodat(AT_FDCWD, path, mode, device)
    }
    fn mknodat(at: c_int, path: Text<'_>, mode: mode_t, device: dev_t) -> c_int {
        let pass = |at, path: Text<'_>| next_mknodat(at, path, mode, device);
        on_path(Named::entry(at, path), pass, |system, target| {
            system.mknod(target, mode, device).map(done)
        })
    }
    fn __xmknod(_version: c_int, path: Text<'_>, mode: mode_t, device: &dev_t) -> c_int {
        mknodat(AT_FDCWD, path, mode, *device)
    }
    fn __xmknodat(
        _version: c_int, at: c_int, path: Text<'_>, mode: mode_t, device: &dev_t
    ) -> c_int {
        mknodat(at, path, mode, *device)
    }
    fn mkfifo(path: Text<'_>, mode: mode_t) -> c_int {
        mknodat(AT_FDCWD, path, mode | libc::S_IFIFO, 0)
    }
    fn mkfifoat(at: c_int, path: Text<'_>, mode: mode_t) -> c_int {
        mknodat(at, path, mode | libc::S_IFIFO, 0)
    }

    fn symlink(text: Text<'_>, path: Text<'_>) -> c_int {
        symlinkat(text, AT_FDCWD, path)
    }
    fn symlinkat(text: Text<'_>, at: c_int, path: Text<'_>) -> c_int {
        let pass = |at, path: Text<'_>| next!(symlinkat(text, at, path));
        on_path(Named::entry(at, path), pass, |system, target| {
            system.symlink(text.bytes()?, target).map(done)
        })
    }
    fn link(from: Text<'_>, to: Text<'_>) -> c_int {
        linkat(AT_FDCWD, from, AT_FDCWD, to, 0)
    }
    fn linkat(from_at: c_int, from: Text<'_>, to_at: c_int, to: Text<'_>, flags: c_int) -> c_int {
        let follows = flags & libc::AT_SYMLINK_FOLLOW != 0;
        let lookup = if follows { flags } else { flags | libc::AT_SYMLINK_NOFOLLOW };
        on_paths(
            [Named::new(from_at, from, lookup), Named::entry(to_at, to)],
            |[from, to]| next!(linkat(from.directory, from.path, to.directory, to.path, flags)),
            |system, [from, to]| system.link(from, to).map(done),
        )
    }

    fn rename(from: Text<'_>, to: Text<'_>) -> c_int {
        renameat2(AT_FDCWD, from, AT_FDCWD, to, 0)
    }
    fn renameat(from_at: c_int, from: Text<'_>, to_at: c_int, to: Text<'_>) -> c_int {
        renameat2(from_at, from, to_at, to, 0)
    }
    fn renameat2(
        from_at: c_int, from: Text<'_>, to_at: c_int, to: Text<'_>, flags: c_uint
    ) -> c_int {
        let pass = |[from, to]: [Named<'_>; 2]| match flags {
            0 => next!(renameat(from.directory, from.path, to.directory, to.path)),
            _ => next!(renameat2(from.directory, from.path, to.directory, to.path, flags)),
        };
        let names = [Named::entry(from_at, from), Named::entry(to_at, to)];
        on_paths(names, pass, |system, [old, new]| {
            check_name(from, libc::EBUSY).and(check_name(to, libc::EBUSY))?;
            system.rename(old, new, flags).map(done)
        })
    }

    fn unlink(path: Text<'_>) -> c_int {
        unlinkat(AT_FDCWD, path, 0)
    }
    fn rmdir(path: Text<'_>) -> c_int {
        unlinkat(AT_FDCWD, path, libc::AT_REMOVEDIR)
    }
    fn remove(path: Text<'_>) -> c_int {
        match unlink(path) {
            -1 if errno() == libc::EISDIR => rmdir(path),
            status => status,
        }
    }
    fn unlinkat(at: c_int, path: Text<'_>, flags: c_int) -> c_int {
        let pass = |at, path: Text<'_>| next!(unlinkat(at, path, flags));
        on_path(Named::entry(at, path).careful(false), pass, |system, target| match flags {
            0 => check_name(path, libc::EISDIR).and_then(|()| system.unlink(target)).map(done),
            libc::AT_REMOVEDIR => {
                let is_parent = last_component(path.bytes()?) == b"..";
                check_name(path, if is_parent { libc::ENOTEMPTY } else { libc::EINVAL })?;
                system.rmdir(target).map(done)
            }
            _ => Err(Errno(libc::EINVAL)),
        })
    }
}

pub fn make_directory(at: c_int, path: Text<'_>, mode: mode_t) -> c_int {
    on_path(
        Named::entry(at, path),
        // SAFETY: these are the function's types, and the path is null or a C string.
        |at, path| unsafe { next!(mkdirat(at, path, mode)) },
        |system, target| {
            if let Err(exists) = check_name(path, libc::EEXIST) {
                return system.stat(target).and(Err(exists));
            }
            system.mkdir(target, mode & 0o7777).map(done)
        },
    )
}

/// Fails with `errno` if the path ends with "." or "..". Its normalized form hides that.
fn check_name(path: Text<'_>, errno: i32) -> Result<()> {
    if matches!(last_component(path.bytes()?), b"." | b"..") { Err(Errno(errno)) } else { Ok(()) }
}

/// glibc has `mknodat` only from 2.33 on.
fn next_mknodat(at: c_int, path: Text<'_>, mode: mode_t, device: dev_t) -> c_int {
    if next_address!(mknodat) != 0 {
        // SAFETY: these are the function's types, and the path is null or a C string.
        return unsafe { next!(mknodat(at, path, mode, device)) };
    }
    finish(
        path.get()
            .and_then(|path| call!(SYS_mknodat, at, path.as_ptr(), mode, device))
            .map(sys::int),
    )
}

//! Closing, duplicating and controlling descriptors.

use libc::{c_int, c_uint, c_ulong};

use super::locks;
use crate::boundary::{Errno, Result, fail, finish, inside, is_inside, store};
use crate::description::Description;
use crate::process;
use crate::sys::{self, call};
use crate::table::{self, on_placeholder};

export! {
    fn close | __close(fd: c_int) -> c_int {
        close_with(fd, || next!(close(fd)))
    }
    fn close_range(first: c_uint, last: c_uint, flags: c_int) -> c_int {
        if flags != 0 || first > last {
            return next!(close_range(first, last, flags));
        }
        close_between(first, last, |first, last| next!(close_range(first, last, 0_i32)))
    }
    fn closefrom(first: c_int) -> () {
        close_between(first.max(0).cast_unsigned(), c_uint::MAX, close_all);
    }
    fn dup(old: c_int) -> c_int {
        share(old, next!(dup(old)))
    }
    fn dup2 | __dup2(old: c_int, new: c_int) -> c_int {
        replace(old, new, || next!(dup2(old, new)))
    }
    fn dup3(old: c_int, new: c_int, flags: c_int) -> c_int {
        replace(old, new, || next!(dup3(old, new, flags)))
    }
    fn fcntl | fcntl64 | __fcntl(fd: c_int, command: c_int, argument: usize) -> c_int {
        control(fd, command, argument)
    }
    fn ioctl(fd: c_int, request: c_ulong, argument: *mut c_int) -> c_int {
        let pass = || next!(ioctl(fd, request, argument));
        if matches!(request, libc::FIOCLEX | libc::FIONCLEX) {
            return pass();
        } else if matches!(request, libc::FICLONE | libc::FICLONERANGE)
            && !table::is_placeholder_else_bypass(fd)
        {
            return process::settled(pass);
        }
        on_placeholder(fd, pass, |open| device_control(open, fd, request, argument))
    }
}

fn is_reserved(fd: c_int) -> bool {
    let is_owned = || {
        let is_of_layer = process::layers().iter().any(|layer| layer.owns_descriptor(fd));
        Ok(is_of_layer || process::file_system()?.owns_descriptor(fd))
    };
    fd >= 0 && !is_inside() && inside(is_owned) == Ok(true)
}

/// Removes `fd` from the table and calls `close`. Fails with the error of a delayed write.
pub fn close_with(fd: c_int, close: impl FnOnce() -> c_int) -> c_int {
    if !table::has(fd) {
        return if is_reserved(fd) { fail(libc::EBADF) } else { close() };
    }
    let written_back = inside(|| table::verified(fd).map_or(Ok(()), |_| table::close(fd)));
    let status = close();
    finish(written_back.map(|()| status))
}

fn open_between(first: c_uint, last: c_uint) -> impl Iterator<Item = c_int> {
    let all = inside(|| Ok(process::open_descriptors())).unwrap_or_default();
    all.into_iter().filter(move |fd| (first..=last).contains(&fd.cast_unsigned()))
}

/// Closes a range, also on a kernel before 5.9.
fn close_all(first: c_uint, last: c_uint) -> c_int {
    if call!(SYS_close_range, first, last, 0).is_err() {
        open_between(first, last).map(sys::Fd).for_each(drop);
    }
    0
}

/// Calls `close` for each part of a range that has no descriptor of the file system itself.
fn close_between(
    mut first: c_uint,
    last: c_uint,
    close: impl Fn(c_uint, c_uint) -> c_int,
) -> c_int {
    let is_wanted = |fd: &c_int| (first..=last).contains(&fd.cast_unsigned());
    table::descriptors().filter(is_wanted).for_each(table::discard);
    for kept in open_between(first, last).filter(|fd| is_reserved(*fd)).map(c_int::cast_unsigned) {
        if kept > first && close(first, kept - 1) != 0 {
            return -1;
        }
        first = kept + 1;
    }
    if first <= last { close(first, last) } else { 0 }
}

/// Enters `new`, the result of duplicating `old`, into the table.
fn share(old: c_int, new: c_int) -> c_int {
    if new < 0 || !table::has(old) {
        return new;
    }
    let entered = inside(|| table::verified(old).map_or(Ok(()), |open| table::insert(new, open)));
    finish(entered.map(|()| new).inspect_err(|_| drop(sys::Fd(new))))
}

/// Runs a call that makes `new` a duplicate of `old`.
fn replace(old: c_int, new: c_int, duplicate: impl FnOnce() -> c_int) -> c_int {
    if old == new {
        return duplicate();
    }
    if table::has(new) && sys::fcntl(old, libc::F_GETFD, 0).is_ok() {
        table::discard(new);
    }
    share(old, duplicate())
}

/// # Safety
/// As for fcntl(2).
unsafe fn control(fd: c_int, command: c_int, argument: usize) -> c_int {
    // SAFETY: these are the function's types.
    let pass = || unsafe { next!(fcntl(fd, command, argument)) };
    match command {
        libc::F_DUPFD | libc::F_DUPFD_CLOEXEC => share(fd, pass()),
        libc::F_GETFD | libc::F_SETFD | libc::F_GETOWN | libc::F_SETOWN => pass(),
        libc::F_GETFL if !table::is_placeholder(fd) => pass(),
        libc::F_SETFL | libc::F_SETLEASE if !table::is_placeholder_else_bypass(fd) => pass(),
        _ if locks::is_lock_command(command) => table::around_lock(|| {
            if !table::is_placeholder_else_bypass(fd) {
                return pass();
            }
            // SAFETY: the argument of these commands is a `struct flock`.
            locks::control(fd, command, unsafe { (argument as *mut libc::flock).as_mut() })
        }),
        _ => on_placeholder(fd, pass, |open| match command {
            libc::F_GETFL => open.flags(fd),
            libc::F_SETFL => {
                open.set_flags(sys::int(argument & 0x7fff_ffff));
                Ok(0)
            }
            _ => Err(Errno(libc::EINVAL)),
        }),
    }
}

/// # Safety
/// As for ioctl(2).
unsafe fn device_control(
    open: &Description,
    fd: c_int,
    request: c_ulong,
    argument: *mut c_int,
) -> Result<c_int> {
    match request {
        libc::FIONREAD => {
            let left = open.origin(fd, libc::SEEK_END)? - open.origin(fd, libc::SEEK_CUR)?;
            // SAFETY: the argument of this request is an `int`.
            unsafe { store(argument, c_int::try_from(left.max(0)).unwrap_or(c_int::MAX)) }
        }
        libc::FIONBIO => {
            // SAFETY: as above.
            let is_on = *unsafe { argument.as_ref() }.ok_or(Errno(libc::EFAULT))? != 0;
            let others = open.flags(fd)? & !libc::O_NONBLOCK;
            open.set_flags(if is_on { others | libc::O_NONBLOCK } else { others });
            Ok(0)
        }
        libc::FICLONE | libc::FICLONERANGE => Err(Errno(libc::EOPNOTSUPP)),
        _ => Err(Errno(libc::ENOTTY)),
    }
}

//! Opening streams. [`crate::streams`] routes their I/O.

use std::cell::Cell;
use std::ffi::CStr;
use std::ptr::null_mut;

use libc::{AT_FDCWD, FILE, c_int};

use super::descriptors;
use super::open::{add_layers, named, open_target};
use crate::boundary::{Errno, Result, Text, errno, fail};
use crate::locate::on_path;
use crate::table::{self, on_placeholder};
use crate::{streams, sys};

export! {
    fn fopen | fopen64(path: Text<'_>, mode: Text<'_>) -> *mut FILE {
        open_stream(path, mode, |path| next!(fopen64(path, mode)), attach)
    }
    fn fdopen(fd: c_int, mode: Text<'_>) -> *mut FILE {
        if !table::is_placeholder(fd) {
            return next!(fdopen(fd, mode));
        }
        let flags = on_placeholder(fd, || fail(libc::EBADF), |open| {
            let (wanted, present) = (flags_of(mode)?, open.flags(fd)?);
            if ![libc::O_RDWR, wanted & libc::O_ACCMODE].contains(&(present & libc::O_ACCMODE)) {
                return Err(Errno(libc::EINVAL));
            }
            open.set_flags(present | wanted & libc::O_APPEND);
            Ok(wanted)
        });
        if flags < 0 { null_mut() } else { streams::create(fd, flags) }
    }
    fn freopen | freopen64(path: Text<'_>, mode: Text<'_>, stream: *mut FILE) -> *mut FILE {
        reopen(path, mode, stream)
    }
}

/// The flags of open(2) for a mode of fopen(3).
fn flags_of(mode: Text<'_>) -> Result<c_int> {
    let letters = mode.bytes()?.split(|byte| *byte == b',').next().unwrap_or_default();
    let mut flags = match letters.first() {
        Some(b'r') => libc::O_RDONLY,
        Some(b'w') => libc::O_WRONLY | libc::O_CREAT | libc::O_TRUNC,
        Some(b'a') => libc::O_WRONLY | libc::O_CREAT | libc::O_APPEND,
        _ => return Err(Errno(libc::EINVAL)),
    };
    for letter in letters {
        match letter {
            b'+' => flags = flags & !libc::O_ACCMODE | libc::O_RDWR,
            b'x' => flags |= libc::O_EXCL,
            b'e' => flags |= libc::O_CLOEXEC,
            _ => {}
        }
    }
    Ok(flags)
}

/// A mode without options. With "m", glibc would map the placeholder.
const fn plain_mode(flags: c_int) -> &'static CStr {
    match (flags & libc::O_ACCMODE, flags & libc::O_APPEND != 0) {
        (libc::O_RDONLY, _) => c"r",
        (libc::O_WRONLY, false) => c"w",
        (libc::O_WRONLY, true) => c"a",
        (_, false) => c"r+",
        (_, true) => c"a+",
    }
}

/// Calls `next` for a path of the kernel. Otherwise opens the file and calls `attach` with its
/// descriptor and flags. That runs outside this library's code, because stdio calls back into it.
fn open_stream(
    path: Text<'_>,
    mode: Text<'_>,
    next: impl Fn(Text<'_>) -> *mut FILE,
    attach: impl FnOnce(c_int, c_int) -> *mut FILE,
) -> *mut FILE {
    let Ok(flags) = flags_of(mode) else { return next(path) };
    let opened = Cell::new(None);
    let stream = on_path(
        named(AT_FDCWD, path, flags),
        |_, path| next(path),
        |system, target| {
            // `fdopen` cannot select a character set.
            if mode.bytes()?.contains(&b',') {
                return Err(Errno(libc::EINVAL));
            }
            opened.set(Some(open_target(system, target, flags, 0o666)?));
            Ok(null_mut())
        },
    );
    if !stream.is_null() {
        // SAFETY: the stream is open.
        add_layers(unsafe { libc::fileno(stream) });
    }
    opened.get().map_or(stream, |fd| attach(fd, flags))
}

/// Creates a stream on a new descriptor, or closes it.
fn attach(fd: c_int, flags: c_int) -> *mut FILE {
    // SAFETY: the descriptor has no other owner.
    unsafe {
        let stream = match table::is_placeholder(fd) {
            true => streams::create(fd, flags),
            false => next!(fdopen(fd, plain_mode(flags).as_ptr())),
        };
        if stream.is_null() {
            let errno = errno();
            descriptors::close(fd);
            return fail(errno);
        }
        stream
    }
}

/// # Safety
/// `stream` is open.
unsafe fn reopen(path: Text<'_>, mode: Text<'_>, stream: *mut FILE) -> *mut FILE {
    // SAFETY: these are the functions' types, and the caller answers for the stream.
    unsafe {
        let old = libc::fileno(stream);
        if table::has(old) {
            libc::fflush(stream);
        }
        let same_file =
            (path.get().is_err() && table::is_placeholder(old)).then(|| sys::proc_path(old));
        let replace = |path: Text<'_>, mode: Text<'_>| -> *mut FILE {
            // glibc replaces the descriptor without this library.
            table::discard(old);
            next!(freopen64(path, mode, stream))
        };
        let attach = |fd, flags| {
            let stream = replace(c"/dev/null".into(), plain_mode(flags).into());
            if !stream.is_null() {
                descriptors::dup3(fd, libc::fileno(stream), flags & libc::O_CLOEXEC);
                if flags & (libc::O_APPEND | libc::O_ACCMODE) == libc::O_APPEND | libc::O_WRONLY {
                    libc::fseek(stream, 0, libc::SEEK_END);
                }
            }
            descriptors::close(fd);
            stream
        };
        open_stream(
            same_file.as_deref().map_or(path, Text::from),
            mode,
            |path| replace(path, mode),
            attach,
        )
    }
}

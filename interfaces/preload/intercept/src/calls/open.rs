//! `open`, `creat`, and the functions that create temporary files.

use std::sync::Arc;

use libc::{AT_FDCWD, c_char, c_int, mode_t};

use crate::boundary::{Errno, Result, Text, errno, fail, inside, is_inside};
use crate::description::Description;
use crate::file_system::{FileSystem, Target};
use crate::locate::{Named, on_path};
use crate::placeholder::Placeholder;
use crate::{process, self_copy, signals, sys, table};

/// The number of names that `mkstemp` tries.
const TEMPORARY_ATTEMPTS: u32 = 1_000;
const TEMPLATE: &[u8] = b"XXXXXX";

export! {
    fn open | open64 | __open | __open64(path: Text<'_>, flags: c_int, mode: mode_t) -> c_int {
        open_at(AT_FDCWD, path, flags, mode)
    }
    fn openat | openat64(at: c_int, path: Text<'_>, flags: c_int, mode: mode_t) -> c_int {
        open_at(at, path, flags, mode)
    }
    fn __open_2 | __open64_2(path: Text<'_>, flags: c_int) -> c_int {
        open_without_mode(AT_FDCWD, path, flags)
    }
    fn __openat_2 | __openat64_2(at: c_int, path: Text<'_>, flags: c_int) -> c_int {
        open_without_mode(at, path, flags)
    }
    fn creat | creat64(path: Text<'_>, mode: mode_t) -> c_int {
        open_at(AT_FDCWD, path, libc::O_WRONLY | libc::O_CREAT | libc::O_TRUNC, mode)
    }
    fn mkstemp | mkstemp64(template: *mut c_char) -> c_int {
        temporary_file(template, 0, 0)
    }
    fn mkostemp | mkostemp64(template: *mut c_char, flags: c_int) -> c_int {
        temporary_file(template, 0, flags)
    }
    fn mkstemps | mkstemps64(template: *mut c_char, suffix_len: c_int) -> c_int {
        temporary_file(template, suffix_len, 0)
    }
    fn mkostemps | mkostemps64(template: *mut c_char, suffix_len: c_int, flags: c_int) -> c_int {
        temporary_file(template, suffix_len, flags)
    }
    fn mkdtemp(template: *mut c_char) -> *mut c_char {
        let create = |path: Text<'_>| super::names::make_directory(AT_FDCWD, path, 0o700);
        if with_unique_name(template, 0, create) == 0 { template } else { std::ptr::null_mut() }
    }
}

/// The path argument of an open with these flags.
pub fn named(at: c_int, path: Text<'_>, flags: c_int) -> Named<'_> {
    let is_exclusive = flags & (libc::O_CREAT | libc::O_EXCL) == libc::O_CREAT | libc::O_EXCL;
    let follows = flags & libc::O_NOFOLLOW == 0 && !is_exclusive;
    let lookup = if follows { 0 } else { libc::AT_SYMLINK_NOFOLLOW };
    Named::new(at, path, lookup)
        .careful(flags & libc::O_CREAT != 0 || flags & libc::O_TMPFILE == libc::O_TMPFILE)
}

pub fn open_at(at: c_int, path: Text<'_>, flags: c_int, mode: mode_t) -> c_int {
    on_path(
        named(at, path, flags),
        |at, path| {
            if self_copy::truncates_source(at, path, flags) {
                return fail(libc::EBUSY);
            }
            // SAFETY: these are the function's types, and the path is null or a C string.
            add_layers(unsafe { next!(openat(at, path, flags, mode)) })
        },
        |system, target| open_target(system, target, flags, mode),
    )
}

/// The form that `_FORTIFY_SOURCE` calls. The C library aborts if the flags need a mode.
fn open_without_mode(at: c_int, path: Text<'_>, flags: c_int) -> c_int {
    if flags & libc::O_CREAT != 0 || flags & libc::O_TMPFILE == libc::O_TMPFILE {
        // SAFETY: as in `open_at`.
        return unsafe { next!(__openat_2(at, path, flags)) };
    }
    open_at(at, path, flags, 0)
}

/// Offers a descriptor that the kernel has just opened to the layers, and returns it.
pub fn add_layers(fd: c_int) -> c_int {
    if fd >= 0 && !process::layers().is_empty() && !is_inside() {
        // A file that does not fit into the table works without its layers.
        let _ = inside(|| match Description::of_kernel_file(fd, false) {
            Some(description) => table::insert(fd, Arc::new(description)),
            None => table::close(fd),
        });
    }
    fd
}

/// Opens a file of the file system, and returns its descriptor. That is a placeholder, except for a
/// FIFO or a device, which the kernel's mount opens.
pub fn open_target(
    system: &dyn FileSystem,
    target: &Target,
    flags: c_int,
    mode: mode_t,
) -> Result<c_int> {
    self_copy::check_target(system, target, flags)?;
    let is_directory = flags & libc::O_TMPFILE == libc::O_DIRECTORY;
    let opened = match system.open(target, flags, mode & 0o7777) {
        Err(Errno(libc::EOPNOTSUPP)) if !is_directory && system.is_mounted() => {
            let path = sys::c_string(process::absolute(&system.current_path(target)?))?;
            return sys::open(&path, flags, mode).map(sys::Fd::release);
        }
        opened => opened?,
    };
    if opened.file.is_some() {
        // Even a reader has to leave the file to its children when a signal ends it.
        signals::arm()?;
    }
    let (fd, placeholder) = Placeholder::create(&opened, flags, &target.path)?;
    let description = Description::opened(Arc::new(placeholder), opened.file);
    if flags & (libc::O_TRUNC | libc::O_PATH) == libc::O_TRUNC {
        description.truncate_copies(0)?;
    }
    table::insert(fd.0, Arc::new(description))?;
    Ok(fd.release())
}

/// # Safety
/// `template` is a writable C string.
unsafe fn temporary_file(template: *mut c_char, suffix_len: c_int, flags: c_int) -> c_int {
    let flags = flags & !libc::O_ACCMODE | libc::O_RDWR | libc::O_CREAT | libc::O_EXCL;
    // SAFETY: the caller's guarantee.
    unsafe { with_unique_name(template, suffix_len, |path| open_at(AT_FDCWD, path, flags, 0o600)) }
}

/// Fills in `template` and calls `create`, until that does not fail with `EEXIST`.
///
/// # Safety
/// `template` is a writable C string.
unsafe fn with_unique_name(
    template: *mut c_char,
    suffix_len: c_int,
    create: impl Fn(Text<'_>) -> c_int,
) -> c_int {
    const LETTERS: &[u8] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789";
    // SAFETY: the caller's guarantee.
    let text = unsafe { Text::from_ptr(template) }.bytes().unwrap_or_default();
    let end = usize::try_from(suffix_len).ok().and_then(|len| text.len().checked_sub(len));
    let Some(start) = end.and_then(|end| text[..end].strip_suffix(TEMPLATE)).map(<[u8]>::len)
    else {
        return fail(libc::EINVAL);
    };
    for _ in 0..TEMPORARY_ATTEMPTS {
        let random = match sys::random() {
            Ok(random) => random.to_le_bytes(),
            Err(Errno(errno)) => return fail(errno),
        };
        let letters = random.map(|byte| LETTERS[usize::from(byte) % LETTERS.len()]);
        // SAFETY: the letters replace as many bytes within the string.
        let status = create(unsafe {
            template.add(start).copy_from(letters.as_ptr().cast(), TEMPLATE.len());
            Text::from_ptr(template)
        });
        if status >= 0 || errno() != libc::EEXIST {
            return status;
        }
    }
    fail(libc::EEXIST)
}

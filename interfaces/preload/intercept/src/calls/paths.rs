//! The working directory, and the functions that return paths.

use libc::{AT_FDCWD, c_char, c_int};

use super::done;
use super::status::followed;
use crate::boundary::{Errno, Result, Text, bytes_mut, check_capacity, finish, inside, is_inside};
use crate::description::Description;
use crate::file_system::{FileSystem, Target};
use crate::locate::{Named, canonical, named_descriptor, on_path};
use crate::table::{self, on_placeholder};
use crate::{process, working_directory};

/// The size of the buffer that `realpath` may be given.
const PATH_BUFFER_BYTES: usize = 4_096;

export! {
    fn chdir(path: Text<'_>) -> c_int {
        on_path(followed(path).careful(true), |_, path| changed(next!(chdir(path))), enter)
    }
    fn fchdir(fd: c_int) -> c_int {
        on_placeholder(fd, || changed(next!(fchdir(fd))), |open| {
            enter(process::file_system()?, &open.target()?)
        })
    }
    fn getcwd(out: *mut c_char, len: usize) -> *mut c_char {
        if !working_directory::is_inside() || is_inside() {
            return next!(getcwd(out, len));
        }
        finish(inside(|| deliver(&working_directory::path()?, out, len)))
    }
    fn __getcwd_chk(out: *mut c_char, len: usize, capacity: usize) -> *mut c_char {
        check_capacity(len, capacity);
        getcwd(out, len)
    }
    fn get_current_dir_name() -> *mut c_char {
        if working_directory::is_inside() {
            return getcwd(std::ptr::null_mut(), 0);
        }
        next!(get_current_dir_name())
    }

    fn readlink(path: Text<'_>, out: *mut c_char, len: usize) -> isize {
        readlinkat(AT_FDCWD, path, out, len)
    }
    fn readlinkat(at: c_int, path: Text<'_>, out: *mut c_char, len: usize) -> isize {
        if let Some(text) = proc_link(path) {
            return finish(truncated(&text, out, len));
        }
        let named = Named::new(at, path, libc::AT_SYMLINK_NOFOLLOW | libc::AT_EMPTY_PATH);
        on_path(named, |at, path| next!(readlinkat(at, path, out, len)), |system, target| {
            truncated(&system.readlink(target)?, out, len)
        })
    }
    fn __readlink_chk(path: Text<'_>, out: *mut c_char, len: usize, capacity: usize) -> isize {
        check_capacity(len, capacity);
        readlinkat(AT_FDCWD, path, out, len)
    }
    fn __readlinkat_chk(
        at: c_int, path: Text<'_>, out: *mut c_char, len: usize, capacity: usize
    ) -> isize {
        check_capacity(len, capacity);
        readlinkat(at, path, out, len)
    }

    fn realpath(path: Text<'_>, out: *mut c_char) -> *mut c_char {
        // Before glibc 2.36, dlsym(3) finds a version of `realpath` that needs a buffer.
        let pass = |_, path: Text<'_>| match out.is_null() {
            true => next!(canonicalize_file_name(path)),
            false => next!(realpath(path, out)),
        };
        on_path(followed(path), pass, |system, target| {
            system.stat(target)?;
            let len = if out.is_null() { 0 } else { PATH_BUFFER_BYTES };
            deliver(&canonical(system, target)?, out, len)
        })
    }
    fn __realpath_chk(path: Text<'_>, out: *mut c_char, capacity: usize) -> *mut c_char {
        check_capacity(PATH_BUFFER_BYTES, capacity);
        realpath(path, out)
    }
    fn canonicalize_file_name(path: Text<'_>) -> *mut c_char {
        realpath(path, std::ptr::null_mut())
    }
}

/// Follows a change of the kernel's working directory, and returns its status.
pub fn changed(status: c_int) -> c_int {
    if status == 0 && process::file_system().is_ok() && !is_inside() {
        let _ = inside(|| {
            working_directory::load();
            Ok(())
        });
    }
    status
}

fn enter(system: &dyn FileSystem, target: &Target) -> Result<c_int> {
    working_directory::enter(system, target).map(done)
}

/// The text of a link in /proc that the kernel would show as a placeholder or a stand-in.
fn proc_link(path: Text<'_>) -> Option<Vec<u8>> {
    let path = path.bytes().ok().filter(|path| !is_inside() && !path.starts_with(b"/dev/std"))?;
    if path == b"/proc/self/cwd" {
        return inside(|| Ok(working_directory::link_text())).ok()?;
    }
    let fd = named_descriptor(path).filter(|fd| table::is_placeholder(*fd))?;
    inside(|| Ok(table::get(fd).map(|open| path_of(&open)))).ok()?
}

/// The path of a placeholder. Programs start other paths with that of a directory, so it is current.
fn path_of(open: &Description) -> Vec<u8> {
    let current = || process::file_system()?.current_path(&open.target()?);
    match open.is_directory().then(current) {
        Some(Ok(path)) => process::absolute(&path),
        Some(Err(_)) => [open.path(), working_directory::DELETED].concat(),
        None => open.path().to_vec(),
    }
}

/// Stores as much of `text` as fits, without a NUL.
///
/// # Safety
/// `out` is null or has `len` writable bytes.
unsafe fn truncated(text: &[u8], out: *mut c_char, len: usize) -> Result<isize> {
    if len == 0 {
        return Err(Errno(libc::EINVAL));
    }
    let text = &text[..text.len().min(len)];
    // SAFETY: the caller's guarantee.
    unsafe { bytes_mut(out.cast(), text.len()) }?.copy_from_slice(text);
    Ok(text.len().cast_signed())
}

/// Stores `path` as getcwd(3) does, which allocates the result if `out` is null.
///
/// # Safety
/// `out` is null or has `len` writable bytes.
unsafe fn deliver(path: &[u8], out: *mut c_char, len: usize) -> Result<*mut c_char> {
    let needed = path.len() + 1;
    let len = if out.is_null() && len == 0 { needed } else { len };
    if len < needed {
        return Err(Errno(if len == 0 { libc::EINVAL } else { libc::ERANGE }));
    }
    // SAFETY: either buffer has room for the path and its NUL.
    unsafe {
        let out = if out.is_null() { libc::malloc(len).cast() } else { out };
        let bytes = bytes_mut(out.cast(), needed).map_err(|_| Errno(libc::ENOMEM))?;
        bytes[..path.len()].copy_from_slice(path);
        bytes[path.len()] = 0;
        Ok(out)
    }
}

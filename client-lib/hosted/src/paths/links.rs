//! Follows the symbolic links of a local path as far as a mount point. The cluster resolves the
//! rest, so nothing needs to be mounted there.

use std::ffi::CString;

use crate::ffi_boundary::{Errno, Result};
use crate::syscalls;

/// The kernel's limit for the symbolic links in one path.
pub const LINKS_MAX: u32 = 40;

/// A component of a path.
#[derive(Clone, Debug)]
pub struct Part {
    /// The name, or a pattern.
    pub name: Vec<u8>,
    /// False if the name comes from the working directory or a symbolic link. It is then never a
    /// pattern.
    pub typed: bool,
}

/// Joins components to an absolute path.
pub fn absolute(parts: &[Part]) -> Vec<u8> {
    let names: Vec<&[u8]> = parts.iter().map(|part| part.name.as_slice()).collect();
    [b"/", names.join(&b'/').as_slice()].concat()
}

/// The components of a path, without empty ones and dots.
pub fn split(path: &[u8], typed: bool) -> Vec<Part> {
    let names = path.split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b"."));
    names.map(|name| Part { name: name.to_vec(), typed }).collect()
}

/// Turns an error into `None`, except for a shortage of memory. That says nothing about the path,
/// and must not send a buffer path to the system.
pub(super) fn unless_missing<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error @ Errno(libc::ENOMEM)) => Err(error),
        result => Ok(result.ok()),
    }
}

/// The target of `path`, if it is a symbolic link.
pub(super) fn link_target(path: &[u8]) -> Result<Option<Vec<u8>>> {
    unless_missing(syscalls::readlink(&CString::new(path).unwrap_or_default()))
}

/// A path without local links.
#[derive(Default)]
pub struct Walked {
    /// Its components.
    pub at: Vec<Part>,
    /// The paths under a mount point that a ".." has cancelled.
    pub cancelled: Vec<Vec<Part>>,
    /// The typed components that were visited outside the mount points.
    pub entrance: Vec<Part>,
}

/// Resolves an absolute path. `is_inside` recognizes the paths at and under the mount points, and
/// `follow` applies to the last component. Returns `None` if the kernel would refuse the path.
///
/// # Errors
/// `ENOMEM`.
pub fn walk(
    mut todo: Vec<Part>,
    follow: bool,
    is_inside: impl Fn(&[Part]) -> bool,
) -> Result<Option<Walked>> {
    let mut walked = Walked::default();
    let mut links = 0;
    todo.reverse();
    while let Some(part) = todo.pop() {
        let was_inside = is_inside(&walked.at);
        if part.name == b".." {
            if was_inside {
                walked.cancelled.push(walked.at.clone());
            } else if !is_directory(&walked.at) {
                return Ok(None);
            }
            walked.at.pop();
            continue;
        }
        if !was_inside && part.typed {
            walked.entrance.push(part.clone());
        }
        walked.at.push(part);
        if is_inside(&walked.at) || (todo.is_empty() && !follow) {
            continue;
        }
        let Some(target) = link_target(&absolute(&walked.at))? else { continue };
        links += 1;
        if links > LINKS_MAX {
            return Ok(None);
        }
        walked.at.truncate(if target.starts_with(b"/") { 0 } else { walked.at.len() - 1 });
        todo.extend(split(&target, false).into_iter().rev());
    }
    Ok(Some(walked))
}

fn is_directory(parts: &[Part]) -> bool {
    let path = CString::new([&absolute(parts)[..], b"/."].concat()).unwrap_or_default();
    syscalls::readlink(&path) == Err(Errno(libc::EINVAL))
}

//! Resolves each ".." that follows a name in the buffer. Only the cluster knows whether that name is
//! a symbolic link.

use std::borrow::Cow;
use std::ffi::{CStr, CString};

use bb_client::blocking::Client;

use super::{MountPoints, PREFIX, strip_ime_prefix};
use crate::ffi_boundary::{Errno, Result};
use crate::{credentials, learned_mount};

/// The position of the first ".." at or after `from` that follows a slash.
pub(crate) fn next_dots(path: &[u8], from: usize) -> Option<usize> {
    let are_dots =
        |at: &usize| matches!(path[at - 1..], [b'/', b'.', b'.'] | [b'/', b'.', b'.', b'/', ..]);
    (from.max(1)..path.len()).find(are_dots)
}

/// Returns a path with the same meaning, in which no ".." follows a name in the buffer. It connects
/// only if `path` has one.
///
/// # Errors
/// The errors of the lookups, such as `ENOENT` and `ENOTDIR`.
pub fn resolve<'a>(
    mounts: &MountPoints,
    path: &'a CStr,
    connect: impl Fn() -> Result<Client>,
) -> Result<Cow<'a, CStr>> {
    let c_string = |bytes: &[u8]| CString::new(bytes).map_err(|_| Errno(libc::EINVAL));
    let mut path = Cow::Borrowed(path);
    let mut from = 0;
    while let Some(dots) = next_dots(path.to_bytes(), from) {
        let head = c_string(&path.to_bytes()[..dots])?;
        from = dots + 2;
        let mounts = learned_mount::mounts_for(mounts, &head, &connect)?;
        let child = match mounts.resolve(&head) {
            Ok(Some(child)) if child != b"/" => child,
            Err(error @ Errno(libc::ENOMEM)) => return Err(error),
            // The caller resolves these, and reports an invalid path.
            _ => continue,
        };
        let parent = connect()?.acting_as(credentials::current()).parent_of(&child)?;
        let start = mounts.spelling(head.to_bytes(), &parent);
        path = Cow::Owned(c_string(&[&start, &path.to_bytes()[from..]].concat())?);
        from = start.len();
    }
    Ok(path)
}

impl MountPoints {
    /// Writes the path `inner` of the cluster in the form of `example`.
    fn spelling(&self, example: &[u8], inner: &[u8]) -> Vec<u8> {
        match strip_ime_prefix(example) {
            None => [&self.mount, inner].concat(),
            Some([b'/', ..]) if self.has_backing => [PREFIX, b"//", &self.backing, inner].concat(),
            Some(_) => [PREFIX, b"//.", inner].concat(),
        }
    }
}

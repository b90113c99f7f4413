//! Applies the mount point that the cluster reports, if none is configured.
//!
//! Without a configured mount point, `ime:///a/b` means `/a/b` within the backing file system. That
//! reading wins if the file or its parent directory exists. Otherwise a path that starts with the
//! cluster's mount point is read as if that mount point were configured.

use std::borrow::Cow;
use std::ffi::CStr;

use bb_client::blocking::Client;

use crate::credentials;
use crate::ffi_boundary::{Errno, Result};
use crate::paths::MountPoints;

/// The errors for a path that does not exist in the cluster.
const MISSING: [i32; 3] = [libc::ENOENT, libc::ENOTDIR, libc::EXDEV];

/// The mount points with which to resolve `path`. Connects only for an absolute path that has the
/// prefix, which needs the cluster in any case.
pub fn mounts_for<'a>(
    mounts: &'a MountPoints,
    path: &CStr,
    connect: impl FnOnce() -> Result<Client>,
) -> Result<Cow<'a, MountPoints>> {
    if literal_reading(mounts, path)?.is_none() {
        return Ok(Cow::Borrowed(mounts));
    }
    let client = connect()?;
    let mode_of = |path: &[u8]| match client.acting_as(credentials::current()).stat(path) {
        Ok(found) => Ok(found.mode),
        // The error of a missing file must not become the text of the caller's last error.
        Err(error) if MISSING.contains(&error.errno()) => Err(Errno(error.errno())),
        Err(error) => Err(error.into()),
    };
    mounts_with(mounts, path, &client.mount_point().unwrap_or_default(), mode_of)
}

/// Like [`mounts_for`], with the cluster's `mount_point`, which is empty if it has none. `mode_of`
/// examines a path in the cluster.
pub(crate) fn mounts_with<'a>(
    mounts: &'a MountPoints,
    path: &CStr,
    mount_point: &str,
    mode_of: impl FnOnce(&[u8]) -> Result<u32>,
) -> Result<Cow<'a, MountPoints>> {
    let configured = Cow::Borrowed(mounts);
    let literal = literal_reading(mounts, path)?.filter(|_| !mount_point.is_empty());
    let Some(literal) = literal else { return Ok(configured) };
    let Some(evidence) = evidence(&literal, mount_point.as_bytes()) else { return Ok(configured) };
    match mode_of(evidence) {
        Ok(mode) if mode & libc::S_IFMT == libc::S_IFDIR => return Ok(configured),
        Ok(_) if evidence == literal => return Ok(configured),
        Ok(_) => {}
        Err(Errno(errno)) if MISSING.contains(&errno) => {}
        Err(error) => return Err(error),
    }
    Ok(Cow::Owned(MountPoints::new(mount_point, "")))
}

/// The literal reading of `path`, if the cluster's mount point could give it another.
fn literal_reading(mounts: &MountPoints, path: &CStr) -> Result<Option<Vec<u8>>> {
    if mounts.has_backing() || !is_prefixed_and_absolute(path.to_bytes()) {
        return Ok(None);
    }
    let literal = MountPoints::default().resolve(path)?;
    // The two differ for a path under the buffer's mount point.
    let is_literal = literal == mounts.resolve(path)?;
    Ok(literal.filter(|_| is_literal))
}

/// The depth of `path` if it is above the cluster's mount point, and none is configured. Call this
/// only after the literal reading has failed with `ENOENT`.
pub fn ancestor_depth(
    mounts: &MountPoints,
    path: &CStr,
    connect: impl FnOnce() -> Result<Client>,
) -> Option<usize> {
    if mounts.has_backing() || !is_prefixed_and_absolute(path.to_bytes()) {
        return None;
    }
    let mount_point = connect().ok()?.mount_point()?;
    MountPoints::new(&mount_point, "").ancestor_depth(path)
}

fn is_prefixed_and_absolute(path: &[u8]) -> bool {
    path.split_at_checked(4).is_some_and(|(prefix, rest)| {
        prefix.eq_ignore_ascii_case(b"ime:")
            && rest.strip_prefix(b"//").unwrap_or(rest).starts_with(b"/")
    })
}

/// The path whose existence makes the literal reading of the normalized `path` win. `None` if
/// `path` has only that reading.
fn evidence<'a>(path: &'a [u8], mount_point: &[u8]) -> Option<&'a [u8]> {
    let path = path.strip_suffix(b"/").unwrap_or(path);
    match path.strip_prefix(mount_point)? {
        // The mount point is not a new name. If `mkdir -p` could create it inside the backing file
        // system, that would change the meaning of all other paths.
        [] => Some(path),
        [b'/', ..] => Some(&path[..path.iter().rposition(|byte| *byte == b'/')?]),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_absolute_paths_with_the_prefix_need_the_cluster() {
        for path in ["ime:///a", "IME:/a"] {
            assert!(is_prefixed_and_absolute(path.as_bytes()), "{path}");
        }
        for path in ["ime://a", "ime:a", "ime://", "/a", "a", ""] {
            assert!(!is_prefixed_and_absolute(path.as_bytes()), "{path}");
        }
    }

    #[test]
    fn parent_decides_except_for_the_mount_point_itself() {
        for (path, expected) in [
            ("/scratch/a/b", Some("/scratch/a")),
            ("/scratch/a/", Some("/scratch")),
            ("/scratch/", Some("/scratch")),
            ("/scratchy/a", None),
            ("/", None),
        ] {
            assert_eq!(evidence(path.as_bytes(), b"/scratch"), expected.map(str::as_bytes));
            assert_eq!(evidence(path.as_bytes(), b"/"), None);
        }
    }
}

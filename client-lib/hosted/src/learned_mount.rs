//! Applies the mount point that the cluster reports, if none is configured.
//!
//! Without a configured mount point, `ime:///a/b` means `/a/b` within the backing file system. That
//! reading wins if the file or its parent directory exists. Otherwise a path that starts with the
//! cluster's mount point is read as if that mount point were configured.

use std::borrow::Cow;
use std::ffi::CStr;

use bb_client::blocking::Client;

use crate::credentials;
use crate::ffi_boundary::Result;
use crate::paths::MountPoints;

/// The mount points with which to resolve `path`. Connects only for an absolute path that has the
/// prefix, which needs the cluster in any case.
pub fn mounts_for<'a>(
    mounts: &'a MountPoints,
    path: &CStr,
    connect: impl FnOnce() -> Result<Client>,
) -> Result<Cow<'a, MountPoints>> {
    let configured = Cow::Borrowed(mounts);
    if mounts.has_backing() || !is_prefixed_and_absolute(path.to_bytes()) {
        return Ok(configured);
    }
    let literal = MountPoints::default().resolve(path)?;
    // The two differ for a path under the buffer's mount point.
    let is_literal = literal == mounts.resolve(path)?;
    let Some(literal) = literal.filter(|_| is_literal) else { return Ok(configured) };
    let client = connect()?;
    let Some(mount_point) = client.mount_point() else { return Ok(configured) };
    let Some(evidence) = evidence(&literal, mount_point.as_bytes()) else { return Ok(configured) };
    match client.acting_as(credentials::current()).stat(evidence) {
        Ok(found) if found.mode & libc::S_IFMT == libc::S_IFDIR => return Ok(configured),
        Ok(_) if evidence == literal => return Ok(configured),
        Ok(_) => {}
        Err(error) if [libc::ENOENT, libc::ENOTDIR, libc::EXDEV].contains(&error.errno()) => {}
        Err(error) => return Err(error.into()),
    }
    Ok(Cow::Owned(MountPoints::new(&mount_point, "")))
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

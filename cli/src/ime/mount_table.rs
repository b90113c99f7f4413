//! Finds the buffer's mount in the kernel's mount table, so that a host with a mount needs no
//! configuration.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use crate::paths::syntax::strip_ime_prefix;

/// A mount of `bbfs`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BufferMount {
    /// The mount point.
    pub path: PathBuf,
    /// The first of the servers that the mount was given.
    pub server: String,
}

/// The mount that contains one of the `arguments`. If there is none, any mount will do, provided
/// that all have the same server.
pub fn find(arguments: &[OsString]) -> Option<BufferMount> {
    let mounts = parse(&std::fs::read("/proc/self/mountinfo").ok()?);
    let local = arguments.iter().filter(|text| strip_ime_prefix(text.as_bytes()).is_none());
    choose(&mounts, local.filter_map(|text| existing_ancestor(text))).cloned()
}

/// The longest start of a path that exists, without symbolic links. The rest may be a pattern.
fn existing_ancestor(text: &OsStr) -> Option<PathBuf> {
    std::path::absolute(text).ok()?.ancestors().find_map(|path| path.canonicalize().ok())
}

fn choose(
    mounts: &[BufferMount],
    mut paths: impl Iterator<Item = PathBuf>,
) -> Option<&BufferMount> {
    let first = mounts.first()?;
    // A later mount hides an earlier one.
    let containing = |path: &Path| mounts.iter().rfind(|mount| path.starts_with(&mount.path));
    let is_unambiguous = mounts.iter().all(|mount| mount.server == first.server);
    paths.find_map(|path| containing(&path)).or(is_unambiguous.then_some(first))
}

/// Parses the format of proc_pid_mountinfo(5). A bind mount of a subdirectory is left out, because
/// its paths do not start at the root of the buffer.
fn parse(table: &[u8]) -> Vec<BufferMount> {
    let parse_line = |line: &[u8]| {
        let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
        let [_, _, _, b"/", path, .., b"fuse.bbfs", server, _] = fields[..] else { return None };
        let server = String::from_utf8(unescape(server)).ok()?;
        Some(BufferMount { path: OsString::from_vec(unescape(path)).into(), server })
    };
    table.split(|byte| *byte == b'\n').filter_map(parse_line).collect()
}

/// The kernel writes spaces, tabs, newlines and backslashes as a backslash and three octal digits.
fn unescape(field: &[u8]) -> Vec<u8> {
    let mut pieces = field.split(|byte| *byte == b'\\');
    let mut bytes = pieces.next().unwrap_or_default().to_vec();
    for (digits, rest) in pieces.filter_map(|piece| piece.split_at_checked(3)) {
        bytes.extend(str::from_utf8(digits).ok().and_then(|text| u8::from_str_radix(text, 8).ok()));
        bytes.extend(rest);
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn argument_selects_among_mounts_of_different_clusters() {
        let mounts = parse(
            b"1 0 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n\
              2 1 0:40 / /mnt/a\\040b rw shared:2 - fuse.bbfs one:7400 rw,user_id=0\n\
              3 1 0:40 /job /bound rw - fuse.bbfs one:7400 rw\n\
              4 1 0:41 / /mnt/c rw - fuse.bbfs two:7400 rw\n",
        );
        let server = |mounts: &[BufferMount], path: &str| {
            choose(mounts, [path.into()].into_iter()).map(|mount| mount.server.clone())
        };
        assert_eq!(server(&mounts, "/mnt/a b/file").as_deref(), Some("one:7400"));
        assert_eq!(server(&mounts, "/mnt/c").as_deref(), Some("two:7400"));
        assert_eq!((server(&mounts, "/mnt/cc"), server(&mounts, "/bound/file")), (None, None));
        assert_eq!(server(&mounts[1..], "/scratch").as_deref(), Some("two:7400"));
    }
}

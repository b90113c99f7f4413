//! Decides which paths belong to the buffer, and maps them to paths in the cluster.
//!
//! | path | meaning |
//! |---|---|
//! | `ime:///abs`, `ime:/abs` | an absolute path under the backing file system's mount point |
//! | `ime://rel`, `ime:rel` | relative to that mount point |
//! | under the buffer's mount point | the same relative path on the backing file system |
//! | anything else | not a buffer path |
//!
//! Paths in the cluster start at the root of the backing file system.

use std::ffi::{CStr, CString};

use crate::ffi_boundary::{Result, fail};
use crate::syscalls;

/// The prefix without slashes. It is matched case-insensitively.
const PREFIX: &[u8] = b"ime:";
const PATH_BYTES_MAX: usize = 4_095;
const LINKS_MAX: u32 = 40;

/// The mount points of the backing file system and of the buffer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MountPoints {
    /// The backing file system's mount point. Empty means "/".
    backing: Vec<u8>,
    /// The buffer's mount point. Empty means none.
    mount: Vec<u8>,
}

fn trimmed(path: &str) -> Vec<u8> {
    path.trim_end_matches('/').as_bytes().to_vec()
}

/// The part of `path` under `directory`. It is empty or starts with "/".
fn below<'a>(path: &'a [u8], directory: &[u8]) -> Option<&'a [u8]> {
    let rest = path.strip_prefix(directory)?;
    (rest.is_empty() || rest[0] == b'/').then_some(rest)
}

/// Removes `//`, `.` and `..`, and makes the path start with "/". A trailing slash is kept, because
/// it requires a directory.
fn normalize(path: &[u8]) -> Vec<u8> {
    let mut parts: Vec<&[u8]> = Vec::new();
    for part in path.split(|byte| *byte == b'/') {
        match part {
            b"" | b"." => {}
            b".." => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }
    let mut out = Vec::with_capacity(path.len() + 1);
    for part in &parts {
        out.push(b'/');
        out.extend_from_slice(part);
    }
    if out.is_empty() || path.last() == Some(&b'/') {
        out.push(b'/');
    }
    out
}

impl MountPoints {
    /// Each argument is an absolute path or empty.
    pub fn new(backing: &str, mount: &str) -> Self {
        Self { backing: trimmed(backing), mount: trimmed(mount) }
    }

    /// Returns the path within the cluster, or `None` if it is not a buffer path.
    ///
    /// # Errors
    /// `ENAMETOOLONG`. For a path with the prefix: `ENOENT` if it is outside the backing file
    /// system, and `EINVAL` if it is under the buffer's mount point.
    pub fn resolve(&self, path: &CStr) -> Result<Option<Vec<u8>>> {
        let path = path.to_bytes();
        let has_prefix =
            path.get(..PREFIX.len()).is_some_and(|start| start.eq_ignore_ascii_case(PREFIX));
        if !has_prefix {
            return Ok(self.below_mount(path).map(|rest| normalize(&rest)));
        }
        if path.len() > PATH_BYTES_MAX {
            return fail(libc::ENAMETOOLONG, "path longer than 4095 bytes");
        }
        let rest = &path[PREFIX.len()..];
        // Two slashes belong to the prefix.
        let rest = rest.strip_prefix(b"//").unwrap_or(rest);
        if rest.first() != Some(&b'/') {
            // "ime://" and "ime:" alone name the root directory.
            return Ok(Some(normalize(rest)));
        }
        let rest = normalize(rest);
        if !self.mount.is_empty() && below(&rest, &self.mount).is_some() {
            if self.backing.is_empty() {
                return Ok(below(&rest, &self.mount).map(normalize));
            }
            return fail(
                libc::EINVAL,
                "the ime: prefix needs a path on the backing file system, not under the buffer's \
                 mount point",
            );
        }
        match below(&rest, &self.backing) {
            Some(rest) => Ok(Some(normalize(rest))),
            None => fail(
                libc::ENOENT,
                "path is outside the backing file system; check the mount_point setting",
            ),
        }
    }

    /// For a path without the prefix, the part under the buffer's mount point.
    pub fn below_mount(&self, path: &[u8]) -> Option<Vec<u8>> {
        if self.mount.is_empty() || path.is_empty() || path.len() > PATH_BYTES_MAX {
            return None;
        }
        if path[0] == b'/' {
            let plain = normalize(path);
            if let Some(rest) = below(&plain, &self.mount) {
                return Some(rest.to_vec());
            }
        }
        let real = resolve_links(path, &self.mount)?;
        below(&real, &self.mount).map(<[u8]>::to_vec)
    }
}

/// Follows symbolic links as far as the mount point. The cluster resolves the rest, and the buffer
/// may not even be mounted.
fn resolve_links(path: &[u8], mount: &[u8]) -> Option<Vec<u8>> {
    let mut todo: Vec<Vec<u8>> = Vec::new();
    push_parts(&mut todo, path);
    let mut at: Vec<u8> = Vec::new();
    if path[0] != b'/' {
        at = syscalls::readlink(c"/proc/self/cwd").ok()?;
        if at == b"/" {
            at.clear();
        }
    }
    let mut links = 0;
    while let Some(part) = todo.pop() {
        if below(&at, mount).is_some() {
            at.push(b'/');
            at.extend_from_slice(&part);
            continue;
        }
        if part == b".." {
            let parent = at.iter().rposition(|byte| *byte == b'/').unwrap_or(0);
            at.truncate(parent);
            continue;
        }
        let mut next = at.clone();
        next.push(b'/');
        next.extend_from_slice(&part);
        let name = CString::new(next.clone()).ok()?;
        match syscalls::readlink(&name) {
            Ok(target) if links < LINKS_MAX && !target.is_empty() => {
                links += 1;
                if target[0] == b'/' {
                    at.clear();
                }
                push_parts(&mut todo, &target);
            }
            // Not a link, or nonexistent: keep the component.
            _ => at = next,
        }
    }
    Some(if below(&at, mount).is_some() { normalize(&at) } else { at })
}

/// The components of a path in reverse, without empty ones and dots.
fn push_parts(todo: &mut Vec<Vec<u8>>, path: &[u8]) {
    let parts = path.split(|byte| *byte == b'/').filter(|part| !matches!(*part, b"" | b"."));
    todo.extend(parts.rev().map(<[u8]>::to_vec));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ffi_boundary::Errno;

    fn mounts() -> MountPoints {
        MountPoints::new("/fsmnt/bfs/", "/imefusemnt")
    }

    fn resolved(mounts: &MountPoints, path: &str) -> Result<Option<String>> {
        let path = CString::new(path).expect("no NUL");
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("UTF-8");
        mounts.resolve(&path).map(|found| found.map(text))
    }

    #[test]
    fn all_documented_path_forms_resolve() {
        for (path, wanted) in [
            ("ime:///fsmnt/bfs/dir/myfile", "/dir/myfile"),
            ("ime://dir/myfile", "/dir/myfile"),
            ("ime:/fsmnt/bfs/dir/myfile", "/dir/myfile"),
            ("ime:dir/myfile", "/dir/myfile"),
            ("IME:///fsmnt/bfs/x", "/x"),
            ("iMe://x", "/x"),
            ("ime:///fsmnt/bfs", "/"),
            ("ime://", "/"),
            ("ime:", "/"),
            ("ime:////fsmnt//bfs/./a/../b/", "/b/"),
            ("/imefusemnt/dir/myfile", "/dir/myfile"),
            ("/imefusemnt", "/"),
            ("//imefusemnt/./a", "/a"),
        ] {
            assert_eq!(resolved(&mounts(), path), Ok(Some(wanted.to_owned())), "{path}");
        }
    }

    #[test]
    fn other_paths_are_not_buffer_paths() {
        for path in ["/fsmnt/bfs/dir", "/imefusemntx/a", "dir/myfile", "/", "", "xime://a", "im"] {
            assert_eq!(resolved(&mounts(), path), Ok(None), "{path}");
        }
    }

    #[test]
    fn prefix_outside_the_backing_file_system_is_an_error() {
        assert_eq!(resolved(&mounts(), "ime:///elsewhere/x"), Err(Errno(libc::ENOENT)));
        assert_eq!(resolved(&mounts(), "ime:///fsmnt/bfsx"), Err(Errno(libc::ENOENT)));
        assert_eq!(resolved(&mounts(), "ime:///imefusemnt/x"), Err(Errno(libc::EINVAL)));
        let long = format!("ime://{}", "x/".repeat(3_000));
        assert_eq!(resolved(&mounts(), &long), Err(Errno(libc::ENAMETOOLONG)));
    }

    #[test]
    fn prefix_accepts_any_path_without_a_backing_mount() {
        let mounts = MountPoints::new("", "/imefusemnt");
        assert_eq!(resolved(&mounts, "ime:///a/b"), Ok(Some("/a/b".to_owned())));
        assert_eq!(resolved(&mounts, "ime:///imefusemnt/b"), Ok(Some("/b".to_owned())));
        assert_eq!(resolved(&MountPoints::new("", ""), "/imefusemnt/b"), Ok(None));
    }

    #[test]
    fn symbolic_links_to_the_mount_are_followed() {
        let scratch = tempfile::tempdir().expect("a temporary directory");
        let directory = scratch.path();
        std::fs::create_dir_all(directory.join("real/mount")).expect("a directory");
        let link = |target: &str, name: &str| {
            std::os::unix::fs::symlink(target, directory.join(name)).expect("a link");
        };
        link("real/mount", "near");
        link("near", "chain");
        link("loop", "loop");
        let root = std::fs::canonicalize(directory).expect("exists");
        let root = root.to_str().expect("UTF-8");
        let mounts = MountPoints::new("/bfs", &format!("{root}/real/mount"));
        let result = [
            resolved(&mounts, &format!("{root}/near/a/b")),
            resolved(&mounts, &format!("{root}/chain/a")),
            resolved(&mounts, &format!("{root}/near/../other")),
            resolved(&mounts, &format!("{root}/loop/a")),
        ];
        std::env::set_current_dir(root).expect("there");
        let relative = resolved(&mounts, "near/x");
        let some = |path: &str| Ok(Some(path.to_owned()));
        assert_eq!(result, [some("/a/b"), some("/a"), Ok(None), Ok(None)]);
        assert_eq!(relative, some("/x"));
    }
}

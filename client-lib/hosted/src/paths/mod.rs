//! Decides which paths belong to the buffer, and maps them to paths in the cluster.
//!
//! | path | meaning |
//! |---|---|
//! | `ime:///abs`, `ime:/abs` | an absolute path under the backing file system's mount point |
//! | `ime://rel`, `ime:rel` | relative to that mount point |
//! | under the buffer's mount point | the same relative path on the backing file system |
//! | with the prefix, above that mount point | an [ancestor](Location::Ancestor) |
//! | anything else | not a buffer path |
//!
//! Paths in the cluster start at the root of the backing file system.

pub mod links;
pub mod parents;

use std::ffi::CStr;

use self::links::{link_target, unless_missing};
use crate::ffi_boundary::{Errno, Result, fail};
use crate::syscalls;

/// The prefix without slashes. It is matched case-insensitively.
const PREFIX: &[u8] = b"ime:";
const PATH_BYTES_MAX: usize = 4_095;

/// The mount points of the backing file system and of the buffer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MountPoints {
    /// The backing file system's mount point. Empty means "/".
    backing: Vec<u8>,
    /// Whether that mount point is configured.
    has_backing: bool,
    /// The buffer's mount point. Empty means none.
    mount: Vec<u8>,
}

/// Why a path with the prefix is invalid.
pub struct Refusal {
    /// The error number.
    pub errno: i32,
    /// The explanation.
    pub reason: String,
}

/// What a path refers to.
#[derive(Debug, PartialEq, Eq)]
pub enum Location {
    /// This path within the cluster.
    Buffer(Vec<u8>),
    /// The directory with this many components above the backing file system's mount point.
    Ancestor(usize),
    /// Not a buffer path.
    System,
}

/// Whether a call follows a symbolic link in the last component of its path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum LastLink {
    /// The call acts on the link's target, as stat(2) does.
    Follow,
    /// The call acts on the link, as unlink(2) does.
    Keep,
}

/// The part of `path` after the prefix and its two optional slashes.
pub fn strip_ime_prefix(path: &[u8]) -> Option<&[u8]> {
    let (start, rest) = path.split_at_checked(PREFIX.len())?;
    start.eq_ignore_ascii_case(PREFIX).then(|| rest.strip_prefix(b"//").unwrap_or(rest))
}

/// True if `path` starts with `ime:`.
pub fn has_prefix(path: &[u8]) -> bool {
    strip_ime_prefix(path).is_some()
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
    let mut out = Vec::with_capacity(path.len() + 1);
    for part in path.split(|byte| *byte == b'/') {
        match part {
            b"" | b"." => {}
            b".." => out.truncate(out.iter().rposition(|byte| *byte == b'/').unwrap_or(0)),
            part => {
                out.push(b'/');
                out.extend_from_slice(part);
            }
        }
    }
    if out.is_empty() || path.last() == Some(&b'/') {
        out.push(b'/');
    }
    out
}

impl MountPoints {
    /// Each argument is an absolute path or empty.
    pub fn new(backing: &str, mount: &str) -> Self {
        Self { backing: trimmed(backing), has_backing: !backing.is_empty(), mount: trimmed(mount) }
    }

    pub(crate) const fn has_backing(&self) -> bool {
        self.has_backing
    }

    /// Returns the path within the cluster, or `None` if it is not a buffer path.
    ///
    /// # Errors
    /// `ENAMETOOLONG`. For a path with the prefix: `ENOENT` if it is outside the backing file
    /// system, and `EINVAL` if it is under the buffer's mount point.
    pub fn resolve(&self, path: &CStr) -> Result<Option<Vec<u8>>> {
        let path = path.to_bytes();
        let Some(rest) = strip_ime_prefix(path) else {
            return Ok(self.below_mount(path)?.map(|rest| normalize(&rest)));
        };
        if path.len() > PATH_BYTES_MAX {
            return fail(libc::ENAMETOOLONG, "path longer than 4095 bytes");
        }
        self.prefixed(rest).map(Some).or_else(|refusal| fail(refusal.errno, &refusal.reason))
    }

    /// The path within the cluster, for the `rest` of a path after its prefix.
    ///
    /// # Errors
    /// As [`Self::resolve`].
    pub fn prefixed(&self, rest: &[u8]) -> std::result::Result<Vec<u8>, Refusal> {
        let plain = normalize(rest);
        if rest.first() != Some(&b'/') {
            // "ime://" and "ime:" alone name the root directory.
            return Ok(plain);
        }
        if let Some(inside) = below(&plain, &self.mount).filter(|_| !self.mount.is_empty()) {
            if self.backing.is_empty() {
                return Ok(normalize(inside));
            }
            let reason = "the ime: prefix needs a path on the backing file system, not under the \
                          buffer's mount point";
            return Err(Refusal { errno: libc::EINVAL, reason: reason.to_owned() });
        }
        below(&plain, &self.backing).map(normalize).ok_or_else(|| {
            let root = String::from_utf8_lossy(&self.backing);
            let reason = format!(
                "the path is outside the backing file system, which is mounted at {root}; check \
                 the mount_point setting"
            );
            Refusal { errno: libc::ENOENT, reason }
        })
    }

    /// For a path without the prefix, the part under the buffer's mount point.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub fn below_mount(&self, path: &[u8]) -> Result<Option<Vec<u8>>> {
        if self.mount.is_empty() || path.is_empty() || path.len() > PATH_BYTES_MAX {
            return Ok(None);
        }
        // The name before a ".." may be a local link.
        if path[0] == b'/' && parents::next_dots(path, 0).is_none() {
            let plain = normalize(path);
            if let Some(rest) = below(&plain, &self.mount) {
                return Ok(Some(rest.to_vec()));
            }
        }
        let real = resolve_links(path, &self.mount)?;
        Ok(real.and_then(|real| below(&real, &self.mount).map(<[u8]>::to_vec)))
    }

    /// Like [`Self::resolve`], but also recognizes the ancestors of the backing file system, and
    /// leaves a link into the buffer to the system if the call acts on the link itself.
    ///
    /// # Errors
    /// As [`Self::resolve`].
    pub fn locate(&self, path: &CStr, last_link: LastLink) -> Result<Location> {
        match self.resolve(path) {
            Ok(Some(_)) if last_link == LastLink::Keep && self.is_link_to_mount(path)? => {
                Ok(Location::System)
            }
            Ok(found) => Ok(found.map_or(Location::System, Location::Buffer)),
            Err(error @ Errno(libc::ENOENT)) => {
                self.ancestor_depth(path).map(Location::Ancestor).ok_or(error)
            }
            Err(error) => Err(error),
        }
    }

    /// The number of components of a prefixed path at or above the backing file system's mount
    /// point.
    pub fn ancestor_depth(&self, path: &CStr) -> Option<usize> {
        let path = normalize(strip_ime_prefix(path.to_bytes())?);
        let path = path.strip_suffix(b"/").unwrap_or(&path);
        below(&self.backing, path).map(|_| path.iter().filter(|byte| **byte == b'/').count())
    }

    /// For a buffer path, true if its last component is a symbolic link outside the buffer.
    fn is_link_to_mount(&self, path: &CStr) -> Result<bool> {
        let mut path = path.to_bytes();
        if strip_ime_prefix(path).is_some() {
            return Ok(false);
        }
        while let Some(shorter) = path.strip_suffix(b"/") {
            path = shorter;
        }
        let parent = path.iter().rposition(|byte| *byte == b'/').map_or(&b"."[..], |i| &path[..=i]);
        Ok(self.below_mount(parent)?.is_none() && link_target(path)?.is_some())
    }
}

/// The absolute form of `path`, without the symbolic links before the mount point.
fn resolve_links(path: &[u8], mount: &[u8]) -> Result<Option<Vec<u8>>> {
    let start =
        if path[0] == b'/' { Some(Vec::new()) } else { unless_missing(syscalls::getcwd())? };
    let Some(start) = start else { return Ok(None) };
    let parts = links::split(&[&start[..], b"/", path].concat(), false);
    let walked = links::walk(parts, true, |at| below(&links::absolute(at), mount).is_some())?;
    Ok(walked.map(|walked| links::absolute(&walked.at)))
}

#[cfg(test)]
mod tests {
    use std::ffi::CString;

    use super::*;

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
    fn only_whole_leading_components_are_ancestors() {
        let locate = |path| mounts().locate(path, LastLink::Follow);
        for (path, depth) in
            [(c"ime:/", 0), (c"ime:///", 0), (c"ime:/fsmnt/", 1), (c"IME:///fsmnt/bfs/..", 1)]
        {
            assert_eq!(locate(path), Ok(Location::Ancestor(depth)), "{path:?}");
        }
        for path in [c"ime:/fs", c"ime:/fsmnt/b", c"ime:/fsmnt/other"] {
            assert_eq!(locate(path), Err(Errno(libc::ENOENT)), "{path:?}");
        }
        assert_eq!(locate(c"/fsmnt"), Ok(Location::System));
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

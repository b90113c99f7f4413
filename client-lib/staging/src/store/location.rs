//! Paths that are either local or in the buffer.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

pub use bb_proto::stranded::ancestors;

use crate::error::Error;

/// A local path or a path in the buffer.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Location {
    /// On a local file system.
    Local(PathBuf),
    /// In the buffer: absolute, with no "..", "." or empty components.
    Buffer(Vec<u8>),
}

impl Location {
    /// The path, without a prefix.
    pub fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Local(path) => path.as_os_str().as_bytes(),
            Self::Buffer(path) => path,
        }
    }

    /// Attributes an error to this path, in the form "cannot open 'bb:/x': ...".
    pub fn error(&self, what: &str, cause: Error) -> Error {
        cause.context(format_args!("{what} '{}'", self.display())).at(self.as_bytes())
    }

    /// The error for a copy from this path that would destroy its own source.
    pub fn same_file_error(&self, to: &Self) -> Error {
        let why = format!("'{}' and '{}' are the same file", self.display(), to.display());
        Error::new(libc::EINVAL, why).at(to.as_bytes())
    }

    /// Appends a relative path.
    pub fn join(&self, relative: &[u8]) -> Self {
        if relative.is_empty() {
            return self.clone();
        }
        match self {
            Self::Local(path) => Self::Local(path.join(OsStr::from_bytes(relative))),
            Self::Buffer(path) => Self::Buffer(join(path, relative)),
        }
    }

    /// The last component, or `None` for a root.
    pub fn name(&self) -> Option<Vec<u8>> {
        match self {
            Self::Local(path) => path.file_name().map(|n| n.as_bytes().to_vec()),
            Self::Buffer(path) => {
                let name = path.rsplit(|b| *b == b'/').next().unwrap_or_default();
                (!name.is_empty()).then(|| name.to_vec())
            }
        }
    }

    /// The parent directory, without a leading "/".
    pub fn relative_parent(&self) -> Vec<u8> {
        let path = self.as_bytes();
        let parts = path.split(|b| *b == b'/').filter(|part| !part.is_empty() && *part != b".");
        let mut parts: Vec<&[u8]> = parts.collect();
        parts.pop();
        parts.join(&b'/')
    }

    /// The path without its last `parts` components.
    pub fn ancestor(&self, parts: usize) -> Self {
        match self {
            Self::Local(path) => {
                Self::Local(path.ancestors().nth(parts).unwrap_or(Path::new("/")).to_owned())
            }
            Self::Buffer(path) => {
                let slashes = (0..path.len()).rev().filter(|&at| path[at] == b'/');
                let end = std::iter::once(path.len()).chain(slashes).nth(parts);
                Self::Buffer(path[..end.unwrap_or(0).max(1)].to_vec())
            }
        }
    }

    /// The number of components.
    pub fn depth(&self) -> usize {
        match self {
            Self::Local(path) => path.components().count(),
            Self::Buffer(path) => {
                path.split(|b| *b == b'/').filter(|part| !part.is_empty()).count()
            }
        }
    }

    /// Formats the path for display.
    pub fn display(&self) -> String {
        match self {
            Self::Local(path) => display_local(path),
            Self::Buffer(path) => format!("bb:{}", crate::text::path(path)),
        }
    }
}

/// Formats a local path for display.
pub fn display_local(path: &Path) -> String {
    crate::text::path(path.as_os_str().as_bytes())
}

/// Appends a name to a path in the buffer.
pub fn join(directory: &[u8], name: &[u8]) -> Vec<u8> {
    let mut path = directory.to_vec();
    if path.last() != Some(&b'/') {
        path.push(b'/');
    }
    path.extend_from_slice(name);
    path
}

/// Whether the path can only name a directory, because it ends with "/" or "/.".
pub fn means_directory(text: &[u8]) -> bool {
    text.ends_with(b"/") || text.ends_with(b"/.")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn location(text: &str) -> Location {
        let local = Location::Local(text.into());
        text.strip_prefix("bb:").map_or(local, |path| Location::Buffer(path.into()))
    }

    #[test]
    fn relative_parent_drops_the_name_and_the_root() {
        let above = |text: &str| location(text).relative_parent();
        assert_eq!(above("/usr/lib/gcc"), b"usr/lib");
        assert_eq!(above("./a"), b"");
        assert_eq!(above("bb:/a/b"), b"a");
    }

    #[test]
    fn ancestor_removes_trailing_components() {
        for root in ["/", "bb:/"] {
            let side = |text: &str| location(&format!("{root}{text}"));
            for (parts, left) in [(0, "a/b/c"), (1, "a/b"), (2, "a"), (3, "")] {
                assert_eq!(side("a/b/c").ancestor(parts), side(left), "{root} {parts}");
            }
        }
    }

    #[test]
    fn name_returns_the_joined_component() {
        let root = location("bb:/");
        assert_eq!(root.name(), None);
        assert_eq!(root.join(b"x").name(), Some(b"x".to_vec()));
        assert_eq!(root.join(b"x").join(b""), Location::Buffer(b"/x".to_vec()));
    }

    #[test]
    fn ancestors_end_with_the_root() {
        assert_eq!(ancestors(b"/a/bc").collect::<Vec<_>>(), [&b"/a/bc"[..], b"/a", b"/"]);
        assert_eq!(ancestors(b"/").count(), 1);
    }
}

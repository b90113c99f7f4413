//! Paths that are either local or in the buffer.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// A local path or a path in the buffer.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Location {
    /// On a local file system.
    Local(PathBuf),
    /// In the buffer: absolute, with no "..", "." or empty components.
    Buffer(Vec<u8>),
}

impl Location {
    /// Parses an argument of `cp`.
    pub fn parse(text: &str) -> Result<Self, String> {
        match text.strip_prefix("bb:") {
            Some(path) => buffer_path(path).map(Self::Buffer),
            None => Ok(Self::Local(PathBuf::from(text))),
        }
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
        let path = match self {
            Self::Local(path) => path.as_os_str().as_bytes(),
            Self::Buffer(path) => path,
        };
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
            Self::Buffer(path) => format!("bb:{}", crate::output::path(path)),
        }
    }
}

/// Formats a local path for display.
pub fn display_local(path: &Path) -> String {
    crate::output::path(path.as_os_str().as_bytes())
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
pub fn means_directory(text: &str) -> bool {
    text.ends_with('/') || text.ends_with("/.")
}

/// Parses and normalizes a path in the buffer, with or without "bb:".
///
/// ".." is rejected, because its meaning depends on symbolic links that only the servers can
/// resolve.
pub fn buffer_path(text: &str) -> Result<Vec<u8>, String> {
    let path = text.strip_prefix("bb:").unwrap_or(text);
    if !path.starts_with('/') {
        return Err(format!(
            "invalid path '{text}': paths in the buffer are absolute; start it with / or bb:/"
        ));
    }
    let mut clean = Vec::new();
    for part in path.split('/').filter(|part| !part.is_empty() && *part != ".") {
        if part == ".." {
            return Err(format!(
                "invalid path '{text}': paths in the buffer cannot contain '..'; give the full \
                 path instead"
            ));
        }
        clean.push(b'/');
        clean.extend_from_slice(part.as_bytes());
    }
    if clean.is_empty() {
        clean.push(b'/');
    }
    Ok(clean)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_paths_are_absolute_and_normalized() {
        assert_eq!(buffer_path("bb://a/./b/"), Ok(b"/a/b".to_vec()));
        assert_eq!(buffer_path("/"), Ok(b"/".to_vec()));
        assert!(buffer_path("bb:a").is_err());
        assert!(buffer_path("/a/../b").is_err());
    }

    #[test]
    fn relative_parent_drops_the_name_and_the_root() {
        let above = |text: &str| Location::parse(text).map(|side| side.relative_parent());
        assert_eq!(above("/usr/lib/gcc"), Ok(b"usr/lib".to_vec()));
        assert_eq!(above("./a"), Ok(Vec::new()));
        assert_eq!(above("bb:/a/b"), Ok(b"a".to_vec()));
    }

    #[test]
    fn ancestor_removes_trailing_components() {
        for root in ["/", "bb:/"] {
            let side = |text: &str| Location::parse(&format!("{root}{text}")).expect("valid path");
            for (parts, left) in [(0, "a/b/c"), (1, "a/b"), (2, "a"), (3, "")] {
                assert_eq!(side("a/b/c").ancestor(parts), side(left), "{root} {parts}");
            }
        }
    }

    #[test]
    fn name_returns_the_joined_component() {
        let root = Location::parse("bb:/").expect("valid path");
        assert_eq!(root.name(), None);
        assert_eq!(root.join(b"x").name(), Some(b"x".to_vec()));
        assert_eq!(root.join(b"x").join(b""), Location::Buffer(b"/x".to_vec()));
    }
}

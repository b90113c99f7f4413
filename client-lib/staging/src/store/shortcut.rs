//! Short paths for the files of a deep local tree.
//!
//! The kernel resolves every component of a path in each call, and in a mount each costs a request
//! to a server. A walk by full paths would take time quadratic in the depth.

use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The levels between two open directories. The longest path thus needs 256 descriptors.
const LEVELS_MAX: usize = 8;

/// A path that starts at an open ancestor, if the file is deep enough to have one.
pub struct Shortcut {
    path: PathBuf,
    ancestor: Option<Arc<File>>,
    levels: usize,
}

impl Shortcut {
    /// The root of a walk.
    pub fn new(root: &Path) -> Self {
        Self { path: root.to_owned(), ancestor: None, levels: 0 }
    }

    /// The path, which is valid while this value lives.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Opens this directory if it is far from the last open one. Without /proc or a free
    /// descriptor, the longer path stays.
    pub fn shortened(self) -> Self {
        let open = || {
            let directory = File::open(self.path.join(".")).ok()?;
            let path = PathBuf::from(format!("/proc/self/fd/{}/.", directory.as_raw_fd()));
            path.is_dir().then(|| Self { path, ancestor: Some(Arc::new(directory)), levels: 0 })
        };
        (self.levels >= LEVELS_MAX).then(open).flatten().unwrap_or(self)
    }

    /// An entry of this directory.
    pub fn join(&self, name: &OsStr) -> Self {
        Self {
            path: self.path.join(name),
            ancestor: self.ancestor.clone(),
            levels: self.levels + 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deep_directory_has_a_short_path() {
        let root = tempfile::tempdir().unwrap();
        let mut at = Shortcut::new(root.path());
        for _ in 0..100 {
            at = at.shortened().join("d".as_ref());
            std::fs::create_dir(at.path()).unwrap();
        }
        assert!(at.path().iter().filter(|name| *name == "d").count() <= LEVELS_MAX);
        assert!(root.path().join("d/".repeat(100)).is_dir());
    }
}

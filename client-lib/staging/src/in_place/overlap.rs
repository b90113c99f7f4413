//! Detects a copy that must list its sources completely before it writes: one that could read its
//! own output, or write one name twice.
//!
//! A local directory can be a directory of the buffer, so only inode numbers are compared. A false
//! match costs memory, and does not change the result.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;

use crate::paths::{lineage, mounts};
use crate::session::Session;
use crate::store::location::Location;

/// Whether any destination equals or contains another.
pub fn destinations_collide<'a>(mut destinations: impl Iterator<Item = &'a Location>) -> bool {
    let mut all = BTreeSet::new();
    !destinations.all(|at| all.insert(at))
        || all.iter().any(|at| {
            (1..=at.depth()).any(|up| {
                let above = at.ancestor(up);
                above != **at && all.contains(&above)
            })
        })
}

/// The inode numbers of a directory and of its ancestors.
async fn lineage_of(session: &Session, directory: &Location) -> Option<Vec<u64>> {
    match directory {
        Location::Buffer(path) => lineage::in_buffer(session, path).await.ok(),
        Location::Local(path) => {
            // The parent of a single name is the empty path.
            let path = path.join(".");
            let found = session.local(move || lineage::local(&path)).await.ok()?;
            Some(found.iter().map(MetadataExt::ino).collect())
        }
    }
}

/// The existing directories that a copy writes to, by inode number.
#[derive(Default)]
pub struct Written {
    /// The destinations that exist.
    roots: BTreeSet<u64>,
    /// Those, and the ancestors of all destinations.
    containing: BTreeSet<u64>,
    parents: BTreeSet<Location>,
    /// The mount points of the buffer and of the backing file system.
    mount_points: Vec<std::path::PathBuf>,
    /// Whether a local destination lies under one of them.
    is_through_mount: bool,
    is_unknown: bool,
}

impl Written {
    /// No directories yet.
    pub fn new(session: &Session) -> Self {
        let mounts = mounts::all().into_iter().map(|mount| mount.path);
        Self { mount_points: mounts.chain(session.mounts.bfs.clone()).collect(), ..Self::default() }
    }

    /// Adds a destination. `exists` tells whether it is an existing directory.
    pub async fn add(&mut self, session: &Session, destination: &Location, exists: bool) {
        let directory = if exists { destination.clone() } else { destination.ancestor(1) };
        if !exists && !self.parents.insert(directory.clone()) {
            return;
        }
        if let Location::Local(path) = &directory
            && let Ok(path) = path.join(".").canonicalize()
        {
            self.is_through_mount |= self.mount_points.iter().any(|at| path.starts_with(at));
        }
        let lineage = lineage_of(session, &directory).await.unwrap_or_default();
        self.is_unknown |= lineage.is_empty();
        self.roots.extend(lineage.first().filter(|_| exists));
        self.containing.extend(lineage);
    }

    /// Whether the directory with this inode number may contain a destination.
    pub fn is_under(&self, inode: u64) -> bool {
        self.containing.contains(&inode)
    }

    /// Whether a source directory may contain a destination, or lie in one.
    pub async fn overlaps(&self, session: &Session, source: &Location, inode: u64) -> bool {
        // A lineage does not cross a mount point, and the root of a mount has its own inode number.
        let crosses_mount = match source {
            Location::Buffer(path) => path == b"/" && self.is_through_mount,
            Location::Local(path) => path
                .canonicalize()
                .is_ok_and(|path| self.mount_points.iter().any(|at| at.starts_with(&path))),
        };
        if self.is_unknown || crosses_mount || self.is_under(inode) {
            return true;
        }
        let has_root = |above: Vec<u64>| above.iter().any(|inode| self.roots.contains(inode));
        !self.roots.is_empty() && lineage_of(session, source).await.is_none_or(has_root)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_and_nested_destinations_collide() {
        let collide = |paths: &[&str]| {
            let all: Vec<_> = paths.iter().map(|path| Location::Local(path.into())).collect();
            destinations_collide(all.iter())
        };
        assert!(collide(&["/t/a", "/t/b", "/t/a"]) && collide(&["t/a/b/c", "t/a"]));
        assert!(!collide(&["/t/a", "/t/ab", "/t/b/a"]) && !collide(&["/"]));
    }
}

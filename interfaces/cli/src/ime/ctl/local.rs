//! Finds files in a mount, through the kernel.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::Metadata;
use std::future::ready;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bb_client::walk::{Linked, Node, Walk};
use bb_hosted::paths::strip_ime_prefix;
use bb_runtime::ThreadPool;
use bb_staging::paths::mounts::BufferMount;
use bb_staging::paths::{lineage, wildcard};
use bb_staging::store::local_tree::LocalTree;
use bb_staging::store::location::means_directory;
use bb_staging::store::tree::{self, Entries};

use super::ioctl::check_mounted;
use super::links::into_mount;
use crate::error::CommandError;
use crate::ime::walk::{Tree, is_dangling};
use crate::{output, report};

/// The local namespace.
pub struct Local {
    /// The number of failures that have been reported.
    pub failures: Cell<u64>,
    mounts: Vec<BufferMount>,
    threads: ThreadPool,
}

pub fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

impl Local {
    /// The namespace of a host with these mounts.
    pub fn new(mounts: Vec<BufferMount>) -> Self {
        Self { failures: Cell::new(0), mounts, threads: ThreadPool::new("walk", 1, usize::MAX) }
    }

    fn follow(&self, link: &Path) -> std::io::Result<Option<Linked<Metadata>>> {
        let device = link.symlink_metadata()?.dev();
        let (of, path) = match link.metadata() {
            Ok(of) if of.dev() == device => (of, link.to_owned()),
            _ => match into_mount(&self.mounts, link)? {
                Some(path) => (path.metadata()?, path),
                None => return Ok(None),
            },
        };
        let above = if of.is_dir() { lineage::local(&path)? } else { Vec::new() };
        let in_mount = above.iter().take_while(|above| above.dev() == of.dev());
        let ancestors = in_mount.map(MetadataExt::ino).collect();
        let node = Node::new(path.into_os_string().into_vec(), of.mode(), of.ino(), Some(of));
        Ok(Some(Linked::new(node, ancestors)))
    }

    /// A link's target, if that exists in a mount.
    fn target(&self, link: &[u8]) -> Option<Linked<Metadata>> {
        self.follow(as_path(link)).unwrap_or_else(|error| {
            if !error.raw_os_error().is_some_and(is_dangling) {
                self.fail(CommandError::from(error).cannot("follow", link));
            }
            None
        })
    }

    /// Reports a failure, and counts it.
    pub fn fail(&self, error: CommandError) {
        self.failures.set(self.failures.get() + 1);
        report::error(error);
    }

    /// The absolute paths that the arguments name in a mount. The others are reported.
    pub fn resolve(&self, arguments: &[OsString]) -> Vec<Vec<u8>> {
        let expanded = arguments.iter().map(|text| expand(text.as_bytes()));
        let paths = expanded.filter_map(|paths| paths.map_err(|error| self.fail(error)).ok());
        let paths = paths.flatten().map(|path| path.into_os_string().into_vec());
        let in_mount = |path: Vec<u8>| {
            let Err(error) = check_mounted(&path) else { return Some(path) };
            let Ok(Some(target)) = into_mount(&self.mounts, as_path(&path)) else {
                self.fail(error.cannot("use", &path));
                return None;
            };
            Some(target.into_os_string().into_vec())
        };
        paths.filter_map(in_mount).collect()
    }

    /// One directory in each mount that contains any of the `paths`.
    pub fn directory_per_mount(&self, paths: &[Vec<u8>]) -> Vec<Vec<u8>> {
        let mut by_device = BTreeMap::new();
        for bytes in paths {
            match as_path(bytes).canonicalize().and_then(|path| Ok((path.metadata()?, path))) {
                Ok((of, mut path)) => {
                    if !of.is_dir() {
                        path.pop();
                    }
                    by_device.entry(of.dev()).or_insert(path.into_os_string().into_vec());
                }
                Err(error) => self.fail(CommandError::from(error).cannot("use", bytes)),
            }
        }
        by_device.into_values().collect()
    }
}

/// Expands the wildcards of an argument. An existing name wins over the pattern.
fn expand(text: &[u8]) -> Result<Vec<PathBuf>, CommandError> {
    if strip_ime_prefix(text).is_some() {
        let why = "give a path in the mount, or use a command that needs none, such as ime-sync";
        return Err(CommandError::new(libc::EINVAL, why).cannot("use", text));
    }
    let absolute = |path: &Path| {
        std::path::absolute(path).map_err(|e| CommandError::from(e).cannot("use", text))
    };
    if !wildcard::is_pattern(text) {
        return Ok(vec![absolute(as_path(text))?]);
    }
    let mut found = vec![absolute(Path::new("."))?];
    for part in as_path(text).components().map(|part| part.as_os_str()) {
        let matches = |directory: &PathBuf| {
            let literal = directory.join(part);
            if literal.symlink_metadata().is_ok() {
                return vec![literal];
            }
            let names = directory.read_dir().into_iter().flatten().flatten();
            let names =
                names.filter(|e| wildcard::matches(part.as_bytes(), e.file_name().as_bytes()));
            names.map(|entry| entry.path()).collect()
        };
        found = found.iter().flat_map(matches).collect();
    }
    found.retain(|path| !means_directory(text) || path.is_dir());
    found.sort_unstable();
    if found.is_empty() {
        let why = format!("no file matches '{}'", output::path(text));
        return Err(CommandError::new(libc::ENOENT, why));
    }
    // The components omit each ".".
    Ok(found.iter().map(|path| path.components().collect()).collect())
}

impl Tree for Local {
    fn walk(&self, root: &[u8], follows_links: bool) -> Entries<'_> {
        let walk = Walk::new(
            LocalTree {
                threads: &self.threads,
                dereference: false,
                is_sorted: true,
                refuses_backing: false,
            },
            root,
        );
        let target = |link: Vec<u8>| ready(self.target(&link));
        tree::local(if follows_links { walk.following(target) } else { walk })
    }
}

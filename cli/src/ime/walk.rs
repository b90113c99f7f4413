//! Finds the files that a command applies to. Unlike `bbctl`, IME's commands follow the symbolic
//! links under a directory.

use std::collections::{BTreeSet, VecDeque};

use bb_proto::meta::Residency;

use crate::error::CommandError;
use crate::location::join;
use crate::output;
use crate::paths::{Effect, Resolver};
use crate::session::Session;
use crate::tree::{self, Entry, Kind, kind_of_mode};

/// The target of a symbolic link.
pub struct Linked {
    /// A path that leads to it within the tree's namespace. That is the link's own, if possible.
    pub path: Vec<u8>,
    /// The type.
    pub kind: Kind,
    /// The inode number.
    pub inode: u64,
}

/// A namespace: the buffer through a session, or a mount through the kernel.
pub trait Tree {
    /// Lists `root` with attributes, following it if it is a link. Errors are reported.
    async fn list(&self, root: &[u8], recursive: bool) -> Vec<Entry>;

    /// A link's target, if that exists in the buffer's namespace.
    async fn target(&self, link: &[u8]) -> Option<Linked>;

    /// A path as messages show it.
    fn shown(&self, path: &[u8]) -> Vec<u8> {
        path.to_vec()
    }

    /// Reports a failure.
    fn fail(&self, error: CommandError);
}

impl Tree for Session {
    async fn list(&self, root: &[u8], recursive: bool) -> Vec<Entry> {
        tree::walk_buffer(self, root, recursive, true).await
    }

    async fn target(&self, link: &[u8]) -> Option<Linked> {
        match Resolver::new(self, Effect::Harmless).follow(link).await {
            Ok((path, of)) => Some(Linked { path, kind: kind_of_mode(of.mode), inode: of.inode }),
            Err(error) => {
                if !is_dangling(error.errno()) {
                    self.report_path_error("follow", link, &error);
                }
                None
            }
        }
    }

    fn shown(&self, path: &[u8]) -> Vec<u8> {
        Self::shown(self, path)
    }

    fn fail(&self, error: CommandError) {
        self.report_error(error);
    }
}

/// Whether the error of a stat means that a link has no target on the backing file system.
pub const fn is_dangling(errno: i32) -> bool {
    matches!(errno, libc::ENOENT | libc::ENOTDIR | libc::ELOOP | libc::EXDEV)
}

/// How far a command reaches from its arguments.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// Only the arguments.
    Arguments,
    /// Their trees.
    Trees,
    /// Their trees, and the targets of the links in those.
    Links,
}

impl Reach {
    /// The reach of a command that destroys nothing.
    pub const fn new(recursive: bool) -> Self {
        if recursive { Self::Links } else { Self::Arguments }
    }

    /// The reach of an operation. A stray link must not extend the loss of dirty data to files
    /// outside the tree.
    pub const fn of(residency: Residency, recursive: bool) -> Self {
        match residency {
            Residency::PurgeDirty if recursive => Self::Trees,
            _ => Self::new(recursive),
        }
    }
}

/// An entry of a tree.
pub struct Found {
    /// The path by which the walk reached it.
    pub path: Vec<u8>,
    /// The type. It is [`Kind::Link`] only for a link that was not or could not be followed.
    pub kind: Kind,
    /// The link that was followed to reach it, unless it is a directory.
    pub link: Option<Vec<u8>>,
}

/// Lists `root` and what lies within `reach` of it. No directory is listed twice.
pub async fn entries(tree: &impl Tree, root: &[u8], reach: Reach) -> Vec<Found> {
    let (mut found, mut links, mut seen) = (Vec::new(), VecDeque::new(), BTreeSet::new());
    let mut next = Some((root.to_vec(), false));
    while let Some((top, is_linked)) = next.take() {
        for Entry { relative, kind, attributes } in tree.list(&top, reach != Reach::Arguments).await
        {
            // A link can lead to an ancestor of the entries that have been listed.
            if !attributes.is_none_or(|of| seen.insert(of.inode)) && is_linked {
                continue;
            }
            let path = if relative.is_empty() { top.clone() } else { join(&top, &relative) };
            if kind == Kind::Link && reach == Reach::Links {
                links.push_back(path);
            } else {
                found.push(Found { path, kind, link: None });
            }
        }
        while let Some(link) = next.is_none().then(|| links.pop_front()).flatten() {
            match tree.target(&link).await {
                Some(Linked { kind: Kind::Directory, inode, .. }) if seen.contains(&inode) => {}
                Some(Linked { kind: Kind::Directory, path, .. }) => next = Some((path, true)),
                Some(Linked { kind, path, .. }) => {
                    found.push(Found { path, kind, link: Some(link) });
                }
                None => found.push(Found { path: link, kind: Kind::Link, link: None }),
            }
        }
    }
    found
}

/// The regular files within `reach` of the `roots`, each root's in byte order.
pub async fn regular_files(tree: &impl Tree, roots: &[Vec<u8>], reach: Reach) -> Vec<Vec<u8>> {
    let mut files = Vec::new();
    for root in roots {
        let (found, shown) = (entries(tree, root, reach).await, output::path(&tree.shown(root)));
        let problem = match found.first().map(|entry| entry.kind) {
            Some(Kind::Directory) if reach == Reach::Arguments => {
                Some((libc::EISDIR, format!("-R not specified; omitting directory '{shown}'")))
            }
            Some(Kind::Other) => Some((libc::EINVAL, format!("'{shown}' is not a regular file"))),
            _ => None,
        };
        if let Some((errno, why)) = problem {
            tree.fail(CommandError::new(errno, why).at(root));
        }
        let first = files.len();
        files.extend(found.into_iter().filter(|e| e.kind == Kind::File).map(|entry| entry.path));
        files[first..].sort_unstable();
    }
    files
}

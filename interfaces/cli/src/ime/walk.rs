//! Finds the files that a command applies to. Unlike `bbctl`, IME's commands follow the symbolic
//! links under a directory.

use bb_client::walk::{BufferTree, Linked, Node, Walk};
use bb_proto::meta::{Attributes, Residency};
use bb_staging::paths::{Effect, Resolver, lineage};
use bb_staging::session::Session;
use bb_staging::store::tree::{self, Entries, Files, Kind};
use futures_util::stream::{self, StreamExt};

use crate::error::CommandError;
use crate::output;

/// A namespace: the buffer through a session, or a mount through the kernel.
pub trait Tree {
    /// Walks the tree at `root`. A link that cannot be followed is reported.
    fn walk(&self, root: &[u8], follows_links: bool) -> Entries<'_>;

    /// A path as messages show it.
    fn shown(&self, path: &[u8]) -> Vec<u8> {
        path.to_vec()
    }
}

impl Tree for Session {
    fn walk(&self, root: &[u8], follows_links: bool) -> Entries<'_> {
        let walk = Walk::new(BufferTree::new(&self.client, true), root);
        let walk = if follows_links { walk.following(|link| target(self, link)) } else { walk };
        tree::in_buffer(self, walk)
    }

    fn shown(&self, path: &[u8]) -> Vec<u8> {
        Self::shown(self, path)
    }
}

/// A link's target, if that exists in the buffer. Its path is the link's own, if possible.
async fn target(session: &Session, link: Vec<u8>) -> Option<Linked<Attributes>> {
    let node = match Resolver::new(session, Effect::Harmless).follow(&link).await {
        Ok((path, of)) => Node::new(path, of.mode, of.inode, Some(of)),
        Err(error) => {
            if !is_dangling(error.errno()) {
                session.report_path_error("follow", &link, &error);
            }
            return None;
        }
    };
    let ancestors = match node.kind {
        // If only the servers can follow the link, its tree may be visited twice.
        Kind::Directory => lineage::in_buffer(session, &node.path).await.unwrap_or_default(),
        _ => Vec::new(),
    };
    Some(Linked::new(node, ancestors))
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

/// The regular files within `reach` of the `roots`, each root's in byte order.
pub fn regular_files<'a>(tree: &'a impl Tree, roots: &'a [Vec<u8>], reach: Reach) -> Files<'a> {
    stream::iter(roots)
        .flat_map(move |root| tree::files_of(entries(tree, root, reach)))
        .boxed_local()
}

/// Walks one argument.
pub fn entries<'a>(tree: &'a impl Tree, root: &[u8], reach: Reach) -> Entries<'a> {
    let owned = root.to_vec();
    tree::checking_root(tree.walk(root, reach == Reach::Links), move |kind| {
        let shown = output::path(&tree.shown(&owned));
        let (errno, why) = match kind {
            Kind::Directory if reach == Reach::Arguments => {
                (libc::EISDIR, format!("-R not specified; omitting directory '{shown}'"))
            }
            Kind::Other => (libc::EINVAL, format!("'{shown}' is not a regular file")),
            _ => return None,
        };
        Some(CommandError::new(errno, why).at(&owned))
    })
}

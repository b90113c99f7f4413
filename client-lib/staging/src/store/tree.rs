//! Adapts the client library's tree walk to the commands' attributes and error messages.

use std::fs;
use std::future::ready;
use std::os::unix::fs::MetadataExt;

use bb_client::walk::{BufferTree, Failure, Node, Visit, Walk};
use bb_proto::meta::Attributes;
use futures_util::stream::{self, LocalBoxStream, StreamExt};

use super::local_tree::LocalTree;
use crate::error::Error;
use crate::session::Session;
use crate::text;

pub use bb_client::walk::{Kind, kind_of_mode};

/// The maximum number of namespace requests in flight.
pub const NAMESPACE_REQUESTS_MAX: usize = 64;

/// The setuid and setgid bits.
const SET_IDS: u32 = libc::S_ISUID | libc::S_ISGID;

/// A step of a walk.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The file.
    pub node: Node<SourceAttributes>,
    /// True for the second visit of a directory, which follows its contents.
    pub is_leaving: bool,
}

/// The steps of a walk, with an error for each path that it skips. The first is the root.
pub type Entries<'a> = LocalBoxStream<'a, Result<Entry, Error>>;

/// The paths of regular files, with an error for each path that was skipped.
pub type Files<'a> = LocalBoxStream<'a, Result<Vec<u8>, Error>>;

/// Attributes that `cp` needs.
#[derive(Clone, Copy, Debug, Default)]
pub struct SourceAttributes {
    /// Size in bytes.
    pub size: u64,
    /// Permissions.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Inode number.
    pub inode: u64,
    /// The device of a local file; `None` in the buffer.
    pub device: Option<u64>,
    /// Number of hard links.
    pub links: u64,
    /// Allocated space in units of 512 bytes.
    pub blocks: u64,
    /// Access time in nanoseconds since the Unix epoch.
    pub atime_ns: i64,
    /// Modification time in nanoseconds since the Unix epoch.
    pub mtime_ns: i64,
    /// Change time in nanoseconds since the Unix epoch.
    pub ctime_ns: i64,
}

impl Entry {
    fn new<A>(visit: Visit<A>, convert: fn(&A) -> SourceAttributes) -> Self {
        Self { node: visit.node.map(|of| convert(&of)), is_leaving: visit.is_leaving }
    }
}

impl From<&Attributes> for SourceAttributes {
    fn from(of: &Attributes) -> Self {
        let Attributes { size, uid, gid, inode, blocks, atime_ns, mtime_ns, ctime_ns, .. } = *of;
        let (mode, links) = (of.mode & 0o7777, u64::from(of.links));
        Self {
            size,
            mode,
            uid,
            gid,
            inode,
            device: None,
            links,
            blocks,
            atime_ns,
            mtime_ns,
            ctime_ns,
        }
    }
}

impl From<&fs::Metadata> for SourceAttributes {
    fn from(of: &fs::Metadata) -> Self {
        Self {
            size: of.len(),
            mode: of.mode() & 0o7777,
            uid: of.uid(),
            gid: of.gid(),
            inode: of.ino(),
            device: Some(of.dev()),
            links: of.nlink(),
            blocks: of.blocks(),
            atime_ns: ns(of.atime(), of.atime_nsec()),
            mtime_ns: ns(of.mtime(), of.mtime_nsec()),
            ctime_ns: changed_ns(of),
        }
    }
}

const fn ns(seconds: i64, ns: i64) -> i64 {
    seconds.saturating_mul(1_000_000_000).saturating_add(ns)
}

/// The ctime of a local file, in nanoseconds since the Unix epoch.
pub fn changed_ns(of: &fs::Metadata) -> i64 {
    ns(of.ctime(), of.ctime_nsec())
}

impl SourceAttributes {
    /// False if the two are certainly different files. A local file can be a file of the buffer,
    /// reached through a mount.
    pub fn may_be_same_file(&self, other: &Self) -> bool {
        self.inode == other.inode && self.device.zip(other.device).is_none_or(|(a, b)| a == b)
    }

    /// Whether a copy should keep the source's owner: if root copies it, or if it is setuid or
    /// setgid.
    pub fn should_preserve_owner(&self) -> bool {
        self.mode & SET_IDS != 0 || rustix::process::geteuid().is_root()
    }

    /// The permissions for a copy. The setuid and setgid bits are dropped if its owner differs from
    /// the source's.
    pub const fn mode_for(&self, same_owner: bool) -> u32 {
        if same_owner { self.mode } else { self.mode & !SET_IDS }
    }
}

/// The message for a path that a walk has skipped. `doing` is the verb for a failed stat.
pub fn skipped(session: &Session, failure: &Failure, doing: &str) -> Error {
    let doing = if failure.is_listing { "open directory" } else { doing };
    Error::from(&failure.error).cannot(doing, &session.shown(&failure.path))
}

/// Runs a walk in the buffer.
pub fn in_buffer<'a>(session: &'a Session, walk: Walk<'a, BufferTree<'a>>) -> Entries<'a> {
    let entries = walk.into_stream().map(|visit| match visit {
        Ok(visit) => Ok(Entry::new(visit, |of| of.into())),
        Err(failure) => Err(skipped(session, &failure, "stat")),
    });
    entries.boxed_local()
}

/// Runs a local walk.
pub fn local<'a>(walk: Walk<'a, LocalTree<'a>>) -> Entries<'a> {
    walk.into_stream().map(|visit| Ok(Entry::new(visit?, |of| of.into()))).boxed_local()
}

/// Walks the tree at `root` in the buffer, and follows no link below it.
pub fn walk_buffer<'a>(session: &'a Session, root: &[u8], with_attributes: bool) -> Entries<'a> {
    in_buffer(session, Walk::new(BufferTree::new(&session.client, with_attributes), root))
}

/// Takes the errors out of a stream, and passes them to `report`.
pub fn reporting<'a, T: 'a>(
    results: LocalBoxStream<'a, Result<T, Error>>,
    report: impl Fn(Error) + 'a,
) -> LocalBoxStream<'a, T> {
    results.filter_map(move |result| ready(result.map_err(&report).ok())).boxed_local()
}

/// The error for a directory that is given without `-r`.
pub fn omitted_directory(shown: &str, path: &[u8]) -> Error {
    let why = format!("-r not specified; omitting directory '{shown}'");
    Error::new(libc::EISDIR, why).at(path)
}

/// Checks the root of a walk. `refuse` can return an error for the type of the root, which ends
/// the walk.
pub fn checking_root<'a>(
    mut entries: Entries<'a>,
    refuse: impl FnOnce(Kind) -> Option<Error> + 'a,
) -> Entries<'a> {
    let checked = stream::once(async move {
        let root = entries.next().await;
        match root.iter().flatten().next().and_then(|root| refuse(root.node.kind)) {
            Some(error) => stream::iter([Err(error)]).boxed_local(),
            None => stream::iter(root).chain(entries).boxed_local(),
        }
    });
    checked.flatten().boxed_local()
}

/// The regular files of a walk.
pub fn files_of(entries: Entries<'_>) -> Files<'_> {
    let path = |Entry { node, .. }| (node.kind == Kind::File).then_some(node.path);
    entries.filter_map(move |entry| ready(entry.map(path).transpose())).boxed_local()
}

/// Walks a path that a user has named. A directory needs `recursive`.
pub fn walk_argument<'a>(
    session: &'a Session,
    root: &[u8],
    recursive: bool,
    with_attributes: bool,
) -> Entries<'a> {
    let refusal = omitted_directory(&text::path(root), root);
    checking_root(walk_buffer(session, root, with_attributes), move |kind| {
        (kind == Kind::Directory && !recursive).then_some(refusal)
    })
}

/// The regular files at or under `root`.
pub fn regular_files<'a>(session: &'a Session, root: &[u8], recursive: bool) -> Files<'a> {
    files_of(walk_argument(session, root, recursive, false))
}

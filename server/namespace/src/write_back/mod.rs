//! Write-back trees: the buffer is authoritative for all names below a root. See decision 63, and
//! invariants 22 (names) and 23 (publishing).
//!
//! A session's primary *coordinates* each operation: it reads the records, checks the permissions,
//! and commits a transaction whose conditions are what it has read. The *hosts* are the primaries
//! of the partitions with those records.
//!
//! | module | purpose |
//! |---|---|
//! | `messages` | the requests to hosts |
//! | `view` | reading one tree; the recall of exclusive leases |
//! | `routing` | deciding whether a path or handle leads into a tree |
//! | `transaction` | the two-phase commit, and the attempts of one operation |
//! | `permissions` | the rules of POSIX and Linux for modes and owners |
//! | `operations`, `opens` | running a client's request, and building its reply |
//! | `names`, `attributes` | the steps of each operation |
//! | `bfs` | presents a tree's files to the rest of the server as files of the BFS |
//! | `staging` | the directory on the BFS for files that have no name there |
//! | `subtrees` | new directories that are built there with their contents |
//! | `moves` | single changes of names on the BFS |
//! | `survey` | where backing files are on the BFS, and which users reach them there |
//! | `scans` | finding entries in all partitions |
//! | `roots` | checking that a root is still at its path |
//! | `scratch_space` | the owner of a scratch directory's size |
//! | `host` | serving one shard's records |
//! | `publish` | bringing the names to the BFS, and ending a tree |

mod attributes;
mod bfs;
mod host;
pub(crate) mod messages;
mod moves;
mod names;
mod opens;
pub(crate) mod operations;
pub(crate) mod permissions;
mod publish;
mod roots;
pub(crate) mod routing;
mod scans;
mod scratch_space;
mod staging;
mod subtrees;
mod survey;
pub(crate) mod transaction;
pub(crate) mod view;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::ops::Deref;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_cluster::{IndexedAnnex, Tree};
use bb_proto::meta::BfsHandle;
use bb_proto::write_back::synthetic;
use bb_proto::{Code, Failure};
use bb_runtime::Instant;

pub use self::bfs::TreeBfs;
pub use self::host::NameHost;
use crate::hints::Hints;
use bb_files::{FileContext, fid_of};
use bb_partition::HostConfig;
use bb_partition::names::records::ROOT;

/// One shard's access to the write-back trees of the cluster.
pub struct WriteBack {
    /// Its backing file system is the real one.
    ctx: FileContext,
    /// The host of this shard's inodes.
    host: OnceCell<Weak<NameHost>>,
    split_entries: u32,
    loan_pause: Duration,
    attempts: Cell<u64>,
    series: transaction::Series,
    /// True once the BFS has refused `RENAME_NOREPLACE`.
    lacks_rename_flags: Cell<bool>,
    /// The partitions of split directories, by tree and directory. They never change.
    stripes: Hints<(u64, u64), Rc<[u32]>>,
    /// The directories whose exclusive lease has ended for good.
    recalled: Hints<(u64, u64), ()>,
    /// By tree: until when the holder of such a lease may have opens of which no server knows.
    absent_until: RefCell<BTreeMap<u64, Instant>>,
    /// Until when a caller reaches a root by its registered path.
    admitted: Hints<roots::Admission, Instant>,
    /// The revisions of the moved trees to which no cached route leads any more.
    rerouted: Hints<u64, ()>,
    /// The subdirectories of the staging directories, by tree, root and index, with the time of
    /// their last check.
    staging: Hints<(u64, bb_proto::Fid, u64), (BfsHandle, Instant)>,
    /// Until when a subtree is known not to be staged, by tree and nonce.
    absent_subtrees: Hints<(u64, u32), Instant>,
    /// Until when files may be created in a subtree without a further check.
    present_subtrees: Hints<(u64, u32), Instant>,
    /// Admits one such check for each subtree.
    subtree_checks: bb_files::opens::FileLocks,
    /// The paths in staged subtrees, by nonce and inode number on the BFS.
    subtree_paths: Hints<(u32, u64), Vec<u8>>,
    /// When this shard last had a tree's deleted files removed from a full BFS.
    freed_at: Hints<u64, Instant>,
}

impl WriteBack {
    /// Creates a shard's access.
    pub fn new(ctx: FileContext, config: &HostConfig) -> Rc<Self> {
        Rc::new(Self {
            ctx,
            host: OnceCell::new(),
            split_entries: config.split_entries,
            loan_pause: config.loan_pause,
            attempts: Cell::new(0),
            series: transaction::Series::default(),
            lacks_rename_flags: Cell::new(false),
            stripes: Hints::default(),
            recalled: Hints::default(),
            absent_until: RefCell::default(),
            admitted: Hints::default(),
            rerouted: Hints::default(),
            staging: Hints::default(),
            absent_subtrees: Hints::default(),
            present_subtrees: Hints::default(),
            subtree_checks: bb_files::opens::FileLocks::default(),
            subtree_paths: Hints::default(),
            freed_at: Hints::default(),
        })
    }

    /// The tree whose id `search` returns, if it is a write-back tree.
    fn find(&self, search: impl FnOnce(&IndexedAnnex) -> Option<u64>) -> Option<TreeRef> {
        let annex = self.ctx.shared.annex();
        let index = annex.position_of(search(&annex)?)?;
        annex.trees[index].write_back.is_some().then_some(TreeRef { annex, index })
    }

    /// The write-back tree that contains the canonical `path`.
    fn tree_above(&self, path: &[u8]) -> Option<TreeRef> {
        self.find(|annex| first_write_back(annex.trees_above(path)))
    }

    /// The write-back tree whose root has the canonical `path`.
    fn tree_at(&self, path: &[u8]) -> Option<TreeRef> {
        self.find(|annex| first_write_back(annex.trees_at(path)))
    }

    /// False if no operation concerns a write-back tree.
    pub(crate) fn is_in_use(&self) -> bool {
        self.ctx.shared.annex().has_write_back_trees()
    }

    /// The write-back tree with this id.
    pub fn tree(&self, id: u64) -> Option<TreeRef> {
        self.find(|_| Some(id))
    }

    /// The tree and the inode of a handle. `None` for a file of the backing file system.
    ///
    /// # Errors
    /// `StaleFile` if the tree has ended.
    pub(crate) fn inode_of(&self, handle: &BfsHandle) -> Result<Option<(TreeRef, u64)>, Failure> {
        let Some((id, inode)) = synthetic(handle) else {
            let fid = fid_of(handle);
            return Ok(self
                .find(|annex| Some(annex.tree_with_root(fid)?.id))
                .map(|tree| (tree, ROOT)));
        };
        match self.tree(id) {
            Some(tree) => Ok(Some((tree, inode))),
            None if self.ctx.shared.annex().epoch < id => Err(busy("this node has an older map")),
            None => Err(Failure::new(Code::StaleFile, "the file's write-back tree has ended")),
        }
    }
}

/// A write-back tree, as of one annex.
#[derive(Clone)]
pub struct TreeRef {
    annex: Rc<IndexedAnnex>,
    index: usize,
}

impl Deref for TreeRef {
    type Target = Tree;

    fn deref(&self) -> &Tree {
        &self.annex.trees[self.index]
    }
}

impl TreeRef {
    /// The settings that only a write-back tree has.
    pub fn details(&self) -> &bb_cluster::WriteBack {
        self.write_back.as_ref().expect("only write-back trees are referenced")
    }

    /// True for the tree of an ad hoc instance without a backing directory.
    pub fn is_whole_namespace(&self) -> bool {
        self.path == b"/"
    }

    /// False if the backing file system never gets the tree's names.
    pub(crate) fn is_publishable(&self) -> bool {
        !self.is_whole_namespace() && self.scratch().is_none()
    }

    /// Makes a change or an open wait while the tree starts or ends.
    pub(crate) fn check_active(&self) -> Result<(), Failure> {
        if self.is_active() { Ok(()) } else { Err(busy("the tree is starting or ending")) }
    }
}

fn first_write_back<'a>(mut trees: impl Iterator<Item = &'a Tree>) -> Option<u64> {
    trees.find(|tree| tree.write_back.is_some()).map(|tree| tree.id)
}

fn busy(why: &str) -> Failure {
    Failure::new(Code::Busy, why)
}

/// A failure with only an errno.
pub(crate) fn errno(errno: i32) -> Failure {
    Failure::errno(errno, "")
}

fn data_is_gone() -> Failure {
    let why = "the file was deleted or overwritten directly on the backing file system, and the \
               buffer lacks its data; remove it from the tree";
    Failure::errno(libc::EIO, why)
}

/// A pass starts another round after this failure.
fn changed_meanwhile() -> Failure {
    Failure::errno(libc::EAGAIN, "the file has changed meanwhile; sync again")
}

fn root_is_missing() -> Failure {
    busy("the tree's root was removed directly; `bbctl tree list` will show its new one")
}

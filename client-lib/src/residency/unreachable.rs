//! Finds acknowledged data under a path that a walk cannot reach, after a direct change on the
//! backing file system: stranded files, and write-back trees whose roots have moved.

use std::collections::{BTreeMap, BTreeSet};

use bb_proto::PartitionId;
use bb_proto::meta::{NamespaceOp, PFid};
use bb_proto::stranded::{BELOW_MAX, StrandedFile, StrandedTotals, ancestors};
use bb_proto::tree::{TreeAction, TreeInfo};
use bb_proto::write_back::OpPublish;
use futures_util::stream::{self, StreamExt, TryStreamExt};

use super::stranded::PARTITIONS_IN_FLIGHT;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::namespace::ReplyDetail;
use crate::namespace::place::Place;
use crate::walk::{BufferTree, Kind, Walk};

const STRANDED: &str = "it was deleted or replaced directly on the backing file system, and its \
                        unsynced data is stranded; see `bbctl data list` to recover or discard it";
const MOVED: &str = "this write-back tree or a directory above it was moved or replaced directly \
                     on the backing file system, and the servers cannot follow it yet";

/// The data that a sync of some paths cannot save.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Unreachable {
    /// The former path of each file or tree, and the reason.
    pub failures: Vec<(Vec<u8>, Error)>,
    /// The stranded files among them.
    pub stranded: StrandedTotals,
}

type Paths = BTreeSet<Vec<u8>>;

fn is_below(path: &[u8], roots: &Paths) -> bool {
    ancestors(path).any(|above| roots.contains(above))
}

/// At most [`BELOW_MAX`] paths that contain all `roots`.
fn covering(mut roots: Paths) -> Vec<Vec<u8>> {
    while roots.len() > BELOW_MAX {
        roots = roots.iter().map(|path| ancestors(path).nth(1).unwrap_or(b"/").to_vec()).collect();
    }
    roots.into_iter().collect()
}

/// The parts of a tree that a direct move has taken out of the `roots`: each former path, with its
/// present one.
fn departed(tree: &TreeInfo, roots: &Paths) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut parts = BTreeMap::new();
    for former in &tree.former_paths {
        if is_below(former, roots) {
            parts.insert(former.clone(), tree.path.clone());
            continue;
        }
        for root in roots.iter().filter(|root| ancestors(root).any(|above| above == former)) {
            parts.insert(root.clone(), [&tree.path, &root[former.len()..]].concat());
        }
    }
    parts.retain(|_, present| !is_below(present, roots));
    parts
}

impl Client {
    /// Looks for unreachable data at and below the `paths`.
    ///
    /// # Errors
    /// [`Error`] if the check is incomplete.
    pub async fn unreachable_below(&self, paths: &[Vec<u8>]) -> Result<Unreachable> {
        let mut found = Unreachable::default();
        if paths.is_empty() {
            return Ok(found);
        }
        // A missing path can still be the last name of a stranded file.
        let real = stream::iter(paths)
            .map(|path| self.real_path(Place::Path(path)))
            .buffer_unordered(PARTITIONS_IN_FLIGHT);
        let mut roots: Paths = real.filter_map(async |path| path.ok().flatten()).collect().await;
        roots.extend(paths.iter().cloned());
        for file in self.stranded_below(&covering(roots.clone())).await? {
            if is_below(&file.path, &roots) {
                found.stranded.files += 1;
                found.stranded.bytes += file.dirty_bytes();
                found.failures.push((file.path, Error::errno_of(libc::ESTALE, STRANDED)));
            }
        }
        for tree in self.moved_trees(&roots).await? {
            found.failures.push((tree.path, Error::errno_of(libc::ESTALE, MOVED)));
        }
        for tree in self.write_back_trees().await? {
            for (old, new) in departed(&tree, &roots) {
                if self.needs_sync_after_move(&new).await? {
                    let path = String::from_utf8_lossy(&new).replace(char::is_control, "?");
                    let why = format!(
                        "the write-back tree there was moved or removed directly, and its files are \
                         now at '{path}'; sync that"
                    );
                    found.failures.push((old, Error::errno_of(libc::ESTALE, why)));
                }
            }
        }
        found.failures.sort_by(|one, other| one.0.cmp(&other.0));
        Ok(found)
    }

    /// The path of a file without symbolic links, or that of the root of its write-back tree.
    ///
    /// # Errors
    /// [`Error`] of the lookup.
    #[doc(hidden)]
    pub async fn real_path(&self, place: Place<'_>) -> Result<Option<Vec<u8>>> {
        let op = OpPublish { path: place.path()?, finds_backing: true, ..OpPublish::default() };
        let reply = self
            .admitted_op(place.wrap(None, NamespaceOp::Publish(op)), ReplyDetail::Attributes)
            .await?;
        if !reply.bytes.is_empty() {
            return Ok(Some(reply.bytes));
        }
        let Some(id) = self.lookup(place).await?.handle.tree() else { return Ok(None) };
        let tree = self.tree_request(TreeAction::Get(id)).await?.trees.pop();
        Ok(tree.map(|tree| tree.path).filter(|path| !path.is_empty()))
    }

    async fn stranded_below(&self, roots: &[Vec<u8>]) -> Result<Vec<StrandedFile>> {
        let list = async |partition| {
            let mut files = Vec::new();
            let mut after = None;
            loop {
                let page = self.list_stranded(PartitionId(partition), after, None, roots).await?;
                files.extend(page.files);
                after = page.next;
                if after.is_none() {
                    return Ok(files);
                }
            }
        };
        stream::iter(0..self.map().partition_count())
            .map(list)
            .buffer_unordered(PARTITIONS_IN_FLIGHT)
            .try_concat()
            .await
    }

    /// Has the servers follow the roots that were moved directly. Returns the trees that cannot.
    ///
    /// # Errors
    /// [`Error`] of the request.
    #[doc(hidden)]
    pub async fn follow_moved_trees(&self) -> Result<Vec<TreeInfo>> {
        Ok(self.tree_request(TreeAction::Moved(())).await?.trees)
    }

    /// The moved trees whose former or present place overlaps the `roots`.
    async fn moved_trees(&self, roots: &Paths) -> Result<Vec<TreeInfo>> {
        let mut trees = self.follow_moved_trees().await?;
        if trees.is_empty() {
            return Ok(trees);
        }
        let above: BTreeSet<&[u8]> = roots.iter().flat_map(|root| ancestors(root)).collect();
        let walks = stream::iter(roots)
            .flat_map(|root| Walk::new(BufferTree::new(self, false), root).into_stream());
        let below = walks.filter_map(async |visit| {
            let visit = visit.ok()?;
            (visit.node.kind == Kind::Directory && visit.is_leaving).then_some(visit.node.path)
        });
        let root_at = async |path: Vec<u8>| {
            let fid: PFid = self.lookup(Place::Path(&path)).await.ok()?.handle.fid().into();
            trees.iter().find(|tree| tree.fids.last() == Some(&fid)).map(|tree| tree.id)
        };
        let directories = stream::iter(above.iter().map(|path| path.to_vec())).chain(below);
        let met: BTreeSet<Option<u64>> =
            directories.map(root_at).buffer_unordered(PARTITIONS_IN_FLIGHT).collect().await;
        trees.retain(|tree| {
            met.contains(&Some(tree.id))
                || is_below(&tree.path, roots)
                || above.contains(&tree.path[..])
        });
        Ok(trees)
    }
}

//! The annex as a server uses it. Requests look up trees, of which there can be thousands.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::ops::Deref;

use bb_proto::Fid;
use bb_proto::scratch::Scratch;

use crate::annex::Annex;
use crate::trees::{Tree, path_chain};

/// An annex with indexes of its trees. Each is built at its first use.
#[derive(Debug, Default)]
pub struct IndexedAnnex {
    annex: Annex,
    /// Positions in [`Annex::trees`], sorted by key.
    by_id: OnceCell<Vec<(u64, usize)>>,
    by_root: OnceCell<Vec<(Fid, usize)>>,
    by_ancestor: OnceCell<BTreeMap<Fid, Vec<usize>>>,
    summary: OnceCell<Summary>,
    reserved: OnceCell<BTreeMap<u32, u64>>,
}

#[derive(Debug)]
struct Summary {
    listed: Vec<usize>,
    digest: u64,
    has_write_back: bool,
    are_all_active_write_back: bool,
}

impl From<Annex> for IndexedAnnex {
    fn from(annex: Annex) -> Self {
        Self { annex, ..Self::default() }
    }
}

impl Deref for IndexedAnnex {
    type Target = Annex;

    fn deref(&self) -> &Annex {
        &self.annex
    }
}

impl IndexedAnnex {
    fn sorted_by<K: Ord>(&self, key: impl Fn(&Tree) -> K) -> Vec<(K, usize)> {
        let mut index: Vec<_> = self.all_trees().map(key).zip(0..).collect();
        index.sort_unstable();
        index
    }

    fn at(&self, position: usize) -> &Tree {
        &self.annex.trees[position]
    }

    fn by_id(&self) -> &[(u64, usize)] {
        self.by_id.get_or_init(|| self.sorted_by(|tree| tree.id))
    }

    /// The position in [`Annex::trees`] of the tree with this id.
    pub fn position_of(&self, id: u64) -> Option<usize> {
        let index = self.by_id();
        Some(index[index.binary_search_by_key(&id, |(id, _)| *id).ok()?].1)
    }

    /// The tree with this id.
    pub fn tree(&self, id: u64) -> Option<&Tree> {
        self.position_of(id).map(|position| self.at(position))
    }

    /// The trees with ids above `id`, in their order.
    pub fn trees_after(&self, id: u64) -> impl Iterator<Item = &Tree> {
        let index = self.by_id();
        let later = &index[index.partition_point(|(other, _)| *other <= id)..];
        later.iter().map(|(_, position)| self.at(*position))
    }

    /// The settings of the scratch directory that has this file.
    pub fn scratch_of(&self, fid: Fid) -> Option<Scratch> {
        self.tree(fid.scratch_tree()?)?.scratch()
    }

    /// The tree that has this root.
    pub fn tree_with_root(&self, root: Fid) -> Option<&Tree> {
        let index = self.by_root.get_or_init(|| self.sorted_by(Tree::root));
        Some(self.at(index[index.binary_search_by_key(&root, |(fid, _)| *fid).ok()?].1))
    }

    /// The trees of which `directory` is the root or an ancestor.
    pub fn trees_through(&self, directory: Fid) -> impl Iterator<Item = &Tree> {
        let index = self.by_ancestor.get_or_init(|| {
            let mut index = BTreeMap::<Fid, Vec<usize>>::new();
            for (position, tree) in self.all_trees().enumerate() {
                for ancestor in tree.fids.iter().rev().skip(1) {
                    index.entry((*ancestor).into()).or_default().push(position);
                }
            }
            index
        });
        let below = index.get(&directory).into_iter().flatten();
        self.tree_with_root(directory).into_iter().chain(below.map(|position| self.at(*position)))
    }

    /// The trees that contain the canonical `path`, from the outermost on. There are several only
    /// until a tree has followed a direct move.
    pub fn trees_above(&self, path: &[u8]) -> impl Iterator<Item = &Tree> {
        path_chain(path).flat_map(|above| self.trees_at(above))
    }

    fn summary(&self) -> &Summary {
        self.summary.get_or_init(|| {
            let is_listed = |position: &usize| self.at(*position).scratch().is_none();
            let listed: Vec<usize> = (0..self.trees.len()).filter(is_listed).collect();
            let active =
                listed.iter().map(|position| self.at(*position)).filter(|tree| tree.is_active());
            Summary {
                digest: bb_proto::tree::digest(active.map(Tree::revision)),
                listed,
                has_write_back: self.all_trees().any(|tree| tree.write_back.is_some()),
                are_all_active_write_back: self
                    .all_trees()
                    .all(|tree| tree.write_back.is_some() && tree.is_active()),
            }
        })
    }

    /// The trees that every client learns of, which are all but the scratch directories.
    pub fn listed_trees(&self) -> impl Iterator<Item = &Tree> {
        self.summary().listed.iter().map(|position| self.at(*position))
    }

    /// The digest of those of them that are active.
    pub fn tree_digest(&self) -> u64 {
        self.summary().digest
    }

    /// False if no operation concerns a write-back tree.
    pub fn has_write_back_trees(&self) -> bool {
        self.summary().has_write_back
    }

    /// True if no tree can have a file of the backing file system below its root.
    pub fn has_only_active_write_back_trees(&self) -> bool {
        self.summary().are_all_active_write_back
    }

    /// True in a scratch instance, which is one write-back tree and never syncs by age.
    pub fn is_scratch_instance(&self) -> bool {
        self.sync_age_seconds() < 0 && self.trees_at(b"/").any(|tree| tree.write_back.is_some())
    }

    /// The room that each user's keeps and scratch directories have reserved.
    pub fn reserved_by_user(&self) -> &BTreeMap<u32, u64> {
        self.reserved.get_or_init(|| {
            let mut sums = BTreeMap::<u32, u64>::new();
            for (uid, bytes) in self.reservations() {
                let sum = sums.entry(uid).or_default();
                *sum = sum.saturating_add(bytes);
            }
            sums
        })
    }
}

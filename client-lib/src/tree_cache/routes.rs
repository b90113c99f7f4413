//! Finds the tree of a path or handle. A wrong route is harmless, because the servers decline it.

use std::sync::Arc;

use bb_proto::Fid;
use bb_proto::meta::{FoundEntry, SignedHandle};

use super::State;
use super::store::{Cached, Origin};

/// An active tree.
pub struct Tree {
    pub id: u64,
    pub is_write_back: bool,
    /// A change of its ancestors recalls nothing.
    pub is_scratch: bool,
    /// The components of the root's path.
    pub names: Vec<Vec<u8>>,
    /// The directories on that path, from "/" to the root.
    pub fids: Vec<Fid>,
}

impl Tree {
    /// The depth of the root or one of its ancestors. `None` stands for "/".
    pub fn depth_of(&self, directory: Option<Fid>) -> Option<usize> {
        directory.map_or(Some(0), |fid| self.fids.iter().position(|other| *other == fid))
    }
}

/// The subject of one query.
#[derive(Clone)]
pub struct Step {
    pub tree: u64,
    /// `None` for "/".
    pub directory: Option<Arc<SignedHandle>>,
    /// Empty for the directory itself.
    pub name: Vec<u8>,
    /// True if the subject is an ancestor of the root.
    pub is_outside: bool,
}

impl Step {
    pub fn directory_fid(&self) -> Fid {
        self.directory.as_ref().map_or(Fid(0), |handle| handle.fid.into())
    }
}

pub enum Route {
    /// A path that leads through the root, which is at this depth.
    Walk { tree: u64, root_depth: usize },
    /// One name. For a file's handle, the name must still have this FID.
    Step(Step, Option<Fid>),
}

impl Route {
    pub const fn tree(&self) -> u64 {
        let (Self::Walk { tree, .. } | Self::Step(Step { tree, .. }, _)) = self;
        *tree
    }
}

pub fn components(path: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/').filter(|name| !name.is_empty())
}

pub const fn kind_of(entry: &FoundEntry) -> u32 {
    entry.attributes.mode & libc::S_IFMT
}

/// False if a call by handle has found no file or another one under the name.
pub fn is_about(cached: &Cached, expected: Option<Fid>) -> bool {
    expected.is_none() || expected == cached.answer.entry.as_ref().map(|of| of.handle.fid.into())
}

/// The directory and the name, unless the path has several components.
pub fn single_name<'a>(
    base: Option<&SignedHandle>,
    path: &'a [u8],
) -> Option<(Option<Fid>, &'a [u8])> {
    let name = if base.is_none() { path.strip_prefix(b"/")? } else { path };
    let is_name = !name.contains(&b'/') && name != b"." && name != b"..";
    is_name.then(|| (base.map(|handle| handle.fid.into()), name))
}

impl State {
    /// The tree that has this directory as its root or below it.
    pub fn tree_of(&mut self, directory: Fid) -> Option<u64> {
        let known = match self.store.origins.get(&directory) {
            Some(Origin::Directory(tree)) => Some(*tree),
            _ => None,
        };
        let has_it = |tree: &&Tree| Some(tree.id) == known || tree.fids.last() == Some(&directory);
        self.trees.iter().find(has_it).map(|tree| tree.id)
    }

    /// The route to a place in a tree. `path` is absolute, or a name in `base`, or empty.
    pub fn route(&mut self, base: Option<&SignedHandle>, path: &[u8]) -> Option<Route> {
        if self.trees.is_empty() {
            return None;
        }
        let Some((directory, name)) = single_name(base, path) else {
            let tree = self.trees.iter().filter(|_| base.is_none()).find(|tree| {
                components(path).take(tree.names.len()).eq(tree.names.iter().map(Vec::as_slice))
            })?;
            return Some(Route::Walk { tree: tree.id, root_depth: tree.names.len() });
        };
        let named_in = base.filter(|_| !name.is_empty()).and_then(|it| self.write_back_tree(it));
        let whole = self.trees.iter().find(|tree| base.is_none() && tree.names.is_empty());
        let known = named_in.or(whole.map(|tree| tree.id));
        if let Some(tree) = known.or_else(|| self.tree_of(directory?)) {
            let (directory, name) = (base.cloned().map(Arc::new), name.to_vec());
            return Some(Route::Step(Step { tree, directory, name, is_outside: false }, None));
        }
        if let (Some(fid), b"") = (directory, name) {
            let Origin::File(step) = self.store.origins.get(&fid)? else { return None };
            let is_active = self.trees.iter().any(|tree| tree.id == step.tree);
            return is_active.then(|| Route::Step(step.clone(), Some(fid)));
        }
        let root = self.steps_towards_roots(base, path).find(|step| !step.is_outside);
        root.map(|step| Route::Step(step, None))
    }

    /// A step for each tree that has the place as an ancestor, or as the name of its root.
    pub fn steps_towards_roots(
        &self,
        base: Option<&SignedHandle>,
        path: &[u8],
    ) -> impl Iterator<Item = Step> {
        let place = single_name(base, path);
        self.trees.iter().filter_map(move |tree| {
            let (directory, name) = place?;
            let depth = tree.depth_of(directory)?;
            let is_outside = name.is_empty() || depth + 1 < tree.names.len();
            let is_on_path = tree.names.get(depth)? == name || name.is_empty();
            (is_on_path && !(is_outside && tree.is_scratch)).then(|| Step {
                tree: tree.id,
                directory: base.filter(|_| depth > 0).cloned().map(Arc::new),
                name: name.to_vec(),
                is_outside,
            })
        })
    }

    /// Records where a lookup has found its file.
    pub fn note_origin(&mut self, step: &Step, cached: &Cached) {
        let Some(entry) = cached.answer.entry.as_ref().filter(|_| !step.is_outside) else { return };
        let fid = entry.handle.fid.into();
        match self.store.origins.get(&fid) {
            Some(Origin::Directory(tree)) if *tree == step.tree => {}
            _ if kind_of(entry) == libc::S_IFDIR => {
                self.store.add_origin(fid, Origin::Directory(step.tree));
            }
            // While a file is being written, a request by handle is cheaper than a query.
            _ if !cached.is_cacheable() => self.store.origins.remove(&fid),
            Some(Origin::File(known))
                if (known.tree, known.directory_fid(), &known.name)
                    == (step.tree, step.directory_fid(), &step.name) => {}
            _ => self.store.add_origin(fid, Origin::File(step.clone())),
        }
    }
}

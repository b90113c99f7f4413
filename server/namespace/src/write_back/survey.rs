//! Finds where backing files are on the BFS, and which users reach them there.
//!
//! A handle follows its file wherever a user moves it. A file is in its place only if a name that
//! the tree has given it leads to it, and the same holds for each directory up to the root.

use super::messages::{FileAction, Name, Node, Selection};
use super::permissions::{Rules, is_as_strict};
use super::view::{DEPTH_MAX, View, lost};
use super::{changed_meanwhile, root_is_missing};
use bb_bfs::anchor::anchored;
use bb_files::opens::FileLocks;
use bb_partition::names::records::{Backing, ROOT};
use bb_proto::meta::{Attributes, BfsHandle};
use bb_proto::{Code, Failure, Fid};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// A pass moves a file at most twice between two changes of its entries, so one of this many
/// searches with equal entries finds it.
const EQUAL_SEARCHES: u32 = 3;
const SEARCHES_MAX: u32 = 12;

/// A name that a backing file has on the BFS.
#[derive(Clone)]
pub struct Spot {
    /// The directory, or 0 for the staging directory.
    pub directory: u64,
    /// The anchored path.
    pub path: Vec<u8>,
    pub found: Attributes,
}

impl Spot {
    /// True if the file has no further hard link.
    pub fn are_all(spots: &[Self]) -> bool {
        spots.last().is_some_and(|spot| {
            spot.found.mode & libc::S_IFMT == libc::S_IFDIR
                || spot.found.links as usize <= spots.len()
        })
    }
}

/// Where a backing directory is.
#[derive(PartialEq, Eq)]
pub enum Trace {
    /// In its place, behind these directories, which include itself and the root.
    Visible(BTreeMap<u64, Rules>),
    /// In or below the staging directory.
    Staged,
    /// It or a directory above it was moved or removed directly.
    Displaced,
}

impl Trace {
    /// The permissions on the way to a visible directory.
    pub fn gates(&self) -> Option<Vec<Rules>> {
        let Self::Visible(chain) = self else { return None };
        Some(chain.values().copied().collect())
    }
}

/// Remembers inodes and the places of directories, for one check or one batch.
pub struct Survey {
    view: View,
    nodes: RefCell<BTreeMap<u64, Option<Rc<Node>>>>,
    directories: RefCell<BTreeMap<u64, Option<Spot>>>,
    /// Admits one search for each directory.
    searches: FileLocks,
}

impl View {
    pub(super) fn survey(&self) -> Survey {
        Survey {
            view: self.clone(),
            nodes: RefCell::default(),
            directories: RefCell::default(),
            searches: FileLocks::default(),
        }
    }

    /// Returns a name in `directory` if it has this file.
    pub(super) async fn spot_at(
        &self,
        directory: u64,
        path: Vec<u8>,
        file: &BfsHandle,
    ) -> Result<Option<Spot>, Failure> {
        let found = self.find(&path).await?.filter(|found| found.bfs_handle == *file);
        Ok(found.map(|found| Spot { directory, path, found: found.attributes }))
    }

    /// See [`FileAction::Restrict`]. The inode may have been removed.
    pub(super) async fn restrict(&self, inode: u64) -> Result<(), Failure> {
        match self.call_file(inode, FileAction::Restrict(())).await {
            Err(failure) if failure.kind() != Code::StaleFile => Err(failure),
            _ => Ok(()),
        }
    }
}

impl Survey {
    /// Reads many inodes with few requests.
    pub async fn load(&self, inodes: impl IntoIterator<Item = u64>) -> Result<(), Failure> {
        let unknown: BTreeSet<u64> = inodes
            .into_iter()
            .filter(|inode| *inode != 0 && !self.nodes.borrow().contains_key(inode))
            .collect();
        let mut found = self.view.nodes(unknown.iter().copied()).await?;
        for inode in unknown {
            self.nodes.borrow_mut().entry(inode).or_insert(found.remove(&inode).map(Rc::new));
        }
        Ok(())
    }

    /// An inode that has been loaded, if it exists.
    pub fn loaded(&self, inode: u64) -> Option<Rc<Node>> {
        self.nodes.borrow().get(&inode)?.clone()
    }

    pub async fn node(&self, inode: u64) -> Result<Option<Rc<Node>>, Failure> {
        Box::pin(self.load([inode])).await?;
        Ok(self.loaded(inode))
    }

    /// An inode and then its ancestors in the tree, as far as they are known.
    pub async fn ancestry(&self, mut inode: u64) -> Result<Vec<Rc<Node>>, Failure> {
        let mut chain = Vec::new();
        while let Some(node) = self.node(inode).await? {
            if chain.len() == DEPTH_MAX {
                return Err(changed_meanwhile());
            }
            inode = node.inode.parent;
            chain.push(node);
        }
        Ok(chain)
    }

    /// The permissions on the way into a directory in the tree.
    pub async fn gates_in_tree(&self, directory: u64) -> Result<Vec<Rules>, Failure> {
        Ok(self.ancestry(directory).await?.iter().map(|node| Rules::from(&node.inode)).collect())
    }

    /// Whether a file of the directory `in_tree` gets no further reader in the backing directory of
    /// `on_bfs`.
    pub async fn is_safe(&self, on_bfs: u64, in_tree: u64) -> Result<bool, Failure> {
        let trace = self.trace(on_bfs).await?;
        let Some(gates) = trace.gates() else { return Ok(trace == Trace::Staged) };
        Ok(is_as_strict(&gates, &self.gates_in_tree(in_tree).await?))
    }

    /// Restricts those backing directories on the way into `directory` that permit too much.
    pub async fn restrict(&self, directory: u64) -> Result<(), Failure> {
        for node in self.ancestry(directory).await? {
            let Some(spot) = self.spot_of_directory(node.number).await? else { continue };
            if !is_as_strict(&[Rules::from(&spot.found)], &[Rules::from(&node.inode)]) {
                self.view.restrict(node.number).await?;
                // The host may have imported a direct chmod instead.
                if let Some(now) = self.view.nodes([node.number]).await?.remove(&node.number)
                    && let Some(seen) =
                        now.inode.backing.as_ref().and_then(|backing| backing.permissions)
                {
                    self.edit_spot(node.number, |spot| {
                        spot.found = Attributes {
                            mode: seen.mode,
                            uid: seen.uid,
                            gid: seen.gid,
                            ..spot.found
                        }
                    });
                    let inode = bb_partition::names::records::Inode {
                        mode: now.inode.mode,
                        uid: now.inode.uid,
                        gid: now.inode.gid,
                        ..node.inode.clone()
                    };
                    self.nodes
                        .borrow_mut()
                        .insert(node.number, Some(Rc::new(Node { inode, ..now })));
                }
            }
        }
        Ok(())
    }

    /// Records a change of a backing directory that the survey has found.
    pub fn edit_spot(&self, directory: u64, edit: impl FnOnce(&mut Spot)) {
        if let Some(Some(spot)) = self.directories.borrow_mut().get_mut(&directory) {
            edit(spot);
        }
    }

    /// Follows a backing directory up to the root.
    pub async fn trace(&self, mut directory: u64) -> Result<Trace, Failure> {
        let mut chain = BTreeMap::new();
        while directory != 0 {
            let Some(spot) = self.spot_of_directory(directory).await? else {
                return Ok(Trace::Displaced);
            };
            if chain.insert(directory, Rules::from(&spot.found)).is_some() {
                return Err(changed_meanwhile());
            }
            if directory == ROOT {
                return Ok(Trace::Visible(chain));
            }
            directory = spot.directory;
        }
        Ok(Trace::Staged)
    }

    /// The name of a backing directory in its parent, wherever that parent is.
    pub async fn spot_of_directory(&self, directory: u64) -> Result<Option<Spot>, Failure> {
        let _search = self.searches.lock(Fid(directory.into())).await;
        if let Some(known) = self.directories.borrow().get(&directory) {
            return Ok(known.clone());
        }
        let spot = match self.node(directory).await? {
            Some(node) => Box::pin(self.search(&node)).await?.pop(),
            None => None,
        };
        self.directories.borrow_mut().insert(directory, spot.clone());
        Ok(spot)
    }

    /// The names under which a backing file is in its place.
    pub async fn spots(&self, node: &Node) -> Result<Vec<Spot>, Failure> {
        let mut spots = Vec::new();
        for spot in Box::pin(self.search(node)).await? {
            if self.trace(spot.directory).await? != Trace::Displaced {
                spots.push(spot);
            }
        }
        Ok(spots)
    }

    async fn search(&self, node: &Node) -> Result<Vec<Spot>, Failure> {
        let view = &self.view;
        let Some(backing) = &node.inode.backing else { return Ok(Vec::new()) };
        if node.number == ROOT {
            let found = view.backing_attributes(backing).await?.ok_or_else(root_is_missing)?;
            return Ok(vec![Spot { directory: 0, path: anchored(&backing.handle, b""), found }]);
        }
        let newest = Name { directory: node.inode.parent, name: node.inode.name.clone() };
        let mut spots = self.look(node.number, backing, &[newest].into()).await?;
        let mut previous = None;
        let mut equal = 0;
        for _ in 0..SEARCHES_MAX {
            if Spot::are_all(&spots) || equal == EQUAL_SEARCHES {
                return Ok(spots);
            }
            let survey = view.survey();
            let Some(now) = survey.node(node.number).await? else { return Ok(spots) };
            // A name only ever changes from current to outdated, so this order misses none.
            let mut names = BTreeSet::from_iter(view.current_names(node.number, &now.inode).await?);
            let mut outdated = view.entries_about(Selection::Outdated, &[node.number]).await?;
            outdated.retain(|item| item.occupants().any(|inode| inode == node.number));
            names.extend(outdated.into_iter().map(|item| item.key));
            spots = survey.look(node.number, backing, &names).await?;
            for spot in &spots {
                // The directory may have got its backing file since this survey has read it.
                if self.loaded(spot.directory).is_some_and(|old| old.backing().is_none()) {
                    self.nodes.borrow_mut().insert(spot.directory, survey.loaded(spot.directory));
                }
            }
            equal = if previous.as_ref() == Some(&names) { equal + 1 } else { 1 };
            previous = Some(names);
        }
        Err(changed_meanwhile())
    }

    /// Looks for a backing file under some names, and in the staging directory.
    async fn look(
        &self,
        inode: u64,
        backing: &Backing,
        names: &BTreeSet<Name>,
    ) -> Result<Vec<Spot>, Failure> {
        let view = &self.view;
        let mut spots = Vec::new();
        for Name { directory, name } in names.iter().filter(|name| name.directory != 0) {
            let parent = self.node(*directory).await?;
            if parent.is_none() && view.may_have_lost(view.home(*directory)) {
                return Err(lost());
            }
            if let Some(parent) = parent.as_deref().and_then(Node::backing) {
                spots.extend(
                    view.spot_at(*directory, anchored(parent, name), &backing.handle).await?,
                );
            }
        }
        // In a staged subtree, both ways lead to the same name.
        if !Spot::are_all(&spots)
            && let Some(staged) = view.find_staged(inode, backing).await?
            && spots.iter().all(|spot| spot.path != staged.path)
        {
            spots.push(staged);
        }
        Ok(spots)
    }
}

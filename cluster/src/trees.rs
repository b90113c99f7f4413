//! The registry of trees, in the annex. See decision 56.
//!
//! Voters apply the limits, so a change of them needs a new command version.

use bb_proto::meta::{BfsHandle, PFid};
use bb_proto::tree::{TreeInfo, TreeMode, TreeState};
use bb_proto::{Failure, Fid};
use prost::Message;

use crate::annex::Annex;
use crate::event::{Event, EventKind};

/// The most trees in a cluster.
pub const TREES_MAX: usize = 256;
/// The longest path of a root. With [`DEPTH_MAX`], it keeps a full registry below 256 KiB, so that
/// the annex fits one reply beside the map.
const PATH_BYTES_MAX: usize = 512;
/// The most components in the path of a root.
const DEPTH_MAX: usize = 20;

/// A directory whose contents have their own rules for caching.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Tree {
    /// The epoch at which the tree was entered, which is never reused.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The root's absolute path, without symbolic links, dots or spare slashes.
    #[prost(bytes = "vec", tag = "2")]
    pub path: Vec<u8>,
    /// The directories of that path, from "/" to the root.
    #[prost(message, repeated, tag = "3")]
    pub fids: Vec<PFid>,
    /// A [`TreeMode`].
    #[prost(enumeration = "TreeMode", tag = "4")]
    pub mode: i32,
    /// A [`TreeState`].
    #[prost(enumeration = "TreeState", tag = "5")]
    pub state: i32,
    /// The user who started the tree.
    #[prost(uint32, tag = "6")]
    pub uid: u32,
    /// For a write-back tree.
    #[prost(message, optional, tag = "7")]
    pub write_back: Option<WriteBack>,
    /// The user's keep of the root has started this cached tree, and ends it. From format 23 on.
    #[prost(bool, tag = "8")]
    pub is_for_keep: bool,
}

/// The further state of a write-back tree.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct WriteBack {
    /// The root on the backing file system.
    #[prost(message, required, tag = "1")]
    pub root: BfsHandle,
    /// The epoch at which the latest attempt to end the tree began.
    #[prost(uint64, tag = "2")]
    pub ending: u64,
    /// That attempt discards the names that it cannot publish.
    #[prost(bool, tag = "3")]
    pub is_forced: bool,
    /// The tree has nothing left to publish, and cannot become active again.
    #[prost(bool, tag = "4")]
    pub is_sealed: bool,
    /// Why the latest attempt failed.
    #[prost(message, optional, tag = "5")]
    pub failure: Option<Failure>,
    /// See [`TreeInfo::moved_at`].
    #[prost(uint64, tag = "6")]
    pub moved_at: u64,
    /// See [`TreeInfo::former_paths`].
    #[prost(bytes = "vec", repeated, tag = "7")]
    pub former_paths: Vec<Vec<u8>>,
    /// Present if the servers have created `root`, because the first one was lost.
    #[prost(message, optional, tag = "8")]
    pub substitute: Option<Substitute>,
}

/// See [`WriteBack::substitute`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Substitute {
    /// The first root, in whose partition the root's records stay.
    #[prost(message, required, tag = "1")]
    pub first_root: PFid,
    /// The inode number of the new root.
    #[prost(uint64, tag = "2")]
    pub inode: u64,
}

/// The new place of a write-back tree.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Relocation {
    /// The [`Tree::revision`] that has lost its root.
    #[prost(uint64, tag = "1")]
    pub revision: u64,
    /// See [`Tree::path`].
    #[prost(bytes = "vec", tag = "2")]
    pub path: Vec<u8>,
    /// See [`Tree::fids`].
    #[prost(message, repeated, tag = "3")]
    pub fids: Vec<PFid>,
    /// The directory at that path.
    #[prost(message, required, tag = "4")]
    pub root: BfsHandle,
    /// Its inode number.
    #[prost(uint64, tag = "5")]
    pub inode: u64,
}

/// The result of an attempt to end a write-back tree.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Conclusion {
    /// The tree.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// See [`WriteBack::ending`].
    #[prost(uint64, tag = "2")]
    pub ending: u64,
    /// With a failure, the tree becomes active again. Otherwise it is sealed.
    #[prost(message, optional, tag = "3")]
    pub failure: Option<Failure>,
}

/// See [`crate::AnnexChange::Tree`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct TreeCommand {
    /// The change.
    #[prost(oneof = "TreeChange", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9")]
    pub change: Option<TreeChange>,
}

/// The changes of the registry. One that names an id has no effect unless that tree is in a
/// preceding state, so a delayed duplicate is harmless.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum TreeChange {
    /// Enters a tree as starting, and assigns its id.
    #[prost(message, tag = "1")]
    Start(Tree),
    /// Makes a starting tree active.
    #[prost(uint64, tag = "2")]
    Activate(u64),
    /// Marks a tree as ending.
    #[prost(uint64, tag = "3")]
    End(u64),
    /// Removes an ending tree.
    #[prost(uint64, tag = "4")]
    Remove(u64),
    /// Forbids or allows new trees.
    #[prost(bool, tag = "5")]
    Forbid(bool),
    /// Like [`Self::End`], for a write-back tree that must end even if it cannot be published.
    #[prost(uint64, tag = "6")]
    Abandon(u64),
    /// Concludes an attempt to end a write-back tree.
    #[prost(message, tag = "7")]
    Conclude(Conclusion),
    /// Records that every node can read format version 16.
    #[prost(message, tag = "8")]
    EnableFormat16(()),
    /// Makes a write-back tree follow its root.
    #[prost(message, tag = "9")]
    Relocate(Relocation),
}

/// The paths from "/" to the canonical `path`, both included.
pub fn path_chain(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    let is_end = |end: &usize| *end == 1 || path.get(*end).is_none_or(|byte| *byte == b'/');
    (1..=path.len()).filter(is_end).map(|end| &path[..end])
}

impl Tree {
    /// The root directory.
    pub fn root(&self) -> Fid {
        self.fids.last().copied().unwrap_or_default().into()
    }

    /// See [`bb_proto::tree::revision`].
    pub fn revision(&self) -> u64 {
        bb_proto::tree::revision(
            self.id,
            self.write_back.as_ref().map_or(0, |details| details.moved_at),
        )
    }

    /// The ancestors from "/" on, and then the root.
    pub fn chain(&self) -> impl Iterator<Item = (&[u8], Fid)> {
        path_chain(&self.path).zip(self.fids.iter().map(|fid| Fid::from(*fid)))
    }

    /// Whether the canonical `path` is the root or lies below it.
    pub fn contains(&self, path: &[u8]) -> bool {
        let is_below = |rest: &[u8]| matches!(rest, [] | [b'/', ..]) || self.path == b"/";
        path.strip_prefix(&self.path[..]).is_some_and(is_below)
    }

    /// Whether servers may cache and grant leases.
    pub fn is_active(&self) -> bool {
        self.state() == TreeState::Active
    }

    /// The root's path for a message.
    pub fn label(&self) -> String {
        String::from_utf8_lossy(&self.path).replace(char::is_control, "?")
    }

    /// Names the tree in a message to the user `uid`, who may be unable to list its path.
    pub fn name_for(&self, uid: u32) -> String {
        if uid == 0 || uid == self.uid {
            format!("the tree {}", self.label())
        } else {
            format!("a tree of user {}", self.uid)
        }
    }

    /// The part that clients get.
    pub fn info(&self) -> TreeInfo {
        let mut info = TreeInfo::default();
        (info.id, info.mode, info.state, info.uid) = (self.id, self.mode, self.state, self.uid);
        info.path.clone_from(&self.path);
        info.fids.clone_from(&self.fids);
        if let Some(details) = &self.write_back {
            info.failure.clone_from(&details.failure);
            info.moved_at = details.moved_at;
            info.former_paths.clone_from(&details.former_paths);
        }
        info
    }

    fn end(&mut self, epoch: u64, is_forced: bool) {
        let state = self.state();
        if let Some(write_back) = &mut self.write_back
            && (state != TreeState::Ending || is_forced && !write_back.is_forced)
        {
            (write_back.ending, write_back.is_forced, write_back.failure) =
                (epoch, is_forced, None);
            // A tree that was never active has no names.
            write_back.is_sealed |= state == TreeState::Starting;
        }
        self.set_state(TreeState::Ending);
    }

    fn conclude(&mut self, conclusion: &Conclusion) {
        let is_ending = self.id == conclusion.id && self.state() == TreeState::Ending;
        let is_current = |it: &&mut WriteBack| it.ending == conclusion.ending && !it.is_sealed;
        if let Some(write_back) = self.write_back.as_mut().filter(|it| is_ending && is_current(it))
        {
            write_back.failure.clone_from(&conclusion.failure);
            write_back.is_sealed = conclusion.failure.is_none();
            if !write_back.is_sealed {
                self.set_state(TreeState::Active);
            }
        }
    }

    /// The FIDs reveal a root that was moved directly on the backing file system.
    fn encloses(&self, other: &Self) -> bool {
        self.contains(&other.path) || other.fids.contains(&self.root().into())
    }

    fn check(&self) -> Result<(), String> {
        // Servers permit this only in an ad hoc instance.
        if self.path == b"/" && self.write_back.is_some() && self.fids.len() == 1 {
            return Ok(());
        }
        if self.path == b"/" {
            return Err("the whole file system cannot be a tree; choose a directory in it".into());
        }
        let mut names = self.path.split(|byte| *byte == b'/').skip(1);
        let depth = names.clone().count();
        if self.path.len() > PATH_BYTES_MAX || depth > DEPTH_MAX {
            return Err(format!(
                "the path of a tree may have at most {PATH_BYTES_MAX} bytes and {DEPTH_MAX} \
                 components"
            ));
        }
        let is_valid = self.path.starts_with(b"/")
            && !names.any(|name| matches!(name, b"" | b"." | b".."))
            && self.fids.len() == depth + 1
            && self.mode()
                == if self.write_back.is_some() { TreeMode::WriteBack } else { TreeMode::Cached };
        if is_valid { Ok(()) } else { Err("the tree's path or mode is invalid".into()) }
    }
}

impl Annex {
    /// The tree with this id.
    pub fn tree(&self, id: u64) -> Option<&Tree> {
        self.trees.iter().find(|tree| tree.id == id)
    }

    /// The tree that contains the canonical `path`, in any state.
    pub fn tree_of(&self, path: &[u8]) -> Option<&Tree> {
        self.trees.iter().find(|tree| tree.contains(path))
    }

    /// True in a scratch instance, which is one write-back tree and never syncs by age.
    pub fn is_scratch(&self) -> bool {
        let is_whole = |tree: &Tree| tree.path == b"/" && tree.write_back.is_some();
        self.sync_age_seconds() < 0 && self.trees.iter().any(is_whole)
    }

    /// The trees of which `directory` is the root or an ancestor.
    pub fn trees_through(&self, directory: Fid) -> impl Iterator<Item = &Tree> {
        self.trees.iter().filter(move |tree| tree.fids.contains(&directory.into()))
    }

    /// Applies a change that takes effect at `epoch`.
    pub(crate) fn change_trees(&mut self, change: &TreeChange, epoch: u64) -> Result<(), String> {
        let trees = self.trees.iter_mut();
        match change {
            TreeChange::Start(new) => self.start_tree(new, epoch)?,
            TreeChange::Activate(id) => trees
                .filter(|tree| tree.id == *id && tree.state() == TreeState::Starting)
                .for_each(|tree| tree.set_state(TreeState::Active)),
            TreeChange::End(id) | TreeChange::Abandon(id) => trees
                .filter(|tree| tree.id == *id)
                .for_each(|tree| tree.end(epoch, matches!(change, TreeChange::Abandon(_)))),
            TreeChange::Conclude(conclusion) => trees.for_each(|tree| tree.conclude(conclusion)),
            TreeChange::Remove(id) => self.trees.retain(|tree| {
                let has_names = tree.write_back.as_ref().is_some_and(|it| !it.is_sealed);
                tree.id != *id || tree.state() != TreeState::Ending || has_names
            }),
            TreeChange::EnableFormat16(()) => {}
            TreeChange::Relocate(relocation) => self.relocate(relocation, epoch)?,
            TreeChange::Forbid(forbid) => self.forbids_trees = *forbid,
        }
        self.has_format_10 = true;
        self.has_format_16 |= change.needs_format_16();
        if change.is_write_back() || change.needs_format_16() {
            (self.has_format_12, self.has_format_13, self.has_format_14) = (true, true, true);
        }
        Ok(())
    }

    /// Moves a write-back tree, unless it has moved since.
    ///
    /// # Errors
    /// The reason why no tree can be there.
    pub fn relocate(&mut self, to: &Relocation, epoch: u64) -> Result<(), String> {
        let Some(index) = self.trees.iter().position(|tree| tree.revision() == to.revision) else {
            return Ok(());
        };
        let old = &self.trees[index];
        let mut new = Tree { path: to.path.clone(), fids: to.fids.clone(), ..old.clone() };
        let details = new.write_back.as_mut().ok_or("only a write-back tree follows its root")?;
        if details.root != to.root {
            let first_root =
                details.substitute.map_or(old.root().into(), |earlier| earlier.first_root);
            details.substitute = Some(Substitute { first_root, inode: to.inode });
            details.root = to.root.clone();
        }
        details.moved_at = epoch;
        let former = &mut details.former_paths;
        former.retain(|path| *path != old.path);
        former.push(old.path.clone());
        // Jobs have most likely used the first path and the latest one, so those go last.
        while !former.is_empty() && former.concat().len() + to.path.len() > PATH_BYTES_MAX {
            former.remove(usize::from(former.len() > 2));
        }
        new.check()?;
        // Another tree may not have followed its root yet, so its path proves nothing.
        if self
            .trees
            .iter()
            .any(|other| other.id != new.id && new.fids.contains(&other.root().into()))
        {
            return Err("trees cannot be nested".into());
        }
        self.trees[index] = new;
        self.trees.sort_by(|one, other| one.path.cmp(&other.path));
        Ok(())
    }

    fn start_tree(&mut self, new: &Tree, id: u64) -> Result<(), String> {
        new.check()?;
        match self.trees.iter().find(|old| old.encloses(new) || new.encloses(old)) {
            Some(old) if old.path == new.path && old.mode != new.mode => {
                return Err(format!("it is a {} tree; turn that off first", old.mode().name()));
            }
            Some(old) if old.path == new.path && old.fids == new.fids => return Ok(()),
            Some(old) => {
                let relation = if old.encloses(new) { "lies in" } else { "contains" };
                let old = old.name_for(new.uid);
                return Err(format!("it {relation} {old}, and trees cannot be nested"));
            }
            None => {}
        }
        if new.is_for_keep && !self.keeps.iter().any(|keep| keep.has_started(new)) {
            return Err("its keep has ended".into());
        }
        if self.forbids_trees {
            return Err("an administrator has forbidden new trees".into());
        }
        if self.trees.len() >= TREES_MAX {
            return Err(format!("the cluster has {TREES_MAX} trees already; turn one off first"));
        }
        let at = self.trees.partition_point(|old| old.path < new.path);
        self.trees.insert(at, Tree { id, state: TreeState::Starting.into(), ..new.clone() });
        Ok(())
    }
}

impl TreeChange {
    /// True if the change needs format 14, which has write-back trees.
    pub(crate) const fn is_write_back(&self) -> bool {
        matches!(
            self,
            Self::Start(Tree { write_back: Some(_), .. }) | Self::Abandon(_) | Self::Conclude(_)
        )
    }

    pub(crate) const fn needs_format_16(&self) -> bool {
        matches!(self, Self::EnableFormat16(()) | Self::Relocate(_))
    }

    /// Describes the change if administrators may propose it.
    pub(crate) fn admin_action(&self) -> Option<String> {
        let Self::Forbid(forbid) = self else { return None };
        Some(format!("{} new trees", if *forbid { "forbid" } else { "allow" }))
    }

    /// The event to record if the change takes effect on `annex`.
    pub(crate) fn event(&self, annex: &Annex) -> Option<Event> {
        let (verb, tree) = match self {
            Self::Start(tree) => ("start", tree),
            Self::Relocate(to) => {
                ("move", annex.trees.iter().find(|tree| tree.revision() == to.revision)?)
            }
            Self::End(id) | Self::Abandon(id) => ("end", annex.tree(*id)?),
            Self::Conclude(Conclusion { id, failure: Some(_), .. }) => ("keep", annex.tree(*id)?),
            _ => return Some(Event::new(EventKind::Settings, 0, self.admin_action()?)),
        };
        let text = format!("{verb} the {} tree {}", tree.mode().name(), tree.label());
        Some(Event::new(EventKind::Tree, 0, text))
    }
}

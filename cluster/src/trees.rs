//! The registry of trees, in the annex. See decision 56.
//!
//! Voters apply the limits on paths, so a change of them needs a new command version.

use bb_proto::meta::{BfsHandle, PFid};
use bb_proto::scratch::Scratch;
use bb_proto::tree::{TreeInfo, TreeMode, TreeState};
use bb_proto::{Failure, Fid};
use prost::Message;

use crate::annex::Annex;
use crate::event::{Event, EventKind};
use crate::space_limits::Shares;

/// The most cached and write-back trees in a cluster.
pub const TREES_MAX: u64 = 1_024;
/// The most scratch directories in a cluster.
pub const SCRATCH_MAX: u64 = 16_384;
/// The most trees after a [`TreeChange::Start`]. An annex had to fit one reply before format 24.
const STARTED_TREES_MAX: u64 = 256;
/// The longest path of a root. With [`DEPTH_MAX`], it lets the list of all trees fit one reply.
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
    /// Present for a scratch directory, which is never published. From format 24 on.
    #[prost(message, optional, tag = "9")]
    pub scratch: Option<Scratch>,
}

/// See [`TreeChange::Admit`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Admission {
    /// The tree.
    #[prost(message, required, tag = "1")]
    pub tree: Tree,
    /// The limits on the number of scratch directories if it is one, and otherwise of other trees.
    #[prost(message, required, tag = "2")]
    pub count: Shares,
    /// The limits on the bytes that keeps and scratch directories reserve.
    #[prost(message, required, tag = "3")]
    pub space: Shares,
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
    #[prost(oneof = "TreeChange", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10")]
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
    /// Replaces [`Self::Start`] from format 24 on. It also changes the settings of a scratch directory.
    #[prost(message, tag = "10")]
    Admit(Admission),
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

    /// The settings of a scratch directory.
    pub fn scratch(&self) -> Option<Scratch> {
        self.write_back.as_ref()?.scratch
    }

    /// Whether the servers remove its files to make room.
    pub fn evicts(&self) -> bool {
        self.scratch().is_some_and(|settings| settings.evicts)
    }

    /// A phrase such as "cached tree".
    pub fn kind(&self) -> String {
        match self.scratch() {
            Some(_) => "scratch directory".to_owned(),
            None => format!("{} tree", self.mode().name()),
        }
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
        let noun = if self.scratch().is_some() { "scratch directory" } else { "tree" };
        if uid == 0 || uid == self.uid {
            format!("the {noun} {}", self.label())
        } else {
            format!("a {noun} of user {}", self.uid)
        }
    }

    /// The command that ends it.
    pub fn off_command(&self) -> &'static str {
        if self.scratch().is_some() { "`bbctl scratch --off`" } else { "`bbctl tree off`" }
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
            info.scratch = details.scratch;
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
        let is_ending = self.state() == TreeState::Ending;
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
    /// All trees, sorted by path.
    pub fn all_trees(&self) -> impl Iterator<Item = &Tree> + Clone {
        self.trees.iter().map(|entry| &**entry)
    }

    /// The tree with this id. A server uses [`crate::IndexedAnnex::tree`].
    pub fn tree(&self, id: u64) -> Option<&Tree> {
        self.all_trees().find(|tree| tree.id == id)
    }

    /// The trees whose root has the canonical `path`.
    pub fn trees_at(&self, path: &[u8]) -> impl Iterator<Item = &Tree> {
        let first = self.trees.partition_point(|tree| &tree.path[..] < path);
        self.trees[first..].iter().map(|entry| &**entry).take_while(move |tree| tree.path == path)
    }

    /// The tree that contains the canonical `path`, in any state.
    pub fn tree_of(&self, path: &[u8]) -> Option<&Tree> {
        let at = |above: &[u8]| {
            let first = self.trees.partition_point(|tree| &tree.path[..] < above);
            self.trees.get(first).filter(|tree| tree.path == above)
        };
        path_chain(path).find_map(at).map(|entry| &**entry)
    }

    /// Applies a change that takes effect at `epoch`.
    pub(crate) fn change_trees(&mut self, change: &TreeChange, epoch: u64) -> Result<(), String> {
        let trees = self.trees.iter_mut();
        match change {
            TreeChange::Start(new) => {
                self.start_tree(new, Shares::of_table(STARTED_TREES_MAX, 0), epoch)?;
            }
            TreeChange::Admit(admission) => self.admit_tree(admission, epoch)?,
            TreeChange::Activate(id) => trees
                .filter(|tree| tree.id == *id && tree.state() == TreeState::Starting)
                .for_each(|tree| tree.set_state(TreeState::Active)),
            TreeChange::End(id) | TreeChange::Abandon(id) => trees
                .filter(|tree| tree.id == *id)
                .for_each(|tree| tree.end(epoch, matches!(change, TreeChange::Abandon(_)))),
            TreeChange::Conclude(conclusion) => trees
                .filter(|tree| tree.id == conclusion.id)
                .for_each(|tree| tree.conclude(conclusion)),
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
        let mut new = Tree { path: to.path.clone(), fids: to.fids.clone(), ..Tree::clone(old) };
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
        self.trees[index] = new.into();
        self.trees.sort_by(|one, other| one.path.cmp(&other.path));
        Ok(())
    }

    /// After an error, the caller discards the annex.
    fn admit_tree(&mut self, admission: &Admission, id: u64) -> Result<(), String> {
        let new = &admission.tree;
        let before = Shares::sum(new.uid, self.reservations());
        self.start_tree(new, admission.count, id)?;
        let Some(settings) = new.scratch() else { return Ok(()) };
        let entered = self.trees.iter_mut().find(|tree| tree.fids == new.fids);
        if let Some(details) = entered.and_then(|tree| tree.write_back.as_mut()) {
            details.scratch = Some(settings);
        }
        let after = Shares::sum(new.uid, self.reservations());
        let fits = after.all <= admission.space.all && after.user <= admission.space.user;
        if !fits && after.all > before.all {
            return Err("another request has just taken the room".into());
        }
        Ok(())
    }

    fn start_tree(&mut self, new: &Tree, count_max: Shares, id: u64) -> Result<(), String> {
        new.check()?;
        match self.all_trees().find(|old| old.encloses(new) || new.encloses(old)) {
            Some(old) if old.path == new.path && old.kind() != new.kind() => {
                return Err(format!("it is a {}; turn that off first", old.kind()));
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
        let alike =
            self.all_trees().filter(|old| old.scratch().is_some() == new.scratch().is_some());
        let count = Shares::sum(new.uid, alike.map(|old| (old.uid, 1)));
        let noun = if new.scratch().is_some() { "scratch directories" } else { "trees" };
        if count.all >= count_max.all {
            return Err(format!(
                "the cluster has {} {noun} already; turn one off first",
                count.all
            ));
        }
        if count.user >= count_max.user {
            return Err(format!("a user can have {} {noun}; turn one off first", count_max.user));
        }
        let at = self.trees.partition_point(|old| old.path < new.path);
        let entry = Tree { id, state: TreeState::Starting.into(), ..new.clone() };
        self.trees.insert(at, entry.into());
        Ok(())
    }
}

impl TreeChange {
    /// True if the change needs format 14, which has write-back trees.
    pub(crate) const fn is_write_back(&self) -> bool {
        matches!(
            self,
            Self::Start(Tree { write_back: Some(_), .. })
                | Self::Admit(Admission { tree: Tree { write_back: Some(_), .. }, .. })
                | Self::Abandon(_)
                | Self::Conclude(_)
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
            Self::Admit(Admission { tree, .. }) if annex.trees_at(&tree.path).next().is_some() => {
                ("change", tree)
            }
            Self::Start(tree) | Self::Admit(Admission { tree, .. }) => ("start", tree),
            Self::Relocate(to) => {
                ("move", annex.all_trees().find(|tree| tree.revision() == to.revision)?)
            }
            Self::End(id) | Self::Abandon(id) => ("end", annex.tree(*id)?),
            Self::Conclude(Conclusion { id, failure: Some(_), .. }) => ("keep", annex.tree(*id)?),
            _ => return Some(Event::new(EventKind::Settings, 0, self.admin_action()?)),
        };
        let text = format!("{verb} the {} {}", tree.kind(), tree.label());
        Some(Event::new(EventKind::Tree, 0, text))
    }
}

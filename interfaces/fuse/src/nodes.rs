//! The inodes that the kernel knows, here called nodes.
//!
//! A node's id is its inode number on the backing file system, so that it is the same on every
//! host. FUSE gives the root the id 1, so those two numbers are swapped. An *alias* is a node with
//! another id. There are two reasons for one:
//!
//! - The kernel still knows another file under the number, which the backing file system has reused
//!   or repeats in a snapshot. An id never passes from one file to another.
//! - The kernel has one name for a directory. If another client has moved the directory, the kernel
//!   moves that name at the next lookup, but only if no rename holds its locks. Otherwise the call
//!   fails with `ESTALE`, and is repeated once. That second lookup gets an alias.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use bb_client::{ContentsVersion, Entry, Handle, Place};
use bb_proto::Fid;
use bb_proto::meta::Attributes;
use bb_runtime::Instant;
use fuser::Errno;
use rustc_hash::{FxHashMap, FxHasher};

use crate::attributes::is_directory;
use crate::caches::Validity;
use crate::caller::Caller;
use crate::operations::KernelFile;

/// The id of the root directory.
pub const ROOT: u64 = 1;

/// The table of removed names is emptied at this size.
const VACATED_MAX: usize = 256;

/// A name in the directory with this id.
pub type Name = (u64, Arc<[u8]>);

/// An owned [`Place`]. The root is named by its path, which stays valid after a restore.
#[derive(Clone)]
pub struct Target {
    base: Option<Handle>,
    /// The name in `base`, or the whole path without one.
    path: Vec<u8>,
}

impl Target {
    pub fn place(&self) -> Place<'_> {
        match &self.base {
            None => Place::NoFollow(&self.path),
            Some(base) if self.path.is_empty() => Place::Handle(base),
            Some(base) => Place::Name(base, &self.path),
        }
    }

    /// The entry `name` of this directory.
    #[must_use]
    pub fn child(mut self, name: &[u8]) -> Self {
        self.path.extend_from_slice(name);
        self
    }
}

/// An inode.
#[derive(Default)]
pub struct Node {
    /// `None` for the root.
    pub handle: Option<Handle>,
    /// The kernel's references.
    lookups: u64,
    /// For an alias: the inode number that programs see.
    alias_of: Option<u64>,
    /// For an alias: the file that had its number, until it is known whether that still exists.
    pub namesake: Option<Box<Handle>>,
    /// The worker that has all opens of the file.
    pub worker: usize,
    /// The name under which the kernel last found the node.
    pub name: Option<Name>,
    /// The attributes that the kernel last got.
    pub attributes: Attributes,
    /// The reason for which `attributes` may answer its next requests.
    pub validity: Validity,
    /// A process has tried to copy the file onto itself.
    pub had_self_copy: bool,
    /// A process that reads the file has emptied its backing file, in order to copy it there.
    pub is_emptied_by_reader: bool,
    /// The names of the extended attributes, and when they expire.
    pub xattr_names: Option<(Vec<u8>, Instant)>,
    /// Number of opens: all, those for writing, and those that use the page cache.
    pub opens: u32,
    pub writers: u32,
    pub cached_opens: u32,
    /// Number of opens through which a mapping can make pages dirty.
    pub mappable_opens: u32,
    /// Number of opens with close-to-open consistency.
    pub unclaimed_opens: u32,
    /// True if the kernel has read pages since the first of the opens. A mapping or a splice does that
    /// for any open.
    pub has_read_pages: bool,
    /// True once a process has requested a lock.
    pub was_locked: bool,
    pub kernel: KernelFile,
    /// The contents in the kernel's page cache, if they are known.
    pub version: Option<ContentsVersion>,
    /// The values of [`Nodes::clock`] at the last change through this mount, and the last lookup.
    changed_at: u64,
    seen_at: u64,
    /// For a directory that was found in a new parent: the threads that got that reply. The kernel
    /// has moved its name once one of them makes a request on it.
    moved_for: Vec<u32>,
}

/// All nodes.
pub struct Nodes {
    nodes: FxHashMap<u64, Node>,
    /// Users choose names, so this map must not depend on a weak hash function.
    by_name: BTreeMap<Name, u64>,
    /// The newest alias of each file that has one.
    aliases: FxHashMap<Fid, u64>,
    /// The worker of each recently removed name, unless that is its default worker. A server
    /// recognizes the replacement of a file only if the removal and the creation use one session.
    vacated: BTreeMap<Name, usize>,
    root_inode: u64,
    workers: usize,
    clock: u64,
}

impl Nodes {
    pub fn new(root_inode: u64, workers: usize) -> Self {
        let nodes = [(ROOT, Node::default())].into_iter().collect();
        Self {
            nodes,
            by_name: BTreeMap::new(),
            aliases: FxHashMap::default(),
            vacated: BTreeMap::new(),
            root_inode,
            workers,
            clock: 0,
        }
    }

    /// Number of nodes.
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// The id of an entry's file, if the kernel knows that file.
    pub fn id_of(&self, entry: &Entry) -> Option<u64> {
        let fid = entry.handle.fid();
        let number = self.number_of(entry.attributes.inode);
        let is_same = |node: &Node| node.handle.as_ref().is_none_or(|handle| handle.fid() == fid);
        let usual = || self.nodes.get(&number).is_some_and(is_same).then_some(number);
        self.aliases.get(&fid).copied().or_else(usual)
    }

    /// The inode number that programs see for a node.
    pub fn shown_number(&self, id: u64) -> u64 {
        self.nodes.get(&id).and_then(|node| node.alias_of).unwrap_or(id)
    }

    /// The inode number that programs see for one of the backing file system.
    pub const fn number_of(&self, inode: u64) -> u64 {
        match inode {
            _ if inode == self.root_inode => ROOT,
            ROOT => self.root_inode,
            _ => inode,
        }
    }

    /// A logical time, which every change and lookup advances.
    pub const fn clock(&self) -> u64 {
        self.clock
    }

    pub fn get(&mut self, id: u64) -> Option<&mut Node> {
        self.nodes.get_mut(&id)
    }

    /// The node of an entry, if the kernel knows that file.
    pub fn of_entry(&self, entry: &Entry) -> Option<&Node> {
        self.nodes.get(&self.id_of(entry)?)
    }

    /// How a request names a node, and the node's worker.
    pub fn target(&self, id: u64) -> Result<(Target, usize), Errno> {
        let node = self.nodes.get(&id).ok_or(Errno::ESTALE)?;
        let path = if node.handle.is_none() { b"/".to_vec() } else { Vec::new() };
        Ok((Target { base: node.handle.clone(), path }, node.worker))
    }

    /// How a request names an entry of a directory, and the worker for it.
    pub fn child(&self, name: &Name) -> Result<(Target, usize), Errno> {
        let target = self.target(name.0)?.0.child(&name.1);
        let known = self.by_name.get(name).and_then(|id| self.nodes.get(id));
        Ok((target, known.map_or_else(|| self.default_worker(name), |node| node.worker)))
    }

    /// The node that the kernel last found under `name`.
    pub fn id_by_name(&self, name: &Name) -> Option<u64> {
        self.by_name.get(name).copied()
    }

    /// True if the node `id` is `top`, or was last found in a directory below it.
    pub fn is_below(&self, id: u64, top: u64) -> bool {
        self.lineage(id).any(|id| id == top)
    }

    /// The handles of a node and of the directories in which it was last found, upwards.
    pub fn handles_upwards(&self, id: u64) -> impl Iterator<Item = &Handle> {
        self.lineage(id).filter_map(|id| self.nodes.get(&id)?.handle.as_ref())
    }

    fn lineage(&self, id: u64) -> impl Iterator<Item = u64> {
        let parent = |id: &u64| Some(self.nodes.get(id)?.name.as_ref()?.0);
        // Renames on other hosts can leave a cycle of outdated names.
        std::iter::successors(Some(id), parent).take(self.nodes.len())
    }

    /// The path in the buffer under which the kernel last found a node.
    pub fn path_of(&self, id: u64) -> Option<Vec<u8>> {
        let mut names = Vec::new();
        for id in self.lineage(id) {
            if id == ROOT {
                names.reverse();
                return Some([b"/", &names.join(&b'/')[..]].concat());
            }
            names.push(&self.nodes.get(&id)?.name.as_ref()?.1[..]);
        }
        None
    }

    /// Makes the next file of an unlinked name use the same worker as the unlink.
    pub fn note_vacated(&mut self, name: Name, worker: usize) {
        if worker != self.default_worker(&name) {
            if self.vacated.len() >= VACATED_MAX {
                self.vacated.clear();
            }
            self.vacated.insert(name, worker);
        }
    }

    /// Spreads names evenly over the workers.
    pub fn default_worker(&self, name: &Name) -> usize {
        if let Some(worker) = self.vacated.get(name) {
            return *worker;
        }
        let mut hasher = FxHasher::default();
        name.hash(&mut hasher);
        usize::try_from((hasher.finish() >> 32) % self.workers as u64).unwrap_or(0)
    }

    /// Counts a reference that the kernel is about to get, and returns the node's id. A new node is
    /// assigned to `worker`.
    pub fn add(&mut self, name: Name, entry: &Entry, worker: usize, caller: &Caller) -> u64 {
        self.clock += 1;
        let id = match self.id_of(entry) {
            Some(id) if is_directory(&entry.attributes) => {
                self.follow_directory(id, name.0, entry, caller.pid)
            }
            Some(id) => id,
            None => self.insert(entry, worker),
        };
        let node = self.nodes.get_mut(&id).expect("the node has just been found or made");
        node.lookups += 1;
        node.seen_at = self.clock;
        node.handle = (id != ROOT).then(|| entry.handle.clone());
        self.set_name(id, Some(name));
        id
    }

    /// Makes a node for an entry, and returns its id. It is an alias if the usual id is taken.
    fn insert(&mut self, entry: &Entry, worker: usize) -> u64 {
        let number = self.number_of(entry.attributes.inode);
        let Some(other) = self.nodes.get(&number) else {
            self.nodes.insert(number, Node { worker, ..Node::default() });
            return number;
        };
        let namesake = other.handle.clone().map(Box::new);
        self.insert_alias(entry, Node { worker, namesake, ..Node::default() })
    }

    fn insert_alias(&mut self, entry: &Entry, node: Node) -> u64 {
        // No file system comes near these inode numbers, and those of a tree are random.
        let id = u64::MAX - self.clock;
        let alias_of = Some(self.number_of(entry.attributes.inode));
        self.nodes.insert(id, Node { alias_of, ..node });
        self.aliases.insert(entry.handle.fid(), id);
        id
    }

    /// Notes that the thread `pid` has found the directory `id` in `parent`. Returns that id, or a new
    /// alias if the kernel cannot move the directory there.
    fn follow_directory(&mut self, id: u64, parent: u64, entry: &Entry, pid: u32) -> u64 {
        let Some(node) = self.nodes.get_mut(&id) else { return id };
        if node.moved_for.is_empty() && node.name.as_ref().is_some_and(|name| name.0 == parent) {
            return id;
        }
        let is_repeated = node.moved_for.contains(&pid);
        node.moved_for.push(pid);
        let worker = node.worker;
        // Below a new alias, the call has used its one repetition already.
        if !is_repeated && self.lineage(parent).all(|above| self.shown_number(above) == above) {
            return id;
        }
        self.insert_alias(entry, Node { worker, ..Node::default() })
    }

    /// Notes whether the namesake of an alias still exists. If so, the alias shows its id as its
    /// inode number, because programs would otherwise take the two for one file.
    pub fn note_namesake(&mut self, id: u64, exists: bool) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        if node.namesake.take().is_some() && exists {
            node.alias_of = Some(id);
        }
    }

    /// Gives a node a newer handle of its file. The kernel never looks up a working directory again,
    /// and after a change of the cluster key, each use of the old handle costs the server a lookup.
    pub fn renew_handle(&mut self, id: u64, handle: Handle) {
        let known = self.nodes.get_mut(&id).and_then(|node| node.handle.as_mut());
        if let Some(known) = known.filter(|known| known.fid() == handle.fid()) {
            *known = handle;
        }
    }

    /// Notes a request of the thread `pid` on a node.
    pub fn note_use(&mut self, id: u64, pid: u32) {
        if let Some(node) = self.nodes.get_mut(&id)
            && node.moved_for.contains(&pid)
        {
            node.moved_for = Vec::new();
        }
    }

    /// True if the kernel must not keep the attributes from a lookup of the node. Its request for them
    /// confirms a move, and gives an alias its inode number.
    pub fn is_provisional(&self, id: u64) -> bool {
        self.nodes
            .get(&id)
            .is_some_and(|node| node.alias_of.is_some() || !node.moved_for.is_empty())
    }

    /// Gives a node a name, which any other node loses.
    pub fn set_name(&mut self, id: u64, name: Option<Name>) {
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.name != name) else { return };
        if let Some(old) = std::mem::replace(&mut node.name, name.clone()) {
            self.by_name.remove(&old);
        }
        let previous = name.and_then(|name| self.by_name.insert(name, id));
        if let Some(previous) = previous.and_then(|id| self.nodes.get_mut(&id)) {
            previous.name = None;
        }
    }

    /// Drops references of the kernel.
    pub fn forget(&mut self, id: u64, lookups: u64) {
        let Some(node) = self.nodes.get_mut(&id).filter(|_| id != ROOT) else { return };
        node.lookups = node.lookups.saturating_sub(lookups);
        if node.lookups == 0 {
            self.set_name(id, None);
            let fid =
                self.nodes.remove(&id).and_then(|node| node.handle).map(|handle| handle.fid());
            if let Some(fid) = fid.filter(|fid| self.aliases.get(fid) == Some(&id)) {
                self.aliases.remove(&fid);
            }
        }
    }

    /// Records that this mount has changed a file or directory.
    pub fn note_change(&mut self, id: u64) {
        self.clock += 1;
        if let Some(node) = self.nodes.get_mut(&id) {
            node.changed_at = self.clock;
            node.validity.note_change();
        }
    }

    /// Records that a name was removed, and returns its node.
    pub fn note_removal(&mut self, name: &Name) -> Option<u64> {
        self.note_change(name.0);
        let id = *self.by_name.get(name)?;
        self.note_change(id);
        self.set_name(id, None);
        Some(id)
    }

    /// True if this mount is writing the node, or has changed it after the logical time `since`.
    pub fn has_changed(&self, id: u64, since: u64) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.writers > 0 || node.changed_at > since)
    }

    /// Like [`Self::has_changed`], for the file of an entry or else for its directory.
    pub fn is_outdated(&self, directory: u64, entry: Option<&Entry>, since: u64) -> bool {
        let id = entry.map_or(Some(directory), |entry| self.id_of(entry));
        id.is_some_and(|id| self.has_changed(id, since))
    }

    /// The directory that the kernel last found under `name`.
    pub fn directory_at(&self, name: &Name) -> Option<Fid> {
        let node = self.nodes.get(self.by_name.get(name)?)?;
        node.handle.as_ref().filter(|_| is_directory(&node.attributes)).map(Handle::fid)
    }

    /// For a directory: the place at which the kernel last found it, and its FID.
    pub fn named_directory(&self, id: u64) -> Option<(Target, Fid)> {
        let name = self.nodes.get(&id)?.name.as_ref()?;
        let fid = self.directory_at(name)?;
        Some((self.child(name).ok()?.0, fid))
    }

    /// Returns the ids and names of at most `count` files that are not open and were looked up longest ago.
    /// Directories stay: dropping one would detach a working directory or a mount within it.
    pub fn take_oldest(&mut self, count: usize) -> Vec<(u64, Name)> {
        let is_unused = |(_, node): &(&u64, &mut Node)| {
            node.opens == 0 && node.name.is_some() && !is_directory(&node.attributes)
        };
        let mut unused: Vec<_> = self.nodes.iter_mut().filter(is_unused).collect();
        if count < unused.len() {
            unused.select_nth_unstable_by_key(count, |(_, node)| node.seen_at);
            unused.truncate(count);
        }
        // The kernel may keep a file, which must then not be the first choice again.
        unused.iter_mut().for_each(|(_, node)| node.seen_at = self.clock);
        unused.iter().filter_map(|(id, node)| Some((**id, node.name.clone()?))).collect()
    }
}

//! One tree's records in a partition. Every change passes through here, which keeps the counts.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::records::{Backing, Entry, Inode, Rare, Stripe, Xattr};

/// What the allocator adds to a small allocation, on average.
const ALLOCATION_BYTES: usize = 8;
/// The first node of a B-tree has room for this many entries.
const NODE_ENTRIES: usize = 11;

/// A stripe with its entries.
#[derive(Default, Debug, PartialEq, Eq)]
pub struct Directory {
    /// The stripe.
    pub stripe: Stripe,
    /// The entries, including the removed names that are still published.
    pub entries: BTreeMap<Box<[u8]>, Entry>,
    /// The number of current names.
    pub names: u64,
    /// The number of those that are directories.
    pub subdirectories: u32,
}

impl Directory {
    /// The entries after the name `after`.
    pub fn after(&self, after: &[u8]) -> impl Iterator<Item = (&[u8], &Entry)> + use<'_> {
        let range = self.entries.range::<[u8], _>((Bound::Excluded(after), Bound::Unbounded));
        range.map(|(name, entry)| (&name[..], entry))
    }
}

/// The records of one tree in one partition.
#[derive(Default, Debug, PartialEq, Eq)]
pub struct TreeTable {
    /// Boxed, so that the free slots of the B-tree are small.
    inodes: BTreeMap<u64, Box<Inode>>,
    directories: BTreeMap<u64, Directory>,
    /// The inodes without links whose data is not dropped yet.
    unlinked: BTreeSet<u64>,
    splitting: BTreeSet<u64>,
    /// The number of entries that [differ](Entry::differs).
    pub differing: u64,
    /// The number of entries that [are outdated](Entry::is_outdated).
    pub outdated: u64,
    /// The number of inodes that [are changed](Inode::is_changed).
    pub changed: u64,
    /// The number of inodes that [are dropped](Inode::is_dropped).
    pub dropped: u64,
    bytes_by_user: BTreeMap<u32, u64>,
    bytes: u64,
    backing_bytes: u64,
}

/// The memory of one element of a B-tree, which is two thirds full on average.
const fn slot_bytes<K, V>() -> usize {
    (size_of::<K>() + size_of::<V>()) * 3 / 2
}

fn backing_bytes(backing: &Backing) -> usize {
    let handle = backing.handle.bfs.len() + backing.handle.handle.len();
    let rare = backing.rare.as_deref().map_or(0, |rare| {
        let names: usize = rare.xattr_names.iter().map(|name| size_of_val(name) + name.len()).sum();
        size_of_val(rare) + names + rare.former.as_ref().map_or(0, backing_bytes)
    });
    size_of::<Backing>() + handle + 3 * ALLOCATION_BYTES + rare
}

fn inode_bytes(inode: &Inode) -> usize {
    let xattr = |one: &Xattr| size_of::<Xattr>() + one.name.len() + one.value.len();
    let rare = inode.rare.as_ref().map_or(0, |rare| {
        size_of::<Rare>() + rare.link.len() + rare.xattrs.iter().map(xattr).sum::<usize>()
    });
    let name = inode.name.len() + ALLOCATION_BYTES;
    slot_bytes::<u64, Box<Inode>>() + size_of::<Inode>() + name + rare
}

const fn entry_bytes(name: &[u8]) -> usize {
    slot_bytes::<Box<[u8]>, Entry>() + name.len() + ALLOCATION_BYTES
}

fn stripe_bytes(stripe: &Stripe) -> usize {
    let first_node = NODE_ENTRIES * size_of::<(Box<[u8]>, Entry)>();
    slot_bytes::<u64, Directory>() + first_node + size_of_val(&stripe.partitions[..])
}

/// Adds `amount` to `total`, or takes it away.
fn count(total: &mut u64, amount: impl Into<u64>, adds: bool) {
    *total = if adds { *total + amount.into() } else { *total - amount.into() };
}

fn set_member(set: &mut BTreeSet<u64>, member: u64, is_member: bool) {
    let _ = if is_member { set.insert(member) } else { set.remove(&member) };
}

impl TreeTable {
    /// All inodes by number.
    pub const fn inodes(&self) -> &BTreeMap<u64, Box<Inode>> {
        &self.inodes
    }

    /// All stripes by the number of their directory.
    pub const fn directories(&self) -> &BTreeMap<u64, Directory> {
        &self.directories
    }

    /// The inodes without links whose data is not dropped yet.
    pub const fn unlinked(&self) -> &BTreeSet<u64> {
        &self.unlinked
    }

    /// The directories that wait for their split.
    pub const fn splitting(&self) -> &BTreeSet<u64> {
        &self.splitting
    }

    /// The entry of a name. It is empty if there is none.
    pub fn entry(&self, directory: u64, name: &[u8]) -> Entry {
        let directory = self.directories.get(&directory);
        directory.and_then(|it| it.entries.get(name)).copied().unwrap_or_default()
    }

    /// The memory of all records.
    pub const fn bytes(&self) -> u64 {
        self.bytes + self.backing_bytes
    }

    /// The memory without that of the backing files, so that a sync does not change it.
    pub const fn charged_bytes(&self) -> u64 {
        self.bytes
    }

    /// One user's part of that.
    pub fn bytes_of(&self, uid: u32) -> u64 {
        self.bytes_by_user.get(&uid).copied().unwrap_or(0)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.inodes.is_empty() && self.directories.is_empty()
    }

    fn charge(&mut self, uid: u32, bytes: usize, adds: bool) {
        count(&mut self.bytes, bytes as u64, adds);
        let own = self.bytes_by_user.entry(uid).or_default();
        count(own, bytes as u64, adds);
        if *own == 0 {
            self.bytes_by_user.remove(&uid);
        }
    }

    fn count_inode(&mut self, number: u64, inode: &Inode, adds: bool) {
        self.charge(inode.uid, inode_bytes(inode), adds);
        count(
            &mut self.backing_bytes,
            inode.backing.as_deref().map_or(0, backing_bytes) as u64,
            adds,
        );
        count(&mut self.changed, inode.is_changed(), adds);
        count(&mut self.dropped, inode.is_dropped, adds);
        if inode.links == 0 && !inode.is_dropped {
            set_member(&mut self.unlinked, number, adds);
        }
    }

    /// Adds, replaces or removes an inode, and returns the old one.
    pub(super) fn set_inode(&mut self, number: u64, new: Option<Box<Inode>>) -> Option<Box<Inode>> {
        let old = self.inodes.remove(&number);
        if let Some(old) = &old {
            self.count_inode(number, old, false);
        }
        if let Some(new) = new {
            self.count_inode(number, &new, true);
            self.inodes.insert(number, new);
        }
        old
    }

    /// Changes an inode if it exists.
    pub(super) fn edit_inode(&mut self, number: u64, edit: impl FnOnce(&mut Inode)) {
        if let Some(mut inode) = self.set_inode(number, None) {
            edit(&mut inode);
            self.set_inode(number, Some(inode));
        }
    }

    /// Changes a stripe, which starts as a removed one if it does not exist. A removed stripe
    /// without entries is discarded.
    pub(super) fn edit_stripe(&mut self, number: u64, edit: impl FnOnce(&mut Stripe)) {
        let mut directory = self.take_directory(number);
        edit(&mut directory.stripe);
        self.put_directory(number, directory);
    }

    fn take_directory(&mut self, number: u64) -> Directory {
        let Some(directory) = self.directories.remove(&number) else {
            let stripe = Stripe { is_removed: true, ..Stripe::default() };
            return Directory { stripe, ..Directory::default() };
        };
        self.charge(directory.stripe.uid, stripe_bytes(&directory.stripe), false);
        directory
    }

    fn put_directory(&mut self, number: u64, directory: Directory) {
        set_member(&mut self.splitting, number, directory.stripe.is_splitting);
        if !directory.stripe.is_removed || !directory.entries.is_empty() {
            self.charge(directory.stripe.uid, stripe_bytes(&directory.stripe), true);
            self.directories.insert(number, directory);
        }
    }

    /// Replaces the entry of a name. An entry that records nothing is removed.
    pub(super) fn set_entry(&mut self, number: u64, name: &[u8], new: Entry) {
        let mut directory = self.take_directory(number);
        let new = Some(new).filter(|new| new.current != 0 || new.differs());
        let old = match new {
            Some(new) => directory.entries.insert(name.into(), new),
            None => directory.entries.remove(name),
        };
        for (entry, adds) in [(old, false), (new, true)] {
            let Some(entry) = entry else { continue };
            self.charge(entry.uid, entry_bytes(name), adds);
            count(&mut self.differing, entry.differs(), adds);
            count(&mut self.outdated, entry.is_outdated(), adds);
            count(&mut directory.names, entry.current != 0, adds);
            let change = if adds { 1 } else { -1 } * i32::from(entry.is_directory());
            directory.subdirectories = directory.subdirectories.saturating_add_signed(change);
        }
        self.put_directory(number, directory);
    }

    /// Removes up to `limit` entries of a stripe, and returns their number.
    pub(super) fn clear_entries(&mut self, number: u64, limit: usize) -> usize {
        let entries = self.directories.get(&number).into_iter().flat_map(|it| it.entries.keys());
        let names: Vec<Box<[u8]>> = entries.take(limit).cloned().collect();
        for name in &names {
            self.set_entry(number, name, Entry::default());
        }
        names.len()
    }

    /// Removes about `limit` records.
    pub(super) fn discard(&mut self, mut limit: usize) {
        while limit > 0
            && let Some(number) = self.directories.keys().next().copied()
        {
            self.edit_stripe(number, |stripe| stripe.is_removed = true);
            limit = limit.saturating_sub(1 + self.clear_entries(number, limit));
        }
        while limit > 0
            && let Some(number) = self.inodes.keys().next().copied()
        {
            self.set_inode(number, None);
            limit -= 1;
        }
    }
}

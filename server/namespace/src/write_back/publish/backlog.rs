//! The outdated entries that a round knows of. Only the round changes what they have on the BFS.

use std::collections::{BTreeMap, BTreeSet};

use crate::write_back::messages::Name;
use crate::write_back::scans::{BATCH_ENTRIES, Item};

#[derive(Default)]
pub(super) struct Backlog {
    items: BTreeMap<Name, Item>,
    by_occupant: BTreeSet<(u64, Name)>,
}

impl Backlog {
    /// Records the state of an entry.
    pub fn set(&mut self, item: Item) {
        for inode in self.items.remove(&item.key).iter().flat_map(Item::occupants) {
            self.by_occupant.remove(&(inode, item.key.clone()));
        }
        if item.entry.is_outdated() {
            self.by_occupant.extend(item.occupants().map(|inode| (inode, item.key.clone())));
            self.items.insert(item.key.clone(), item);
        }
        assert!(self.by_occupant.len() <= 2 * self.items.len(), "the index has a stale name");
    }

    /// A batch of the entries after the name `after`.
    pub fn page(&self, after: &Name) -> Vec<Item> {
        let later = self.items.range(after..).filter(|(key, _)| *key != after);
        later.take(BATCH_ENTRIES).map(|(_, item)| item.clone()).collect()
    }

    /// The entries that may have `inode` on the BFS.
    pub fn holding(&self, inode: u64) -> impl Iterator<Item = &Item> {
        let later = self.by_occupant.range((inode, Name::default())..);
        later.take_while(move |(occupant, _)| *occupant == inode).map(|(_, key)| &self.items[key])
    }

    /// The entries of a directory.
    pub fn within(&self, directory: u64) -> impl Iterator<Item = &Item> {
        let later = self.items.range(Name { directory, name: Vec::new() }..);
        later.map(|(_, item)| item).take_while(move |item| item.key.directory == directory)
    }

    /// False for the name of a directory that has outdated entries itself.
    pub fn is_leaf(&self, item: &Item) -> bool {
        item.occupants().all(|inode| self.within(inode).next().is_none())
    }
}

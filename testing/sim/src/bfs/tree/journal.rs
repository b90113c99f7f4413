//! The namespace changes that are not durable yet, and how to undo them. As in a real journal, a
//! commit covers all earlier changes.

use super::{Kind, SimInode, Tree};

/// How to undo one step of a namespace change.
#[derive(Debug)]
pub(super) enum Undo {
    /// A directory entry was set or removed. `inode` is its previous value.
    Entry { dir: u64, name: Vec<u8>, inode: Option<u64> },
    /// A hidden link was set or removed.
    Hidden { name: String, inode: Option<u64> },
    /// An inode was allocated.
    Allocated(u64),
    /// An inode was freed.
    Freed(u64, SimInode),
    /// An inode's link count changed from `links`.
    Links { inode: u64, links: u32 },
}

impl Tree {
    /// Sets or removes a directory entry.
    pub(super) fn set_entry(&mut self, dir: u64, name: &[u8], inode: Option<u64>) {
        let previous = replace(self.entries_mut(dir), name.to_vec(), inode);
        self.journal.push(Undo::Entry { dir, name: name.to_vec(), inode: previous });
    }

    /// Sets or removes a hidden link, and returns its previous inode.
    pub(super) fn set_hidden(&mut self, name: &str, inode: Option<u64>) -> Option<u64> {
        let previous = replace(&mut self.hidden, name.to_owned(), inode);
        if previous != inode {
            self.journal.push(Undo::Hidden { name: name.to_owned(), inode: previous });
        }
        previous
    }

    /// Sets an inode's link count, and frees the inode at zero.
    pub(super) fn set_links(&mut self, inode: u64, links: u32) {
        self.touch(inode);
        let previous = std::mem::replace(&mut self.inode_mut(inode).links, links);
        self.journal.push(Undo::Links { inode, links: previous });
        if links == 0
            && let Some(node) = self.inodes.remove(&inode)
        {
            self.journal.push(Undo::Freed(inode, node));
        }
    }

    /// Makes all namespace changes durable.
    pub(in crate::bfs) fn commit_metadata(&mut self) {
        self.journal.clear();
        self.removed.clear();
        for node in self.inodes.values_mut() {
            if let Kind::File { name_durable, .. } = &mut node.kind {
                *name_durable = true;
            }
        }
    }

    /// Undoes all namespace changes since the last commit. Returns the number of directory entries
    /// that changed.
    pub(in crate::bfs) fn roll_back(&mut self) -> u64 {
        let mut entries = 0;
        while let Some(undo) = self.journal.pop() {
            match undo {
                Undo::Entry { dir, name, inode } => {
                    replace(self.entries_mut(dir), name, inode);
                    entries += 1;
                }
                Undo::Hidden { name, inode } => drop(replace(&mut self.hidden, name, inode)),
                Undo::Allocated(inode) => drop(self.inodes.remove(&inode)),
                Undo::Freed(inode, node) => drop(self.inodes.insert(inode, node)),
                Undo::Links { inode, links } => self.inode_mut(inode).links = links,
            }
        }
        self.commit_metadata();
        entries
    }
}

fn replace<K: Ord>(
    map: &mut std::collections::BTreeMap<K, u64>,
    key: K,
    value: Option<u64>,
) -> Option<u64> {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    }
}

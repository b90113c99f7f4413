//! An LRU cache of open file descriptors, keyed by BFS handle.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};

use bb_proto::meta::BfsHandle;

/// Handle type, handle bytes, and whether the descriptor is writable.
type Key = (i32, Vec<u8>, bool);

struct Entry {
    fd: Arc<OwnedFd>,
    inode: u64,
    used: u64,
}

/// The descriptor cache.
pub(super) struct FdCache {
    max: usize,
    clock: u64,
    entries: BTreeMap<Key, Entry>,
}

impl FdCache {
    /// Creates an empty cache for at most `max` descriptors.
    pub(super) const fn new(max: usize) -> Self {
        Self { max, clock: 0, entries: BTreeMap::new() }
    }

    /// Returns a cached descriptor for a file. If `writable` is set, only a writable one is
    /// returned.
    pub(super) fn get(&mut self, bfs_handle: &BfsHandle, writable: bool) -> Option<Arc<OwnedFd>> {
        self.clock += 1;
        let mut key = (bfs_handle.handle_type, bfs_handle.handle.clone(), true);
        if !self.entries.contains_key(&key) && !writable {
            key.2 = false;
        }
        let entry = self.entries.get_mut(&key)?;
        entry.used = self.clock;
        Some(entry.fd.clone())
    }

    /// Caches a descriptor, evicting the least recently used one if the cache is full.
    pub(super) fn put(
        &mut self,
        bfs_handle: &BfsHandle,
        writable: bool,
        fd: Arc<OwnedFd>,
        inode: u64,
    ) {
        self.clock += 1;
        if self.entries.len() >= self.max {
            let oldest = self.entries.iter().min_by_key(|(_, e)| e.used).map(|(k, _)| k.clone());
            if let Some(key) = oldest {
                self.entries.remove(&key);
            }
        }
        let key = (bfs_handle.handle_type, bfs_handle.handle.clone(), writable);
        self.entries.insert(key, Entry { fd, inode, used: self.clock });
    }

    /// Evicts a file after an unlink. An open descriptor would keep its space allocated.
    pub(super) fn evict_inode(&mut self, inode: u64) {
        self.entries.retain(|_, entry| entry.inode != inode);
    }

    /// Evicts all descriptors of a file.
    pub(super) fn evict(&mut self, bfs_handle: &BfsHandle) {
        for writable in [false, true] {
            self.entries.remove(&(bfs_handle.handle_type, bfs_handle.handle.clone(), writable));
        }
    }

    /// Evicts the writable descriptor of a file.
    pub(super) fn evict_writable(&mut self, bfs_handle: &BfsHandle) {
        self.entries.remove(&(bfs_handle.handle_type, bfs_handle.handle.clone(), true));
    }

    /// Returns weak references to all descriptors, so that the caller can scan them without holding
    /// the lock or keeping them open.
    pub(super) fn all(&self) -> Vec<Weak<OwnedFd>> {
        self.entries.values().map(|entry| Arc::downgrade(&entry.fd)).collect()
    }

    /// Evicts one descriptor.
    pub(super) fn evict_descriptor(&mut self, fd: &Arc<OwnedFd>) {
        self.entries.retain(|_, entry| !Arc::ptr_eq(&entry.fd, fd));
    }
}

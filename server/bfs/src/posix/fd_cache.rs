//! An LRU cache of open file descriptors, keyed by BFS handle.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};

use bb_proto::meta::BfsHandle;

/// Handle type, handle bytes, birth time, and whether the descriptor is writable.
type Key = (i32, Vec<u8>, i64, bool);

fn key(bfs_handle: &BfsHandle, writable: bool) -> Key {
    (bfs_handle.handle_type, bfs_handle.handle.clone(), bfs_handle.birth_ns, writable)
}

struct Entry {
    fd: Arc<OwnedFd>,
    inode: u64,
    used: u64,
    /// The file's ctime and size at the last read.
    read_version: Option<(i64, u64)>,
}

/// The descriptor cache.
pub(super) struct FdCache {
    max: usize,
    clock: u64,
    /// The clock at the last [`Self::evict_idle`].
    scanned: u64,
    entries: BTreeMap<Key, Entry>,
}

impl FdCache {
    /// Creates an empty cache for at most `max` descriptors.
    pub(super) const fn new(max: usize) -> Self {
        Self { max, clock: 0, scanned: 0, entries: BTreeMap::new() }
    }

    /// Returns a cached descriptor for a file. If `writable` is set, only a writable one is
    /// returned.
    pub(super) fn get(&mut self, bfs_handle: &BfsHandle, writable: bool) -> Option<Arc<OwnedFd>> {
        self.clock += 1;
        let mut key = key(bfs_handle, true);
        if !self.entries.contains_key(&key) && !writable {
            key.3 = false;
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
        let entry = Entry { fd, inode, used: self.clock, read_version: None };
        self.entries.insert(key(bfs_handle, writable), entry);
    }

    /// Notes a read from a file with the given ctime and size. Returns true unless the previous read
    /// through `fd` saw the same.
    pub(super) fn note_read(&mut self, fd: &Arc<OwnedFd>, version: (i64, u64)) -> bool {
        let entry = self.entries.values_mut().find(|entry| Arc::ptr_eq(&entry.fd, fd));
        entry.is_none_or(|entry| entry.read_version.replace(version) != Some(version))
    }

    /// Evicts the read-only descriptors that were not used since the previous call. On NFS and FUSE,
    /// an open descriptor turns a direct unlink into a rename, so that the directory cannot be
    /// removed. A writable one stays, because it may have a writeback error to report.
    pub(super) fn evict_idle(&mut self) {
        let scanned = std::mem::replace(&mut self.scanned, self.clock);
        self.entries.retain(|key, entry| key.3 || entry.used > scanned);
    }

    /// Evicts a file after an unlink. An open descriptor would keep its space allocated.
    pub(super) fn evict_inode(&mut self, inode: u64) {
        self.entries.retain(|_, entry| entry.inode != inode);
    }

    /// Evicts all descriptors of a file.
    pub(super) fn evict(&mut self, bfs_handle: &BfsHandle) {
        for writable in [false, true] {
            self.entries.remove(&key(bfs_handle, writable));
        }
    }

    /// Evicts the writable descriptor of a file.
    pub(super) fn evict_writable(&mut self, bfs_handle: &BfsHandle) -> Option<Arc<OwnedFd>> {
        self.entries.remove(&key(bfs_handle, true)).map(|entry| entry.fd)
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

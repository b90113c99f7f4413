//! An LRU cache of open file descriptors, keyed by BFS handle.

use std::num::NonZeroUsize;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};

use bb_proto::meta::BfsHandle;
use lru::LruCache;

/// Handle type, handle bytes, birth time, and whether the descriptor is writable.
type Key = (i32, Vec<u8>, i64, bool);

fn key(bfs_handle: &BfsHandle, writable: bool) -> Key {
    (bfs_handle.handle_type, bfs_handle.handle.clone(), bfs_handle.birth_ns, writable)
}

struct Entry {
    fd: Arc<OwnedFd>,
    inode: u64,
    /// Whether it was used since the last [`FdCache::evict_idle`].
    was_used: bool,
    /// The file's ctime and size at the last read.
    read_version: Option<(i64, u64)>,
}

/// The descriptor cache.
pub(super) struct FdCache {
    entries: LruCache<Key, Entry>,
}

impl FdCache {
    /// Creates an empty cache for at most `max` descriptors, but at least one.
    pub(super) fn new(max: usize) -> Self {
        Self { entries: LruCache::sparse(NonZeroUsize::new(max).unwrap_or(NonZeroUsize::MIN)) }
    }

    /// Returns a cached descriptor for a file. If `writable` is set, only a writable one is
    /// returned.
    pub(super) fn get(&mut self, bfs_handle: &BfsHandle, writable: bool) -> Option<Arc<OwnedFd>> {
        let mut key = key(bfs_handle, true);
        if !self.entries.contains(&key) && !writable {
            key.3 = false;
        }
        let entry = self.entries.get_mut(&key)?;
        entry.was_used = true;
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
        let entry = Entry { fd, inode, was_used: true, read_version: None };
        self.entries.put(key(bfs_handle, writable), entry);
    }

    /// Notes a read from a file with the given ctime and size. Returns true unless the previous read
    /// through `fd` saw the same.
    pub(super) fn note_read(&mut self, fd: &Arc<OwnedFd>, version: (i64, u64)) -> bool {
        let found = self.entries.iter_mut().find(|(_, entry)| Arc::ptr_eq(&entry.fd, fd));
        found.is_none_or(|(_, entry)| entry.read_version.replace(version) != Some(version))
    }

    /// Evicts the read-only descriptors that were not used since the previous call. On NFS and FUSE,
    /// an open descriptor turns a direct unlink into a rename, so that the directory cannot be
    /// removed. A writable one stays, because it may have a writeback error to report.
    pub(super) fn evict_idle(&mut self) {
        self.entries.retain(|key, entry| std::mem::take(&mut entry.was_used) || key.3);
    }

    /// Evicts a file after an unlink. An open descriptor would keep its space allocated.
    pub(super) fn evict_inode(&mut self, inode: u64) {
        self.entries.retain(|_, entry| entry.inode != inode);
    }

    /// Evicts all descriptors of a file.
    pub(super) fn evict(&mut self, bfs_handle: &BfsHandle) {
        for writable in [false, true] {
            self.entries.pop(&key(bfs_handle, writable));
        }
    }

    /// Evicts the writable descriptor of a file.
    pub(super) fn evict_writable(&mut self, bfs_handle: &BfsHandle) -> Option<Arc<OwnedFd>> {
        self.entries.pop(&key(bfs_handle, true)).map(|entry| entry.fd)
    }

    /// Returns weak references to all descriptors, so that the caller can scan them without holding
    /// the lock or keeping them open.
    pub(super) fn all(&self) -> Vec<Weak<OwnedFd>> {
        self.entries.iter().map(|(_, entry)| Arc::downgrade(&entry.fd)).collect()
    }

    /// Evicts one descriptor.
    pub(super) fn evict_descriptor(&mut self, fd: &Arc<OwnedFd>) {
        self.entries.retain(|_, entry| !Arc::ptr_eq(&entry.fd, fd));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn handle(number: u8) -> BfsHandle {
        BfsHandle { handle: vec![number], ..BfsHandle::default() }
    }

    fn put(cache: &mut FdCache, number: u8, writable: bool) {
        let file = tempfile::tempfile().unwrap();
        cache.put(&handle(number), writable, Arc::new(file.into()), number.into());
    }

    #[test]
    fn evicts_the_least_recently_used_descriptor_and_idle_read_only_ones() {
        let mut cache = FdCache::new(3);
        put(&mut cache, 1, true);
        put(&mut cache, 2, false);
        put(&mut cache, 3, false);
        assert!(cache.get(&handle(1), false).is_some());
        put(&mut cache, 4, false);
        assert!(cache.get(&handle(2), false).is_none());

        cache.evict_idle();
        assert!(cache.get(&handle(3), false).is_some());
        cache.evict_idle();
        let cached = [1, 3, 4].map(|number| cache.get(&handle(number), false).is_some());
        assert_eq!(cached, [true, true, false]);
    }
}

//! The files and pages of a cache, and the changes to them that need no I/O.

use std::collections::{BTreeMap, VecDeque};
use std::ffi::CStr;
use std::sync::Arc;

use rustc_hash::FxHashMap;

use crate::handle::Access;
use crate::page::{Buffer, Page};
use crate::{Device, Key, Stamp};

#[derive(Default)]
pub struct File {
    pub name: Option<Arc<CStr>>,
    pub pages: BTreeMap<u64, Page>,
    /// The pages with dirty data, also while they are stored, and since when they have it.
    pub dirty: BTreeMap<u64, u64>,
    pub in_flight: usize,
    /// The size with the dirty data.
    pub size: u64,
    /// The real file's attributes at the last check. Its size follows the stores.
    pub stamp: Stamp,
    /// The time of the last check, and the cache's count of foreign calls then.
    pub checked: (u64, u64),
    /// The cache has changed the file since the last check.
    pub has_stored: bool,
    /// Rises when the clean data is dropped, which outdates the loads in flight.
    pub version: u64,
    pub devices: Vec<(Arc<dyn Device>, Access)>,
    pub handles: usize,
    pub is_bypassed: bool,
    /// The file stays bypassed after its last close, because a mapping may remain.
    pub is_mapped: bool,
    /// The first failure of a store. It lasts until the last handle is closed.
    pub error: Option<i32>,
}

impl File {
    pub fn device(&self, is_usable: impl Fn(Access) -> bool) -> Option<Arc<dyn Device>> {
        self.devices.iter().find(|(_, access)| is_usable(*access)).map(|it| it.0.clone())
    }

    /// Whether the cached data still agrees with a file that now has this stamp. The cache's own
    /// stores hide another process's changes, except for those of the size.
    pub fn agrees_with(&self, now: Stamp) -> bool {
        match self.has_stored || self.in_flight > 0 && !self.dirty.is_empty() {
            true => (self.stamp.size..=self.size).contains(&now.size),
            false => (now.size, now.changed) == (self.stamp.size, self.stamp.changed),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Job {
    Prefetch(Key, u64),
    Store(Key, u64),
}

#[derive(Default)]
pub struct State {
    pub files: FxHashMap<Key, File>,
    /// All pages, the least recently used first.
    pub order: BTreeMap<u64, (Key, u64)>,
    uses: u64,
    /// The buffers of evicted pages.
    pub spare: Vec<Buffer>,
    pub jobs: VecDeque<Job>,
    /// `None` until the threads are needed.
    pub threads: Option<u32>,
    pub dirty_pages: usize,
}

impl State {
    /// A file stays while it has a handle or a page.
    pub fn file(&mut self, key: Key) -> &mut File {
        self.files.entry(key).or_default()
    }

    pub fn page(&mut self, key: Key, index: u64) -> Option<&mut Page> {
        self.files.get_mut(&key)?.pages.get_mut(&index)
    }

    /// The page, which becomes the most recently used.
    pub fn touch(&mut self, key: Key, index: u64) -> Option<&mut Page> {
        let page = self.files.get_mut(&key)?.pages.get_mut(&index)?;
        if page.used != self.uses || self.uses == 0 {
            self.uses += 1;
            self.order.remove(&page.used);
            self.order.insert(self.uses, (key, index));
            page.used = self.uses;
        }
        Some(page)
    }

    pub fn insert(&mut self, key: Key, index: u64, page_bytes: usize) {
        let buffer = self.spare.pop().unwrap_or_else(|| Buffer::new(page_bytes));
        self.file(key).pages.insert(index, Page { buffer: Some(buffer), ..Page::default() });
        self.touch(key, index);
    }

    /// Removes a page that is neither dirty nor in flight.
    pub fn remove(&mut self, key: Key, index: u64) {
        if let Some(page) = self.file(key).pages.remove(&index) {
            self.order.remove(&page.used);
            self.spare.extend(page.buffer);
        }
        self.forget_if_unused(key);
    }

    pub fn forget_if_unused(&mut self, key: Key) {
        if self
            .files
            .get(&key)
            .is_some_and(|it| it.handles == 0 && it.pages.is_empty() && !it.is_mapped)
        {
            self.files.remove(&key);
        }
    }

    /// The least recently used page that is not in flight, and whether it is dirty.
    pub fn victim(&self) -> Option<(Key, u64, bool)> {
        self.order.values().find_map(|(key, index)| {
            let page = self.files.get(key)?.pages.get(index)?;
            page.buffer.as_ref().map(|_| (*key, *index, !page.dirty.is_empty()))
        })
    }

    /// The pages that have been dirty since `before_ns`.
    pub fn dirty_since(&self, before_ns: u64) -> Vec<(Key, u64)> {
        let of_file = |(key, file): (&Key, &File)| -> Vec<_> {
            file.dirty.iter().filter(|it| *it.1 <= before_ns).map(|it| (*key, *it.0)).collect()
        };
        self.files.iter().filter(|_| self.dirty_pages > 0).flat_map(of_file).collect()
    }
}

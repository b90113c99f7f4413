//! The fragment map cache. Pages are fetched on demand and used for at most `map_age_max`, one
//! second by default.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bb_proto::{Capability, Fragment, Permission, PgDescriptor, PgId, Records};
use bb_runtime::Instant;
use bb_runtime::sync::Notify;

use crate::file::inode::Inode;

/// Maximum cached pages per file. This exceeds what readahead needs when each record is in a
/// different page.
const PAGES_MAX: usize = 256;
/// Maximum cached fragments per file.
const FRAGMENTS_MAX: usize = 64 << 10;
/// Target number of fragments per page for random reads. With fewer, the page limit would cache
/// less of the map.
const PAGE_FRAGMENTS: u64 = (FRAGMENTS_MAX / PAGES_MAX) as u64;

/// A parity group as listed in a fragment map, with the permission to read it.
pub(crate) struct GrantedGroup {
    pub descriptor: PgDescriptor,
    /// The permission to read its blocks, if authentication is on.
    pub permission: Permission,
}

impl std::ops::Deref for GrantedGroup {
    type Target = PgDescriptor;

    fn deref(&self) -> &PgDescriptor {
        &self.descriptor
    }
}

impl GrantedGroup {
    /// The capability for requests to the group's blocks.
    pub fn capability(&self, file: &Capability) -> Capability {
        Capability { signature: self.permission.unwrap_or(file.signature), ..*file }
    }
}

/// The fragment map of one range of a file, as returned by its partition.
pub(crate) struct MapPage {
    pub range: Range<u64>,
    /// If present, the page describes only these parts of its range.
    pub records: Option<Records>,
    /// The fragments, sorted by offset, each with its parity group.
    pub fragments: Vec<(Fragment, Rc<GrantedGroup>)>,
    /// Uncovered bytes from here on are zeros.
    pub zeros_from: u64,
    /// The truncate epoch of the region, or 0 if that has no record.
    pub epoch: u64,
    pub fetched: Instant,
    /// The number under which the read cache keys the data of this page's gaps. Assigned on first
    /// use.
    pub number: OnceCell<u64>,
}

impl MapPage {
    /// A page without fragments.
    pub const fn new(range: Range<u64>, fetched: Instant) -> Self {
        Self {
            range,
            records: None,
            fragments: Vec::new(),
            zeros_from: u64::MAX,
            epoch: 0,
            fetched,
            number: OnceCell::new(),
        }
    }

    /// The end of the contiguous bytes that the page describes from `at` on.
    pub fn described_until(&self, at: u64) -> u64 {
        let Some(records) = self.records else { return self.range.end };
        let record = records.at_or_after(at).filter(|record| record.start == at);
        record.map_or(at, |record| record.end.min(self.range.end))
    }
}

/// The cached pages of one file, by start offset.
#[derive(Default)]
pub(crate) struct MapCache {
    pages: BTreeMap<u64, Rc<MapPage>>,
    /// Increases on invalidation. The reply to a lookup from an earlier generation may predate a
    /// commit and must not be cached.
    generation: u64,
    /// Lookups in flight: the range, the generation, and the notifier for waiters.
    lookups: Vec<(Range<u64>, u64, Notify)>,
    /// Mean file bytes per fragment in the last page, if it had enough fragments for an estimate.
    fragment_bytes: Option<u64>,
}

/// Marks a lookup as in flight. Once it is dropped, waiters send their own lookup if the page is
/// still not cached.
pub(crate) struct LookupGuard {
    inode: Rc<Inode>,
    range: Range<u64>,
    pub generation: u64,
}

impl LookupGuard {
    pub fn new(inode: &Rc<Inode>, range: Range<u64>) -> Self {
        let mut maps = inode.maps.borrow_mut();
        let generation = maps.generation;
        maps.lookups.push((range.clone(), generation, Notify::new()));
        Self { inode: inode.clone(), range, generation }
    }
}

impl Drop for LookupGuard {
    fn drop(&mut self) {
        let lookups = &mut self.inode.maps.borrow_mut().lookups;
        let mine = |(range, generation, _): &(Range<u64>, u64, Notify)| {
            (range, *generation) == (&self.range, self.generation)
        };
        if let Some(at) = lookups.iter().position(mine) {
            lookups.swap_remove(at).2.notify_all();
        }
    }
}

impl MapCache {
    /// If a lookup that covers `at` is in flight, returns a future that completes when it ends.
    pub fn in_flight(&self, at: u64) -> Option<impl Future<Output = ()> + use<>> {
        let fits = |(range, generation, _): &&(Range<u64>, u64, Notify)| {
            range.contains(&at) && *generation == self.generation
        };
        self.lookups.iter().find(fits).map(|(_, _, ended)| ended.notified())
    }

    /// The cached page that covers `at`, unless it has expired.
    pub fn get(&self, at: u64, now: Instant, age_max: Duration) -> Option<Rc<MapPage>> {
        let (_, page) = self.pages.range(..=at).next_back()?;
        (at < page.described_until(at) && now.since(page.fetched) < age_max).then(|| page.clone())
    }

    /// The size of the map page to request for a random read of `len` bytes. It is `most`, a power
    /// of two, or a smaller power of two if fragments are dense.
    pub fn page_bytes(&self, len: u64, most: u64) -> u64 {
        let enough = |bytes: u64| bytes.saturating_mul(PAGE_FRAGMENTS).max(len).min(most);
        self.fragment_bytes.map_or(most, |bytes| enough(bytes).next_power_of_two())
    }

    /// Caches a page that is known to be newer than all commits of this client.
    pub fn put_new(&mut self, page: &Rc<MapPage>) {
        self.put(page, self.generation);
    }

    pub fn put(&mut self, page: &Rc<MapPage>, generation: u64) {
        if generation != self.generation {
            return;
        }
        let (from, end) = (page.range.start, page.range.end);
        let count = page.fragments.len() as u64;
        if page.records.is_none() {
            self.fragment_bytes = (count >= PAGE_FRAGMENTS / 4).then(|| (end - from) / count);
        }
        self.pages.retain(|_, old| old.range.end <= from || end <= old.range.start);
        let mut fragments: usize = self.pages.values().map(|page| page.fragments.len()).sum();
        while self.pages.len() >= PAGES_MAX || fragments > FRAGMENTS_MAX {
            let Some((_, old)) = self.pages.pop_first() else { break };
            fragments -= old.fragments.len();
        }
        self.pages.insert(page.range.start, page.clone());
    }

    /// Caches each fragment as a page of its own, because the bytes between them are unknown. A
    /// current page that covers more is kept.
    pub fn put_fragments(
        &mut self,
        fragments: Vec<(Fragment, Rc<GrantedGroup>)>,
        fetched: Instant,
        age_max: Duration,
        generation: u64,
    ) {
        for (fragment, group) in fragments {
            if self.get(fragment.offset, fetched, age_max).is_none() {
                let page = MapPage::new(fragment.offset..fragment.end(), fetched);
                self.put(
                    &Rc::new(MapPage { fragments: vec![(fragment, group)], ..page }),
                    generation,
                );
            }
        }
    }

    /// The next group that the same session wrote, among those in the cached pages.
    pub fn group_after(&self, pg: PgId) -> Option<Rc<GrantedGroup>> {
        let groups = self.pages.values().flat_map(|page| &page.fragments).map(|(_, group)| group);
        let later = |group: &&Rc<GrantedGroup>| is_later(group.pg, pg);
        groups.filter(later).min_by_key(|group| group.pg.sequence).cloned()
    }

    /// The number of invalidations so far.
    pub const fn generation(&self) -> u64 {
        self.generation
    }

    /// Drops all pages and starts a new generation.
    pub fn invalidate(&mut self) {
        self.generation += 1;
        self.pages.clear();
    }
}

/// True if `pg` was sealed after `before` by the same session.
pub(crate) fn is_later(pg: PgId, before: PgId) -> bool {
    pg.session == before.session && pg.sequence > before.sequence
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_page_replaces_overlapping_pages() {
        let mut pages = MapCache::default();
        let mut put = |range: Range<u64>, fetched: u64| {
            let fetched = Instant::from_nanos(fetched);
            let page = MapPage::new(range, fetched);
            pages.put(&Rc::new(page), 0);
        };
        put(0..4, 1);
        put(4..8, 1);
        put(8..12, 1);
        put(2..9, 2);
        put(12..40, 3);
        let found = |at: u64, now: u64| {
            let page = pages.get(at, Instant::from_nanos(now), Duration::from_nanos(5));
            page.map(|page| page.range.clone())
        };
        assert_eq!(
            [0, 2, 8, 9, 11].map(|at| found(at, 4)),
            [None, Some(2..9), Some(2..9), None, None]
        );
        assert_eq!([12, 39, 40].map(|at| found(at, 4)), [Some(12..40), Some(12..40), None]);
        assert_eq!([8, 12].map(|at| found(at, 7)), [None, Some(12..40)], "one is too old");
    }

    #[test]
    fn dense_fragments_shrink_pages_down_to_the_read_size() {
        let body = bb_proto::PgBody::Inline { len: 1, crc: 0 };
        let descriptor = PgDescriptor { pg: PgId::default(), body };
        let group = Rc::new(GrantedGroup { descriptor, permission: None });
        let mut pages = MapCache::default();
        let mut after = |end: u64, distance: usize| {
            let fragment = |offset| (Fragment { offset, pg_offset: 0, len: 1 }, group.clone());
            let fragments = (0..end).step_by(distance).map(fragment).collect();
            let page = MapPage { fragments, ..MapPage::new(0..end, Instant::ZERO) };
            pages.put_new(&Rc::new(page));
            [64, 100 << 10, u64::MAX].map(|len| pages.page_bytes(len, 4 << 20) >> 10)
        };
        assert_eq!(after(4 << 20, 47_008), [4096; 3]);
        assert_eq!(after(4 << 20, 128), [32, 128, 4096]);
        assert_eq!(after(32 << 10, 128), [32, 128, 4096], "the estimate is stable");
        assert_eq!(after(32 << 10, 4096), [4096; 3], "elsewhere in the file");
    }
}

//! Fragment maps as fetched, kept for at most a second.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bb_proto::{Capability, Fragment, Permission, PgDescriptor, PgId};
use bb_runtime::Instant;
use bb_runtime::sync::Notify;

use crate::inode::Node;

/// Pages of one file that are kept at the most: more than read-ahead needs where each record takes one.
const PAGES_MAX: usize = 256;
/// And fragments in them.
const FRAGMENTS_MAX: usize = 64 << 10;
/// Fragments that one who reads at random wants to be told at a time: with fewer, less of the map would be kept.
const PAGE_FRAGMENTS: u64 = (FRAGMENTS_MAX / PAGES_MAX) as u64;

/// A group as a fragment map names it.
pub(crate) struct Granted {
    pub descriptor: PgDescriptor,
    /// What permits to read its blocks, where users are proven.
    pub permission: Permission,
}

impl std::ops::Deref for Granted {
    type Target = PgDescriptor;

    fn deref(&self) -> &PgDescriptor {
        &self.descriptor
    }
}

impl Granted {
    /// What requests for the group's blocks carry.
    pub fn capability(&self, file: &Capability) -> Capability {
        Capability { signature: self.permission.unwrap_or(file.signature), ..*file }
    }
}

/// What a partition said of a piece of a file.
pub(crate) struct MapPage {
    pub range: Range<u64>,
    /// Sorted by offset, with the group that each lies in.
    pub fragments: Vec<(Fragment, Rc<Granted>)>,
    /// Uncovered bytes from here on are zeros.
    pub zeros_from: u64,
    pub fetched: Instant,
    /// Under which the bytes of its gaps are kept, once any were read.
    pub number: OnceCell<u64>,
}

impl MapPage {
    /// Without fragments.
    pub const fn new(range: Range<u64>, fetched: Instant) -> Self {
        Self {
            range,
            fragments: Vec::new(),
            zeros_from: u64::MAX,
            fetched,
            number: OnceCell::new(),
        }
    }
}

/// Pages by their start.
#[derive(Default)]
pub(crate) struct MapPages {
    pages: BTreeMap<u64, Rc<MapPage>>,
    /// Rises when what is under way must not be kept: its answer may be older than a commit.
    generation: u64,
    /// What is asked for now, in which generation, and who waits for it.
    asked: Vec<(Range<u64>, u64, Notify)>,
    /// Bytes of the file for each fragment in the last page, if it had enough of them to say.
    fragment_bytes: Option<u64>,
}

/// A question for a page. Once it is dropped, others ask for themselves where the page is not there.
pub(crate) struct Asking {
    node: Rc<Node>,
    range: Range<u64>,
    pub generation: u64,
}

impl Asking {
    pub fn new(node: &Rc<Node>, range: Range<u64>) -> Self {
        let mut maps = node.maps.borrow_mut();
        let generation = maps.generation;
        maps.asked.push((range.clone(), generation, Notify::new()));
        Self { node: node.clone(), range, generation }
    }
}

impl Drop for Asking {
    fn drop(&mut self) {
        let asked = &mut self.node.maps.borrow_mut().asked;
        let mine = |(range, generation, _): &(Range<u64>, u64, Notify)| {
            (range, *generation) == (&self.range, self.generation)
        };
        if let Some(at) = asked.iter().position(mine) {
            asked.swap_remove(at).2.notify_all();
        }
    }
}

impl MapPages {
    /// Somebody asks for `at` already: when that has ended, the page may be here.
    pub fn coming(&self, at: u64) -> Option<impl Future<Output = ()> + use<>> {
        let fits = |(range, generation, _): &&(Range<u64>, u64, Notify)| {
            range.contains(&at) && *generation == self.generation
        };
        self.asked.iter().find(fits).map(|(_, _, ended)| ended.notified())
    }

    /// The page that tells of `at`, if there is one that is new enough.
    pub fn get(&self, at: u64, now: Instant, age_max: Duration) -> Option<Rc<MapPage>> {
        let (_, page) = self.pages.range(..=at).next_back()?;
        (at < page.range.end && now.since(page.fetched) < age_max).then(|| page.clone())
    }

    /// How much of the map to ask for around a read of `len` bytes at a random place: `most`, a power of two, or
    /// a smaller one where fragments lie close.
    pub fn piece_bytes(&self, len: u64, most: u64) -> u64 {
        let enough = |bytes: u64| bytes.saturating_mul(PAGE_FRAGMENTS).max(len).min(most);
        self.fragment_bytes.map_or(most, |bytes| enough(bytes).next_power_of_two())
    }

    /// Keeps a page that is known to be newer than all commits of this client.
    pub fn put_new(&mut self, page: &Rc<MapPage>) {
        self.put(page, self.generation);
    }

    pub fn put(&mut self, page: &Rc<MapPage>, generation: u64) {
        if generation != self.generation {
            return;
        }
        let (from, end) = (page.range.start, page.range.end);
        let count = page.fragments.len() as u64;
        self.fragment_bytes = (count >= PAGE_FRAGMENTS / 4).then(|| (end - from) / count);
        self.pages.retain(|_, old| old.range.end <= from || end <= old.range.start);
        let mut fragments: usize = self.pages.values().map(|page| page.fragments.len()).sum();
        while self.pages.len() >= PAGES_MAX || fragments > FRAGMENTS_MAX {
            let Some((_, old)) = self.pages.pop_first() else { break };
            fragments -= old.fragments.len();
        }
        self.pages.insert(page.range.start, page.clone());
    }

    /// The group that the same session wrote next, as far as these pages name it.
    pub fn group_after(&self, pg: PgId) -> Option<Rc<Granted>> {
        let groups = self.pages.values().flat_map(|page| &page.fragments).map(|(_, group)| group);
        let later = |group: &&Rc<Granted>| is_later(group.pg, pg);
        groups.filter(later).min_by_key(|group| group.pg.sequence).cloned()
    }

    /// How often everything was forgotten.
    pub const fn generation(&self) -> u64 {
        self.generation
    }

    /// Forgets everything.
    pub fn forget(&mut self) {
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
    fn a_page_takes_the_place_of_those_that_tell_of_the_same_bytes() {
        let mut pages = MapPages::default();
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
    fn where_fragments_lie_close_less_of_the_map_is_asked_for_but_no_less_than_is_read() {
        let body = bb_proto::PgBody::Inline { len: 1, crc: 0 };
        let descriptor = PgDescriptor { pg: PgId::default(), body };
        let group = Rc::new(Granted { descriptor, permission: None });
        let mut pages = MapPages::default();
        let mut after = |end: u64, distance: usize| {
            let fragment = |offset| (Fragment { offset, pg_offset: 0, len: 1 }, group.clone());
            let fragments = (0..end).step_by(distance).map(fragment).collect();
            let page = MapPage { fragments, ..MapPage::new(0..end, Instant::ZERO) };
            pages.put_new(&Rc::new(page));
            [64, 100 << 10, u64::MAX].map(|len| pages.piece_bytes(len, 4 << 20) >> 10)
        };
        assert_eq!(after(4 << 20, 47_008), [4096; 3]);
        assert_eq!(after(4 << 20, 128), [32, 128, 4096]);
        assert_eq!(after(32 << 10, 128), [32, 128, 4096], "it stays");
        assert_eq!(after(32 << 10, 4096), [4096; 3], "elsewhere in the file");
    }
}

//! A cache for paginated listings of large directories.
//!
//! Pages are in byte order, so producing one takes a scan of the whole directory. From its second
//! page on, a listing reads many pages per scan and caches them. The cache is private to the
//! listing, so no page is older than the listing's start. If the cached pages have expired or are
//! on another server, the directory is scanned again.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bb_proto::Failure;
use bb_proto::meta::{Credentials, DirEntry, OpReaddir};
use bb_runtime::Rt;
use bb_runtime::sync::{Permit, Semaphore};

use crate::bfs::DirPage;

/// Entries per page. With the longest names, a page is about a quarter of the maximum message body.
const PAGE_ENTRIES: usize = 1000;
/// Capacity of the cache, in entries of 40 bytes plus the name. One listing takes at most half of
/// the free capacity.
const KEPT_ENTRIES: u64 = 512 << 10;
/// How long a listing stays cached if its client does not continue.
const KEPT_FOR: Duration = Duration::from_secs(10);

/// The entries that a scan found beyond the last returned page.
struct Rest {
    /// The credentials and the request that the next page must match.
    caller: Credentials,
    next: OpReaddir,
    entries: VecDeque<DirEntry>,
    last: bool,
    _room: Option<Permit>,
}

/// Listings in progress, by listing id.
pub(super) struct Listings {
    rt: Rt,
    rests: Rc<RefCell<BTreeMap<u64, Rest>>>,
    room: Semaphore,
}

impl Listings {
    pub(super) fn new(rt: Rt) -> Self {
        Self { rt, rests: Rc::default(), room: Semaphore::new(KEPT_ENTRIES) }
    }

    /// Returns the page that `op` requests. `scan(n)` lists up to `n` names after `op.after`.
    pub(super) async fn page(
        &self,
        caller: &Credentials,
        op: &OpReaddir,
        pass: impl AsyncFnOnce(usize) -> Result<DirPage, Failure>,
    ) -> Result<DirPage, Failure> {
        if op.after.is_empty() || op.listing == 0 {
            return pass(PAGE_ENTRIES).await;
        }
        let kept = self.rests.borrow_mut().remove(&op.listing);
        let mut rest = match kept.filter(|rest| rest.next == *op && rest.caller == *caller) {
            Some(rest) => rest,
            None => {
                let more = self.room.free() / 2;
                let room = self.room.try_acquire(more);
                let found = pass(PAGE_ENTRIES + usize::try_from(more).unwrap_or(0)).await?;
                drop(room);
                let beyond = found.entries.len().saturating_sub(PAGE_ENTRIES);
                if beyond == 0 {
                    return Ok(found);
                }
                self.forget_later(op.listing);
                Rest {
                    caller: caller.clone(),
                    next: op.clone(),
                    entries: found.entries.into(),
                    last: found.last,
                    _room: self.room.try_acquire(beyond as u64),
                }
            }
        };
        if rest.entries.len() <= PAGE_ENTRIES {
            return Ok(DirPage { entries: rest.entries.into(), last: rest.last });
        }
        let entries: Vec<DirEntry> = rest.entries.drain(..PAGE_ENTRIES).collect();
        rest.next.after.clone_from(&entries[PAGE_ENTRIES - 1].name);
        self.rests.borrow_mut().insert(op.listing, rest);
        Ok(DirPage { entries, last: false })
    }

    fn forget_later(&self, listing: u64) {
        let (rt, rests) = (self.rt.clone(), self.rests.clone());
        self.rt.spawn(async move {
            rt.sleep(KEPT_FOR).await;
            rests.borrow_mut().remove(&listing);
        });
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use bb_runtime::Executor;

    use super::*;

    /// A fake directory whose names are the numbers from 1 to `len`.
    struct Directory {
        listings: Listings,
        len: u32,
        passes: Cell<u32>,
    }

    impl Directory {
        fn test(len: u32, test: impl AsyncFnOnce(&Self)) {
            let executor = Executor::simulated(1);
            let listings = Listings::new(executor.rt());
            executor.block_on(test(&Self { listings, len, passes: Cell::new(0) }));
        }

        /// Checks the page that follows `after` and returns its last name.
        async fn page(&self, uid: u32, path: &[u8], listing: u64, after: u32) -> u32 {
            let name = |number: u32| number.to_be_bytes().to_vec();
            let behind =
                || (after + 1..=self.len).map(|n| DirEntry { name: name(n), inode: 0, kind: 0 });
            let pass = async |limit: usize| {
                self.passes.set(self.passes.get() + 1);
                let last = (self.len - after) as usize <= limit;
                Ok(DirPage { entries: behind().take(limit).collect(), last })
            };
            let from = if after == 0 { Vec::new() } else { name(after) };
            let op = OpReaddir { path: path.to_vec(), after: from, listing };
            let caller = Credentials { uid, ..Credentials::default() };
            let DirPage { entries, last } =
                self.listings.page(&caller, &op, pass).await.expect("a page");
            assert!((1..=PAGE_ENTRIES).contains(&entries.len()));
            assert!(behind().zip(&entries).all(|(expected, entry)| expected == *entry));
            let end = after + u32::try_from(entries.len()).expect("a page");
            assert_eq!(last, end == self.len);
            end
        }
    }

    #[test]
    fn a_large_directory_is_listed_in_few_passes_and_nothing_is_left() {
        for (len, passes) in [(1_000, 1), (2_000, 2), (2_001, 2), (100_000, 2), (600_000, 4)] {
            Directory::test(len, async |directory| {
                let mut at = 0;
                while at < len {
                    at = directory.page(0, b"/", 7, at).await;
                }
                assert_eq!(directory.passes.get(), passes, "{len}");
                assert_eq!(directory.listings.room.free(), KEPT_ENTRIES);
            });
        }
    }

    #[test]
    fn what_is_kept_is_only_for_the_next_page_of_the_same_listing_by_the_same_user() {
        let others = [
            (1, b"/a", 7, 2_000),
            (0, b"/b", 7, 2_000),
            (0, b"/a", 8, 2_000),
            (0, b"/a", 7, 1_000),
        ];
        for (uid, path, listing, after) in others {
            Directory::test(5_000, async |directory| {
                directory.page(0, b"/a", 7, 1_000).await;
                directory.page(uid, path, listing, after).await;
                assert_eq!(directory.passes.get(), 2);
            });
        }
    }

    #[test]
    fn listings_that_are_given_up_take_bounded_memory_and_not_for_long() {
        Directory::test(100_000, async |directory| {
            let Listings { rt, rests, room } = &directory.listings;
            for listing in 1..40 {
                directory.page(0, b"/", listing, 1_000).await;
            }
            let kept: usize = rests.borrow().values().map(|rest| rest.entries.len()).sum();
            assert!(kept as u64 <= KEPT_ENTRIES);
            rt.sleep(2 * KEPT_FOR).await;
            assert_eq!((rests.borrow().len(), room.free()), (0, KEPT_ENTRIES));
        });
    }
}

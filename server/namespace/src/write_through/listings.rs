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

use bb_bfs::DirPage;
use bb_proto::Failure;
use bb_proto::meta::{Credentials, DirEntry, OpReaddir};
use bb_runtime::Rt;
use bb_runtime::sync::{Permit, Semaphore};

/// Entries per page. With the longest names, a page is about a quarter of the maximum message body.
const PAGE_ENTRIES: usize = 1000;
/// Capacity of the cache, in entries of 40 bytes plus the name. One listing takes at most half of
/// the free capacity.
const CACHE_ENTRIES: u64 = 512 << 10;
/// How long a listing stays cached if its client does not continue.
const CACHE_TTL: Duration = Duration::from_secs(10);

/// The entries that a scan found beyond the last returned page.
struct CachedListing {
    /// The credentials and the request that the next page must match.
    caller: Credentials,
    next: OpReaddir,
    entries: VecDeque<DirEntry>,
    last: bool,
    _permit: Option<Permit>,
}

/// Listings in progress, by listing id.
pub(super) struct ListingCache {
    rt: Rt,
    cache: Rc<RefCell<BTreeMap<u64, CachedListing>>>,
    capacity: Semaphore,
}

impl ListingCache {
    pub(super) fn new(rt: Rt) -> Self {
        Self { rt, cache: Rc::default(), capacity: Semaphore::new(CACHE_ENTRIES) }
    }

    /// Returns the page that `op` requests. `scan(n)` lists up to `n` names after `op.after`.
    pub(super) async fn page(
        &self,
        caller: &Credentials,
        op: &OpReaddir,
        scan: impl AsyncFnOnce(usize) -> Result<DirPage, Failure>,
    ) -> Result<DirPage, Failure> {
        if op.after.is_empty() || op.listing == 0 {
            return scan(PAGE_ENTRIES).await;
        }
        let previous = self.cache.borrow_mut().remove(&op.listing);
        let mut cached =
            match previous.filter(|cached| cached.next == *op && cached.caller == *caller) {
                Some(cached) => cached,
                None => {
                    let more = self.capacity.free() / 2;
                    let permit = self.capacity.try_acquire(more);
                    let found = scan(PAGE_ENTRIES + usize::try_from(more).unwrap_or(0)).await?;
                    drop(permit);
                    let beyond = found.entries.len().saturating_sub(PAGE_ENTRIES);
                    if beyond == 0 {
                        return Ok(found);
                    }
                    self.expire_later(op.listing);
                    CachedListing {
                        caller: caller.clone(),
                        next: op.clone(),
                        entries: found.entries.into(),
                        last: found.last,
                        _permit: self.capacity.try_acquire(beyond as u64),
                    }
                }
            };
        if cached.entries.len() <= PAGE_ENTRIES {
            return Ok(DirPage { entries: cached.entries.into(), last: cached.last });
        }
        let entries: Vec<DirEntry> = cached.entries.drain(..PAGE_ENTRIES).collect();
        cached.next.after.clone_from(&entries[PAGE_ENTRIES - 1].name);
        self.cache.borrow_mut().insert(op.listing, cached);
        Ok(DirPage { entries, last: false })
    }

    fn expire_later(&self, listing: u64) {
        let (rt, cache) = (self.rt.clone(), self.cache.clone());
        self.rt.spawn(async move {
            rt.sleep(CACHE_TTL).await;
            cache.borrow_mut().remove(&listing);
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
        listings: ListingCache,
        len: u32,
        scans: Cell<u32>,
    }

    impl Directory {
        fn test(len: u32, test: impl AsyncFnOnce(&Self)) {
            let executor = Executor::simulated(1);
            let listings = ListingCache::new(executor.rt());
            executor.block_on(test(&Self { listings, len, scans: Cell::new(0) }));
        }

        /// Checks the page that follows `after` and returns its last name.
        async fn page(&self, uid: u32, path: &[u8], listing: u64, after: u32) -> u32 {
            let name = |number: u32| number.to_be_bytes().to_vec();
            let following =
                || (after + 1..=self.len).map(|n| DirEntry { name: name(n), inode: 0, kind: 0 });
            let scan = async |limit: usize| {
                self.scans.set(self.scans.get() + 1);
                let last = (self.len - after) as usize <= limit;
                Ok(DirPage { entries: following().take(limit).collect(), last })
            };
            let from = if after == 0 { Vec::new() } else { name(after) };
            let op = OpReaddir { path: path.to_vec(), after: from, listing };
            let caller = Credentials { uid, ..Credentials::default() };
            let DirPage { entries, last } =
                self.listings.page(&caller, &op, scan).await.expect("a page");
            assert!((1..=PAGE_ENTRIES).contains(&entries.len()));
            assert!(following().zip(&entries).all(|(expected, entry)| expected == *entry));
            let end = after + u32::try_from(entries.len()).expect("a page");
            assert_eq!(last, end == self.len);
            end
        }
    }

    #[test]
    fn large_directory_takes_few_scans_and_leaves_no_cache() {
        for (len, scans) in [(1_000, 1), (2_000, 2), (2_001, 2), (100_000, 2), (600_000, 4)] {
            Directory::test(len, async |directory| {
                let mut at = 0;
                while at < len {
                    at = directory.page(0, b"/", 7, at).await;
                }
                assert_eq!(directory.scans.get(), scans, "{len}");
                assert_eq!(directory.listings.capacity.free(), CACHE_ENTRIES);
            });
        }
    }

    #[test]
    fn cache_serves_only_the_same_listing_page_and_user() {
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
                assert_eq!(directory.scans.get(), 2);
            });
        }
    }

    #[test]
    fn abandoned_listings_use_bounded_memory_and_expire() {
        Directory::test(100_000, async |directory| {
            let ListingCache { rt, cache, capacity } = &directory.listings;
            for listing in 1..40 {
                directory.page(0, b"/", listing, 1_000).await;
            }
            let cached_entries: usize =
                cache.borrow().values().map(|cached| cached.entries.len()).sum();
            assert!(cached_entries as u64 <= CACHE_ENTRIES);
            rt.sleep(2 * CACHE_TTL).await;
            assert_eq!((cache.borrow().len(), capacity.free()), (0, CACHE_ENTRIES));
        });
    }
}

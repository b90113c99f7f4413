//! Fetches many names of a cached tree together. See decision 56.
//!
//! A server sends the *page* of a name with it: the other answers that it has cached in that
//! directory. A prestage fills those pages, and so does a client that uses the names that it has listed.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bb_proto::Fid;
use bb_proto::lease::{NamedAnswer, Version, Wanted};
use bb_proto::meta::{Credentials, DirEntry};
use bb_runtime::Instant;
use futures_util::{StreamExt, stream};

use super::query::Resolver;
use super::routes::{Step, kind_of};
use super::store::{Cached, Key, Topic};
use super::{State, TreeCache, TreeClient};
use crate::client::Client;

/// After a listing, Python looks up a source file and `__pycache__`, and then opens one file.
const FILL_AT_MISS: u32 = 3;
/// Half of a server's threads for the backing file system.
const FILLS_IN_FLIGHT: usize = 8;
/// The counts of misses start again at this number of listings.
const LISTINGS_MAX: usize = 4_096;
/// A [`PageFiller`] caches only directories.
const FILLER_BYTES_MAX: u64 = 4 << 20;

/// The count of page bytes is reset at this interval, within which a cached tree recalls all answers.
const COUNT_TIME: Duration = Duration::from_secs(300);
/// For this long after a write-back tree has not lent a file, a server opens its neighbours at once.
const UNLENT_TIME: Duration = Duration::from_secs(1);

/// The use of pages since all answers of a tree were last recalled.
#[derive(Default)]
pub struct Pages {
    /// The answers that no call had asked for.
    bytes: usize,
    counted_until: Instant,
    /// The directories of a write-back tree in which a query would only add a request, and until when.
    unlent: BTreeMap<Fid, Instant>,
    /// For each page of a listing, the lookups of its names that needed a query.
    misses: BTreeMap<Key, u32>,
}

impl Pages {
    pub fn note_unlent(&mut self, directory: Fid, now: Instant) {
        if self.unlent.len() >= LISTINGS_MAX {
            self.unlent.clear();
        }
        self.unlent.insert(directory, now + UNLENT_TIME);
    }

    pub fn is_unlent(&self, directory: Fid, now: Instant) -> bool {
        self.unlent.get(&directory).is_some_and(|until| now < *until)
    }
}

impl State {
    /// False once pages have filled half of the cache. Further ones would displace each other.
    pub fn wants_pages(&mut self, tree: u64, now: Instant) -> bool {
        let pages = &mut self.leases.of(tree).pages;
        if now >= pages.counted_until {
            pages.counted_until = now + COUNT_TIME;
            pages.bytes = 0;
        }
        pages.bytes < self.store.bytes_max() / 2
    }

    /// Keeps the page that came with the answer for `key`.
    pub fn add_page(&mut self, key: &Key, page: Vec<NamedAnswer>, own: Version, now: Instant) {
        for NamedAnswer { name, answer } in page {
            let key = key.of_neighbour(name);
            // The pages of a write-back tree overlap.
            if self.valid_answer(&key, now).is_none_or(|known| known.answer.places.is_none()) {
                let cached = Arc::new(Cached { answer, data: Vec::new(), own, expires: None });
                self.leases.of(key.tree).pages.bytes += cached.bytes();
                self.store.add_answer(key, &cached);
            }
        }
    }
}

impl Resolver<'_> {
    /// Counts the lookup of `step`, which needed a query. Returns the listed names around it if they
    /// are worth fetching now.
    fn count_miss(&self, step: &Step) -> Option<Arc<Cached>> {
        let mut state = self.cache.lock();
        let key = state.store.listing_for(&Key::new(step, Topic::Entry, self.caller))?;
        let listing = state.valid_answer(&key, self.client.rpc.rt().now())?;
        listing.answer.entries.binary_search_by(|entry| entry.name.cmp(&step.name)).ok()?;
        let misses = &mut state.leases.get_mut(step.tree)?.pages.misses;
        if misses.len() >= LISTINGS_MAX {
            misses.clear();
        }
        let count = misses.entry(key).or_default();
        *count = count.saturating_add(1);
        (*count == FILL_AT_MISS).then_some(listing)
    }

    /// Follows the query that has `found` the name of `step`. If the caller is going through a listing,
    /// this asks the same about its other names.
    pub async fn fill_after_miss(&self, step: &Step, found: &Cached) {
        let is_placed = found.answer.known_places().is_some();
        // The read of a file that the buffer lacks needs a query of its own anyway.
        let is_unstaged = found.answer.places.is_some() && !is_placed && found.size() > 0;
        // The hosts of a write-back tree fill its pages themselves.
        if is_unstaged || !found.is_cacheable() || self.cache.lock().is_write_back(step.tree) {
            return;
        }
        let Some(listing) = self.count_miss(step) else { return };
        let fill = async |entry: &DirEntry| {
            let step = Step { name: entry.name.clone(), ..step.clone() };
            let key = Key::new(&step, Topic::Entry, self.caller);
            let is_needed = {
                let now = self.client.rpc.rt().now();
                let mut state = self.cache.lock();
                state.wants_pages(step.tree, now) && state.valid_answer(&key, now).is_none()
            };
            // Some file systems list no types.
            let opens = is_placed && matches!(entry.kind << 12, libc::S_IFREG | 0);
            let topic = if opens { Topic::CONTENTS } else { Topic::Entry };
            if is_needed && let Some(cached) = self.fetch(&step, topic, Wanted::Places).await {
                self.cache.lock().leases.of(step.tree).pages.bytes += cached.bytes();
            }
        };
        stream::iter(&listing.answer.entries).for_each_concurrent(FILLS_IN_FLIGHT, fill).await;
    }
}

/// Enters prestaged files in the servers' pages, so that their user's next reads need no call on the
/// backing file system. It has a cache of its own, which answers no call of its client.
pub struct PageFiller {
    trees: TreeClient,
    caller: Rc<Credentials>,
}

impl Client {
    /// A filler for this handle's user. End it with [`PageFiller::finish`].
    pub fn page_filler(&self) -> PageFiller {
        let TreeClient { rpc, session, options, buffers, namespace, files, .. } =
            &*self.inner.trees;
        let trees = TreeClient::new(rpc, session, options, buffers, namespace, files);
        trees.cache.replace(TreeCache::new(FILLER_BYTES_MAX));
        PageFiller { trees, caller: self.credentials.clone() }
    }
}

impl PageFiller {
    /// Enters a file if it is in a cached tree. After a failure, its first read enters it.
    pub async fn add(&self, path: &[u8]) {
        if self.trees.may_have_trees() {
            Box::pin(self.try_add(path)).await;
        }
    }

    async fn try_add(&self, path: &[u8]) -> Option<()> {
        let resolver = Resolver::new(&self.trees, &self.caller).await;
        let (directory, name) = path.split_at(path.iter().rposition(|byte| *byte == b'/')? + 1);
        let tree = resolver.cache.lock().route(None, path)?.tree();
        if resolver.cache.lock().is_write_back(tree) {
            return None;
        }
        let parent = resolver.resolve(None, directory, true).await?;
        let entry =
            parent.cached.answer.entry.as_ref().filter(|entry| kind_of(entry) == libc::S_IFDIR)?;
        let directory = Some(Arc::new(entry.handle.clone()));
        let step = Step { tree, directory, name: name.to_vec(), is_outside: false };
        resolver.fetch(&step, Topic::CONTENTS, Wanted::NewPlaces).await.map(drop)
    }

    /// Returns the filler's leases, for which changes would otherwise wait.
    pub async fn finish(&self) {
        self.trees.return_leases().await;
    }
}

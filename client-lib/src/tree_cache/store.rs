//! The cached answers, within a limit of bytes. The store does not judge their validity.

use std::sync::Arc;

use bb_proto::Fid;
use bb_proto::lease::{Answer, Question, Version};
use bb_proto::meta::{Credentials, DirEntry};
use bb_runtime::Instant;
use prost::Message;

use super::clock_map::ClockMap;
use super::invariant::holds;
use super::routes::Step;

/// The most that the allocator adds to one allocation.
const ALLOCATION_BYTES: usize = 32;
/// The allocations of a key and its answer, apart from the names of a listing.
const ANSWER_ALLOCATIONS: usize = 9;

/// The aspect of a name that an answer describes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    Entry,
    Asked(Question),
    /// The value of this extended attribute.
    Xattr(Vec<u8>),
}

impl Topic {
    pub const CONTENTS: Self = Self::Asked(Question::Contents(()));
}

/// Includes the credentials, so that the backing file system decides each user's permissions.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    pub directory: Fid,
    pub name: Vec<u8>,
    pub topic: Topic,
    pub tree: u64,
    user: (u32, u32, Vec<u32>),
}

impl Key {
    pub fn new(step: &Step, topic: Topic, caller: &Credentials) -> Self {
        Self { topic, ..Self::of_name(step.tree, step.directory_fid(), &step.name, caller) }
    }

    /// The key of a lookup.
    pub fn of_name(tree: u64, directory: Fid, name: &[u8], caller: &Credentials) -> Self {
        let user = (caller.uid, caller.gid, caller.groups.clone());
        Self { directory, name: name.to_vec(), topic: Topic::Entry, tree, user }
    }

    /// The key of the same user's lookup of `name` in the same directory.
    pub fn of_neighbour(&self, name: Vec<u8>) -> Self {
        let Self { directory, tree, .. } = *self;
        Self { directory, name, topic: Topic::Entry, tree, user: self.user.clone() }
    }

    pub const fn uid(&self) -> u32 {
        self.user.0
    }

    fn heap_bytes(&self) -> usize {
        let topic = match &self.topic {
            Topic::Asked(Question::List(name)) | Topic::Xattr(name) => name.len(),
            _ => 0,
        };
        self.name.len() + topic + size_of_val(&self.user.2[..])
    }
}

/// An answer, with the contents of the file or the value of the attribute.
pub struct Cached {
    pub answer: Answer,
    pub data: Vec<u8>,
    /// The version of the cache's own recalls before the query.
    pub own: Version,
    /// For a directory outside cached trees: when it may have changed without a recall.
    pub expires: Option<Instant>,
}

impl Cached {
    /// The answer for a name that a leased directory lacks.
    pub fn absent() -> Arc<Self> {
        let answer = Answer { errno: libc::ENOENT, ..Answer::default() };
        Arc::new(Self { answer, data: Vec::new(), own: Version::default(), expires: None })
    }

    /// The size of the file, or 0 for an answer without one.
    pub fn size(&self) -> u64 {
        self.answer.entry.as_ref().map_or(0, |entry| entry.attributes.size)
    }

    /// True if `data` is the whole file.
    pub fn has_contents(&self) -> bool {
        self.data.len() as u64 == self.size()
    }

    pub const fn is_cacheable(&self) -> bool {
        !self.answer.keys.is_empty()
    }

    /// An estimate of its memory.
    pub fn bytes(&self) -> usize {
        let listing = self.answer.entries.capacity() * (size_of::<DirEntry>() + ALLOCATION_BYTES);
        let fixed = size_of::<Self>() + ANSWER_ALLOCATIONS * ALLOCATION_BYTES;
        fixed + self.answer.encoded_len() + listing + self.data.len()
    }
}

/// Where a file was found. It routes a call by handle, and may be outdated.
#[derive(Clone)]
pub enum Origin {
    /// A directory in the tree with this id.
    Directory(u64),
    File(Step),
}

type Answers = ClockMap<Key, Arc<Cached>>;
type Origins = ClockMap<Fid, Origin>;

#[derive(Default)]
pub struct Store {
    bytes_max: usize,
    names: Answers,
    /// Apart from the names, so that reading much data does not evict those.
    contents: Answers,
    pub origins: Origins,
}

impl Store {
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, ..Self::default() }
    }

    pub const fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    pub const fn used_bytes(&self) -> usize {
        self.names.bytes() + self.contents.bytes() + self.origins.bytes()
    }

    fn answers_for(&mut self, key: &Key) -> &mut Answers {
        if key.topic == Topic::CONTENTS { &mut self.contents } else { &mut self.names }
    }

    pub fn answer(&mut self, key: &Key) -> Option<Arc<Cached>> {
        self.answers_for(key).get(key).cloned()
    }

    /// The key of the page of a listing that would have the name of `lookup`.
    pub fn listing_for(&self, lookup: &Key) -> Option<Key> {
        let topic = Topic::Asked(Question::List(lookup.name.clone()));
        let later = Key { name: Vec::new(), topic, ..lookup.clone() };
        let is_listing = |key: &&Key| {
            key.directory == lookup.directory
                && matches!(key.topic, Topic::Asked(Question::List(_)))
        };
        let mut listings = self.names.before(&later).map(|(key, _)| key).take_while(is_listing);
        listings.find(|key| (key.tree, &key.user) == (lookup.tree, &lookup.user)).cloned()
    }

    /// Drops a file's contents if they are still `cached`, and nothing else refers to them.
    pub fn remove_contents(&mut self, key: &Key, cached: &Arc<Cached>) {
        let is_same = self.contents.get(key).is_some_and(|kept| Arc::ptr_eq(kept, cached));
        if is_same && Arc::strong_count(cached) == 2 {
            self.contents.remove(key);
        }
    }

    /// Keeps an answer if it is cacheable and fits. It is pinned while it has another reference.
    pub fn add_answer(&mut self, key: Key, cached: &Arc<Cached>) {
        self.answers_for(&key).remove(&key);
        let bytes = Answers::SLOT_BYTES + key.heap_bytes() + cached.bytes();
        if cached.is_cacheable() && self.make_room(bytes) {
            self.answers_for(&key).insert(key, cached.clone(), bytes);
            self.check_limit();
        }
    }

    pub fn add_origin(&mut self, fid: Fid, origin: Origin) {
        let heap_bytes = match &origin {
            Origin::Directory(_) => 0,
            Origin::File(Step { directory, name, .. }) => {
                let handle =
                    directory.as_deref().map_or(0, |of| size_of_val(of) + of.encoded_len());
                handle + name.len() + 5 * ALLOCATION_BYTES
            }
        };
        self.origins.remove(&fid);
        if self.make_room(Origins::SLOT_BYTES + heap_bytes) {
            self.origins.insert(fid, origin, Origins::SLOT_BYTES + heap_bytes);
            self.check_limit();
        }
    }

    fn check_limit(&mut self) {
        if !holds(self.used_bytes() <= self.bytes_max, "the store keeps to its limit") {
            *self = Self::new(self.bytes_max);
        }
    }

    fn make_room(&mut self, bytes: usize) -> bool {
        let Some(limit) = self.bytes_max.checked_sub(bytes) else { return false };
        let is_pinned = |cached: &Arc<Cached>| Arc::strong_count(cached) > 1;
        while self.used_bytes() > limit {
            let has_evicted = if self.contents.bytes() > limit / 2 {
                self.contents.evict(is_pinned)
            } else if self.origins.bytes() > self.names.bytes() / 2 {
                self.origins.evict(|_| false)
            } else {
                self.names.evict(is_pinned)
            };
            if !has_evicted {
                return false;
            }
        }
        true
    }
}

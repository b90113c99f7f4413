//! Finds the files that succeed a synced file which was removed or replaced, as the next checkpoint
//! succeeds the last. They are synced at once, so that the BFS keeps a usable one.
//!
//! A file's partition follows from its id, so the removal is announced to all shards. The
//! announcement has *keys* instead of paths. A successor has the same owner, and one of these paths:
//!
//! | key | example for `/run/step1/model` |
//! |---|---|
//! | the same directory | `/run/step1/optimizer` |
//! | one directory on the path has other digits | `/run/step20/optimizer` |
//! | one directory on the path has another name, and the file has the same | `/run/new/model` |
//! | a file that is written within a minute, and whose path differs at most in digits | `/run/step2/model` |
//!
//! A cache that keeps removing its oldest file would continue this for ever. If the removed file was a
//! young successor itself and its directory is *crowded*, the first two rules therefore skip the files
//! of that directory. A series of checkpoints still matches the others.
//!
//! These rules only choose the time of a sync, so a wrong match or a collision of keys is harmless.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_partition::file::FileRecord;
use bb_partition::{Partition, PartitionHost};
use bb_proto::meta::{Done, Rotation, decode, encode};
use bb_proto::{Failure, Fid};
use bb_runtime::limiter::Rate;
use bb_runtime::{Instant, Rt};
use bb_transport::{Incoming, Response};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::eviction::SWEEP_BATCH;
use super::overwritten::{Overwritten, WRITER_WAIT};

/// A shard ignores further keys. Their files wait for `sync-age`.
const KEYS_MAX: usize = 65_536;
/// Only this many directories above a file may differ, which bounds the keys of a deep path.
const DIRECTORIES_MAX: usize = 4;
/// After a search, the shard pauses for this cost of its records. That keeps continuous removals from
/// taking more than a few percent of its time.
const SEARCHED_RECORDS: Rate = Rate::per_second(100_000);
const PAUSE_MIN: Duration = Duration::from_millis(100);

/// A NUL cannot occur in a path, so these cannot match a real name.
const ANY_DIGITS: &[u8] = b"\0#";
const ANY_NAME: &[u8] = b"\0*";

/// The absolute path of a file, and its owner.
#[derive(Clone, Copy)]
pub struct OwnedPath<'a> {
    /// The owner.
    pub uid: u32,
    /// The path.
    pub path: &'a [u8],
}

/// Replaces each run of digits with a placeholder.
fn without_digits(text: &[u8]) -> Vec<u8> {
    let runs = text.chunk_by(|one, next| one.is_ascii_digit() == next.is_ascii_digit());
    runs.flat_map(|run| if run[0].is_ascii_digit() { ANY_DIGITS } else { run }).copied().collect()
}

impl<'a> OwnedPath<'a> {
    fn hash(self, parts: &[&[u8]]) -> u64 {
        parts.iter().fold(self.uid.into(), |seed, part| xxh3_64_with_seed(part, seed))
    }

    /// The directory with its final slash, and the file's name.
    fn split(self) -> (&'a [u8], &'a [u8]) {
        self.path.split_at(self.path.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1))
    }

    /// Each directory name that may differ, between the parts of the directory before and after it.
    fn variable_names(self) -> impl Iterator<Item = [&'a [u8]; 3]> {
        let (directory, _) = self.split();
        let mut slashes = (0..directory.len()).rev().filter(|at| directory[*at] == b'/').peekable();
        let next = move || {
            let end = slashes.next()?;
            let start = *slashes.peek()? + 1;
            Some([&directory[..start], &directory[start..end], &directory[end..]])
        };
        std::iter::from_fn(next).take(DIRECTORIES_MAX)
    }

    /// The keys that all files of the directory share.
    pub fn directory_keys(self) -> impl Iterator<Item = u64> {
        let numbered =
            self.variable_names().filter(|[_, name, _]| name.iter().any(u8::is_ascii_digit));
        let similar = numbered
            .map(move |[before, name, after]| self.hash(&[before, &without_digits(name), after]));
        similar.chain([self.own_directory_key()])
    }

    /// The one of those keys that no other directory shares.
    pub fn own_directory_key(self) -> u64 {
        self.hash(&[self.split().0])
    }

    /// The keys that the file shares with files of the same name in other directories.
    pub fn name_keys(self) -> impl Iterator<Item = u64> {
        let (_, name) = self.split();
        self.variable_names()
            .map(move |[before, _, after]| self.hash(&[before, ANY_NAME, after, name]))
    }

    /// The key that the file shares with the next file of its series.
    pub fn future_key(self) -> u64 {
        self.hash(&[&without_digits(self.path)])
    }

    fn of(record: &'a FileRecord) -> Option<Self> {
        Some(Self { uid: record.owner?.uid, path: record.path.as_deref()? })
    }
}

/// The keys that a shard has received.
pub struct Successors {
    rt: Rt,
    overwritten: Rc<Overwritten>,
    /// The keys for the next search.
    present: RefCell<BTreeSet<u64>>,
    /// Those of them that skip crowded directories.
    chained: RefCell<BTreeSet<u64>>,
    /// The keys of the crowded directories, and when they expire.
    crowded: RefCell<BTreeMap<u64, Instant>>,
    /// The keys for new writers, and when they expire.
    future: RefCell<BTreeMap<u64, Instant>>,
    is_searching: Cell<bool>,
}

impl Successors {
    pub(crate) fn new(rt: Rt, overwritten: Rc<Overwritten>) -> Rc<Self> {
        Rc::new(Self {
            rt,
            overwritten,
            present: RefCell::default(),
            chained: RefCell::default(),
            crowded: RefCell::default(),
            future: RefCell::default(),
            is_searching: Cell::new(false),
        })
    }

    fn is_awaited(&self, file: OwnedPath<'_>, now: Instant) -> bool {
        let future = self.future.borrow();
        !future.is_empty() && future.get(&file.future_key()).is_some_and(|until| now < *until)
    }

    /// Handles `Kind::Rotation`.
    ///
    /// # Errors
    /// The body is malformed.
    pub fn serve_rotation(
        self: &Rc<Self>,
        host: &Rc<PartitionHost>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        let rotation: Rotation = decode(&request.body)?;
        let now = self.rt.now();
        for (table, keys) in [(&self.future, rotation.future), (&self.crowded, rotation.crowded)] {
            let mut table = table.borrow_mut();
            table.retain(|_, until| now < *until);
            let room = KEYS_MAX.saturating_sub(table.len());
            table.extend(keys.into_iter().take(room).map(|key| (key, now + WRITER_WAIT)));
            assert!(table.len() <= KEYS_MAX, "the keys are bounded");
        }
        for (set, keys) in [(&self.present, rotation.present), (&self.chained, rotation.chained)] {
            let mut set = set.borrow_mut();
            let room = KEYS_MAX.saturating_sub(set.len());
            set.extend(keys.into_iter().take(room));
            assert!(set.len() <= KEYS_MAX, "the keys are bounded");
        }
        if !self.is_searching.replace(true) {
            let this = self.clone();
            let host = host.clone();
            self.rt.spawn(async move { this.search_successors(&host).await });
        }
        Ok(Response::body(encode(&Done {})))
    }

    async fn search_successors(&self, host: &PartitionHost) {
        loop {
            assert!(self.is_searching.get(), "only its own task ends a search");
            let keys = self.present.take();
            let chained = self.chained.take();
            if keys.is_empty() && chained.is_empty() {
                return self.is_searching.set(false);
            }
            let mut records = 0;
            for partition in host.partitions() {
                records += partition.state().files.len() as u64;
                let mut after = None;
                while let Some(last) = self.mark_successors(&partition, after, &keys, &chained) {
                    after = Some(last);
                    self.rt.yield_to_io().await;
                }
            }
            self.rt.sleep(SEARCHED_RECORDS.cost(records).max(PAUSE_MIN)).await;
        }
    }

    /// Examines the next records. Returns the last one, or `None` at the end of the partition.
    fn mark_successors(
        &self,
        partition: &Rc<Partition>,
        after: Option<Fid>,
        keys: &BTreeSet<u64>,
        chained: &BTreeSet<u64>,
    ) -> Option<Fid> {
        let state = partition.state();
        let now = self.rt.now();
        let is_crowded = |file: OwnedPath<'_>| {
            self.crowded.borrow().get(&file.own_directory_key()).is_some_and(|until| now < *until)
        };
        let is_successor = |file: OwnedPath<'_>| {
            file.directory_keys().chain(file.name_keys()).any(|key| keys.contains(&key))
                || !chained.is_empty()
                    && file.directory_keys().any(|key| chained.contains(&key))
                    && !is_crowded(file)
                || self.is_awaited(file, now)
        };
        let mut last = None;
        for (fid, record) in state.files.iter_after(after).take(SWEEP_BATCH) {
            last = Some(fid);
            let has_name = !record.rare().dropping && !record.rare().hidden;
            if has_name && !record.is_synced() && OwnedPath::of(record).is_some_and(is_successor) {
                self.overwritten.note_successor(partition, fid);
            }
        }
        last
    }

    /// Checks whether a file that is being written or has got a new name is an awaited successor.
    pub(crate) fn note_if_awaited(&self, partition: &Rc<Partition>, fid: Fid, file: OwnedPath<'_>) {
        if self.is_awaited(file, self.rt.now()) {
            self.overwritten.note_successor(partition, fid);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(uid: u32, path: &str) -> OwnedPath<'_> {
        OwnedPath { uid, path: path.as_bytes() }
    }

    #[test]
    fn successors_are_in_the_same_directory_or_in_a_similar_one() {
        let keys = |file: OwnedPath<'_>| -> BTreeSet<u64> {
            file.directory_keys().chain(file.name_keys()).collect()
        };
        let removed = keys(file(7, "/run/step9/actor/model"));
        let succeeds = |uid, path| !keys(file(uid, path)).is_disjoint(&removed);
        for path in ["/run/step9/actor/x", "/run/step10/actor/x", "/run/last.tmp/actor/model"] {
            assert!(succeeds(7, path) && !succeeds(8, path), "{path}");
        }
        for path in ["/run/logs/actor/x", "/run/step9/x", "/other/step10/actor/model", "/model"] {
            assert!(!succeeds(7, path), "{path}");
        }
        assert!(!keys(file(7, "/a")).is_disjoint(&keys(file(7, "/b"))));
    }

    #[test]
    fn future_successor_differs_only_in_digits() {
        let key = |path| file(7, path).future_key();
        assert_eq!(key("/run/9/rank0.pt"), key("/run/10/rank12.pt"));
        assert_ne!(key("/run/9/rank0.pt"), key("/run/9/log0.pt"));
    }
}

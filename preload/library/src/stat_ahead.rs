//! Fetches attributes in batches for a program that lists a directory and examines its entries.
//!
//! A batch answers one `stat` of each name, within a second and while this process changes nothing.
//! Batches start small, and grow only while the program keeps using them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bb_client::{Entry, Handle};
use bb_intercept::Target;
use bb_proto::meta::LOOKUP_NAMES_MAX;

const LIFETIME: Duration = Duration::from_secs(1);
/// Enough for the ancestors of a directory in a recursive walk.
const DIRECTORIES_MAX: usize = 16;
/// The number of names that are kept per directory. The oldest are dropped first.
const NAMES_MAX: usize = 100_000;
const BATCH_GROWTH: usize = 4;

static CHANGES: AtomicU64 = AtomicU64::new(0);

/// Makes all batches unusable.
pub fn note_change() {
    CHANGES.fetch_add(1, Ordering::AcqRel);
}

/// The directories that were used last.
#[derive(Default)]
pub struct StatAhead(VecDeque<Listed>);

struct Listed {
    /// Without a trailing slash.
    path: Vec<u8>,
    handle: Handle,
    /// The names that have not been fetched, in byte order.
    names: VecDeque<Vec<u8>>,
    /// The entries of the last batch, and whether each has answered a `stat`.
    batch: BTreeMap<Vec<u8>, (Entry, bool)>,
    batch_len: usize,
    requested: Moment,
}

/// The start of a request.
#[derive(Clone, Copy)]
struct Moment {
    time: Instant,
    changes: u64,
}

impl Moment {
    #[expect(clippy::disallowed_methods, reason = "this library does not run in the simulator")]
    fn now() -> Self {
        Self { time: Instant::now(), changes: CHANGES.load(Ordering::Acquire) }
    }

    fn is_recent(self) -> bool {
        self.changes == CHANGES.load(Ordering::Acquire) && self.time.elapsed() < LIFETIME
    }
}

/// Names to look up. The first is the one that the program has asked for.
pub struct Batch {
    pub directory: Handle,
    pub names: Vec<Vec<u8>>,
    requested: Moment,
}

impl StatAhead {
    /// Starts a new listing of a directory.
    pub fn begin(&mut self, path: &[u8], handle: &Handle) {
        let path = path.strip_suffix(b"/").unwrap_or(path).to_vec();
        self.0.retain(|listed| listed.path != path && listed.handle.fid() != handle.fid());
        self.0.truncate(DIRECTORIES_MAX - 1);
        self.0.push_front(Listed {
            path,
            handle: handle.clone(),
            names: VecDeque::new(),
            batch: BTreeMap::new(),
            batch_len: 1,
            requested: Moment::now(),
        });
    }

    fn of(&mut self, directory: &Handle) -> Option<&mut Listed> {
        self.0.iter_mut().find(|listed| listed.handle.fid() == directory.fid())
    }

    /// Adds the next names of a listing.
    pub fn add(&mut self, directory: &Handle, names: impl Iterator<Item = Vec<u8>>) {
        if let Some(listed) = self.of(directory) {
            listed.names.extend(names);
            listed.names.drain(..listed.names.len().saturating_sub(NAMES_MAX));
        }
    }

    /// The listing that `target` is an entry of, and its name there.
    fn find<'a>(&mut self, target: &'a Target) -> Option<(&mut Listed, &'a [u8])> {
        let slash = target.path.iter().rposition(|byte| *byte == b'/')?;
        let index = self.0.iter().position(|listed| listed.path == target.path[..slash])?;
        let listed = self.0.remove(index)?;
        self.0.push_front(listed);
        let (listed, name) = (self.0.front_mut()?, &target.path[slash + 1..]);
        let is_same = target.anchor.as_ref().is_none_or(|anchor| {
            anchor.name == name
                && crate::token::handle(&anchor.token)
                    .is_ok_and(|at| at.fid() == listed.handle.fid())
        });
        is_same.then_some((listed, name))
    }

    fn cached(&mut self, target: &Target) -> Option<&mut (Entry, bool)> {
        let (listed, name) =
            self.find(target).filter(|(listed, _)| listed.requested.is_recent())?;
        let is_link = |entry: &Entry| entry.attributes.mode & libc::S_IFMT == libc::S_IFLNK;
        listed.batch.get_mut(name).filter(|(entry, _)| !(target.follow && is_link(entry)))
    }

    /// The entry for a `stat`.
    pub fn take(&mut self, target: &Target) -> Option<Entry> {
        let (entry, was_used) = self.cached(target)?;
        (!std::mem::replace(was_used, true)).then(|| entry.clone())
    }

    /// The names of the extended attributes, each followed by a NUL.
    pub fn xattr_names(&mut self, target: &Target) -> Option<Vec<u8>> {
        self.cached(target)?.0.xattr_names.clone()
    }

    /// The batch to fetch after [`Self::take`] has returned nothing.
    pub fn plan(&mut self, target: &Target) -> Option<Batch> {
        let (listed, name) = self.find(target)?;
        let start = listed.names.binary_search_by(|other| other[..].cmp(name)).ok()?;
        let used = listed.batch.values().filter(|(_, was_used)| *was_used).count();
        let requested = Moment::now();
        let previous = std::mem::replace(&mut listed.requested, requested);
        let is_useful = previous.changes == requested.changes && 2 * used >= listed.batch.len();
        listed.batch.clear();
        listed.batch_len =
            if is_useful { (listed.batch_len * BATCH_GROWTH).min(LOOKUP_NAMES_MAX) } else { 1 };
        let end = (start + listed.batch_len).min(listed.names.len());
        (end > start + 1).then(|| Batch {
            directory: listed.handle.clone(),
            names: listed.names.drain(start..end).collect(),
            requested,
        })
    }

    /// Stores the result of a batch.
    pub fn fill(&mut self, batch: Batch, entries: Vec<Option<Entry>>) {
        if let Some(listed) = self.of(&batch.directory) {
            let found = batch.names.into_iter().zip(entries);
            listed.batch =
                found.filter_map(|(name, entry)| Some((name, (entry?, false)))).collect();
            listed.requested = batch.requested;
        }
    }

    /// Forgets a directory, because its path names another one by now.
    pub fn forget(&mut self, directory: &Handle) {
        self.0.retain(|listed| listed.handle.fid() != directory.fid());
    }
}

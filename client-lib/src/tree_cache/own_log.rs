//! A cache's record of its own changes. Outside cached trees, the servers neither recall those from the
//! cache nor wait for it, so the cache recalls their keys itself.

use std::collections::BTreeMap;

use bb_mutants::Mutant;
use bb_proto::Fid;
use bb_proto::lease::{EVERYTHING, RecallLog, Version, listing_key};
use bb_proto::meta::Attributes;

use super::invariant::holds;

/// The most directories whose times the cache corrects.
const CHANGED_MAX: usize = 1_024;

/// The state of a directory after the cache has added or removed a name in it.
#[derive(Clone, Copy)]
struct Changed {
    /// Only the times are valid, unless `has_size` is set.
    attributes: Attributes,
    has_size: bool,
    /// An answer from this sequence number on includes the change.
    sequence: u64,
}

pub struct OwnLog {
    log: RecallLog,
    /// The keys of the changes in flight, with their number.
    held: BTreeMap<u64, u32>,
    changed: BTreeMap<Fid, Changed>,
    /// The number of changes whose outcome has stayed unknown.
    pub doubts: u64,
}

impl Default for OwnLog {
    fn default() -> Self {
        Self::new(1)
    }
}

impl OwnLog {
    /// A log for which only the versions of `term` can be current.
    pub fn new(term: u64) -> Self {
        Self {
            log: RecallLog::new(term),
            held: BTreeMap::new(),
            changed: BTreeMap::new(),
            doubts: 0,
        }
    }

    pub const fn version(&self) -> Version {
        self.log.version()
    }

    /// True if the cache has begun no change of `keys` since `version`, and has none in flight.
    pub fn is_current(&self, version: Version, keys: &[u64]) -> bool {
        self.log.is_current(version, keys) && !self.is_held(keys)
    }

    /// True if a change of any of the keys is in flight.
    pub fn is_held(&self, keys: &[u64]) -> bool {
        keys.iter().chain(&[EVERYTHING]).any(|key| self.held.contains_key(key))
    }

    /// True while any change is in flight.
    pub fn has_changes(&self) -> bool {
        !self.held.is_empty()
    }

    pub fn recall(&mut self, keys: &[u64]) {
        self.log.recall(keys);
    }

    /// Starts a change. Returns true if no other is in flight for these keys.
    pub fn hold(&mut self, keys: &[u64]) -> bool {
        let is_alone = !self.is_held(keys);
        keys.iter().for_each(|key| *self.held.entry(*key).or_default() += 1);
        self.log.recall(keys);
        is_alone
    }

    /// Ends a change that began at `version`. Returns true if no other has begun since.
    pub fn release(&mut self, version: Version, keys: &[u64]) -> bool {
        let mut were_held = true;
        for key in keys {
            match self.held.get_mut(key) {
                Some(count) if *count > 1 => *count -= 1,
                _ => were_held &= self.held.remove(key).is_some(),
            }
        }
        let is_ordered = version.sequence <= self.version().sequence;
        if !holds(were_held, "a change holds its keys until it ends")
            || !holds(is_ordered, "the cache's own version never goes back")
        {
            self.log.recall(&[EVERYTHING]);
        }
        let was_alone = self.is_current(version, keys);
        if !Mutant::KeepRacingLookup.is_active() {
            self.log.recall(keys);
        }
        was_alone
    }

    /// Notes the time at which the cache has changed a name in a directory of a write-back tree. The
    /// servers may learn of that change later.
    pub fn note_time(&mut self, directory: Fid, time_ns: i64) {
        let attributes =
            Attributes { mtime_ns: time_ns, ctime_ns: time_ns, ..Attributes::default() };
        self.note(directory, Changed { attributes, has_size: false, sequence: u64::MAX });
    }

    /// Notes the attributes of a directory that have come with the reply to a change.
    pub fn note_attributes(&mut self, directory: Fid, attributes: Attributes) {
        self.log.recall(&[]);
        let sequence = self.version().sequence;
        self.note(directory, Changed { attributes, has_size: true, sequence });
    }

    fn note(&mut self, directory: Fid, new: Changed) {
        if self.changed.len() >= CHANGED_MAX {
            let keys: Vec<u64> =
                std::mem::take(&mut self.changed).into_keys().map(listing_key).collect();
            self.log.recall(&keys);
        }
        let known = self.changed.entry(directory).or_insert(new);
        known.sequence = new.sequence;
        if new.attributes.ctime_ns >= known.attributes.ctime_ns {
            *known = new;
        }
    }

    /// The attributes of a directory with the changes that an answer from `version` lacks, if any.
    pub fn updated(
        &self,
        directory: Fid,
        version: Version,
        old: &Attributes,
    ) -> Option<Attributes> {
        let changed = self.changed.get(&directory)?;
        let Attributes { mtime_ns, ctime_ns, size, blocks, .. } = changed.attributes;
        if version.sequence >= changed.sequence || ctime_ns < old.ctime_ns {
            return None;
        }
        let mut new = Attributes { mtime_ns, ctime_ns, ..*old };
        if changed.has_size {
            new = Attributes { size, blocks, ..new };
        }
        (new != *old).then_some(new)
    }
}

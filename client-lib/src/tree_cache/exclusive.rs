//! The state of a cache in a write-back tree. See decision 63.
//!
//! The cache that makes a directory has its *exclusive lease* until any other accesses it. It knows
//! all names there, and caches the files. The servers do not recall its own changes, so it recalls
//! their keys in a log of its own.

use std::collections::{BTreeMap, BTreeSet};

use bb_proto::lease::{
    EVERYTHING, RecallLog, Version, exclusive_key, file_key, listing_key, name_key,
};
use bb_proto::meta::{Attributes, Credentials};
use bb_proto::write_back::{NAME_BYTES_MAX, Spare, stripe_of};
use bb_proto::{Fid, PartitionId};

use super::invariant::holds;

/// The memory of one name, and that of a directory in names.
const NAME_BYTES: usize = 32;
const DIRECTORY_NAMES: usize = 16;
/// The most spare handles for one partition.
const SPARES_MAX: usize = 16;
/// The most directories whose times the cache corrects.
const CHANGED_MAX: usize = 1_024;

/// A directory under an exclusive lease.
pub struct Directory {
    /// The versions of the tree's recalls and of the cache's own, before the mkdir.
    pub since: (Version, Version),
    /// A change of these recalls the directory.
    pub attributes: Attributes,
    /// The partitions that have its names.
    pub stripes: Vec<u32>,
    /// The hashes of all names that it may have.
    pub names: BTreeSet<u128>,
}

impl Directory {
    /// Whether the owner's bits grant `caller` the bits `wanted` of the owner's mode.
    pub const fn grants(&self, caller_uid: u32, wanted: u32) -> bool {
        caller_uid == 0
            || caller_uid == self.attributes.uid && self.attributes.mode & wanted == wanted
    }

    /// The attributes of a new regular file in the directory.
    pub const fn new_file(&self, caller: &Credentials, mode: u32, now_ns: i64) -> Attributes {
        let inherits = self.attributes.mode & libc::S_ISGID != 0;
        Attributes {
            inode: 0,
            mode: libc::S_IFREG | mode & !caller.umask,
            links: 1,
            uid: caller.uid,
            gid: if inherits { self.attributes.gid } else { caller.gid },
            size: 0,
            atime_ns: now_ns,
            mtime_ns: now_ns,
            ctime_ns: now_ns,
            blocks: 0,
            rdev: 0,
        }
    }
}

/// An open of which no server knows.
pub struct LocalUse {
    /// The keys of its name, its file and its directory's listing.
    pub keys: [u64; 3],
    /// No server knows its file either.
    pub is_uncreated: bool,
    /// Its keys no longer say which changes concern it.
    pub is_stale: bool,
}

pub struct Exclusive {
    own: RecallLog,
    /// The keys of the cache's changes in flight, with their number.
    held: BTreeMap<u64, u32>,
    directories: BTreeMap<Fid, Directory>,
    names: usize,
    spares: BTreeMap<PartitionId, Vec<Spare>>,
    /// When the cache last changed a name in each directory.
    changed: BTreeMap<Fid, i64>,
    pub uses: BTreeMap<u64, LocalUse>,
}

impl Default for Exclusive {
    fn default() -> Self {
        Self::new(1)
    }
}

fn hash(name: &[u8]) -> u128 {
    bb_proto::write_back::name_hash(name)
}

/// Recalled by a change in a directory that the cache may be about to lease.
fn unleased_key(directory: Fid) -> u64 {
    name_key(directory, b"///")
}

impl Exclusive {
    /// A state for which only the versions of `term` can be current.
    pub fn new(term: u64) -> Self {
        Self {
            own: RecallLog::new(term),
            held: BTreeMap::new(),
            directories: BTreeMap::new(),
            names: 0,
            spares: BTreeMap::new(),
            changed: BTreeMap::new(),
            uses: BTreeMap::new(),
        }
    }

    /// The version of the cache's own recalls.
    pub const fn version(&self) -> Version {
        self.own.version()
    }

    /// True if the cache has begun no change of `keys` since `version`, and has none in flight.
    pub fn is_current(&self, version: Version, keys: &[u64]) -> bool {
        self.own.is_current(version, keys) && !keys.iter().any(|key| self.held.contains_key(key))
    }

    pub fn forget_spares(&mut self) {
        self.spares.clear();
    }

    pub fn recall(&mut self, keys: &[u64]) {
        self.own.recall(keys);
    }

    /// Starts a change. Returns true if no other is in flight for these keys.
    pub fn hold(&mut self, keys: &[u64]) -> bool {
        let is_alone = !keys.iter().any(|key| self.held.contains_key(key));
        keys.iter().for_each(|key| *self.held.entry(*key).or_default() += 1);
        self.own.recall(keys);
        is_alone
    }

    /// True while a change of the cache's own is in flight.
    pub fn has_changes(&self) -> bool {
        !self.held.is_empty()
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
            self.give_up();
        }
        let was_alone = self.is_current(version, keys);
        self.own.recall(keys);
        was_alone
    }

    /// Gives up all leases, after a change that may still take effect.
    pub fn give_up(&mut self) {
        self.own.recall(&[EVERYTHING]);
        (self.directories, self.names) = (BTreeMap::new(), 0);
        self.uses.values_mut().for_each(|local| local.is_stale = true);
    }

    /// A directory whose lease `log` has not recalled.
    pub fn directory(&mut self, log: &RecallLog, fid: Fid) -> Option<&mut Directory> {
        let keys = [exclusive_key(fid), file_key(fid)];
        let (recalls, own) = self.directories.get(&fid)?.since;
        if !log.is_current(recalls, &keys) || !self.is_current(own, &keys) {
            self.end_lease(fid);
            return None;
        }
        // Both logs forget old recalls, and then count all older versions as recalled.
        let directory = self.directories.get_mut(&fid)?;
        directory.since = (log.version(), self.own.version());
        Some(directory)
    }

    fn end_lease(&mut self, fid: Fid) {
        if let Some(directory) = self.directories.remove(&fid) {
            self.subtract_names(DIRECTORY_NAMES + directory.names.len());
        }
    }

    /// Accounts for names that the leased directories no longer have.
    fn subtract_names(&mut self, count: usize) {
        let names_min = self.directories.len() * DIRECTORY_NAMES;
        let is_counted = holds(self.names >= count + names_min, "each leased name is counted");
        self.names = self.names.saturating_sub(count);
        let has_no_leak = !self.directories.is_empty() || self.names == 0;
        if !is_counted || !holds(has_no_leak, "no name is counted without a leased directory") {
            self.give_up();
        }
    }

    /// Takes the lease on a new directory, unless the cache has changed it already.
    pub fn lease(&mut self, fid: Fid, directory: Directory, bytes_max: usize) {
        if self.own.is_current(directory.since.1, &[unleased_key(fid)]) {
            // A reply may repeat the FID of a directory that is still listed.
            self.end_lease(fid);
            self.make_room(bytes_max);
            self.names += DIRECTORY_NAMES;
            self.directories.insert(fid, directory);
        }
    }

    /// Ends all leases when their names fill half of the cache.
    fn make_room(&mut self, bytes_max: usize) {
        if self.names * NAME_BYTES >= bytes_max / 2 {
            (self.directories, self.names) = (BTreeMap::new(), 0);
        }
    }

    /// Notes that a name may exist from now on.
    pub fn add_name(&mut self, directory: Fid, name: &[u8], bytes_max: usize) {
        self.make_room(bytes_max);
        match self.directories.get_mut(&directory) {
            Some(leased) => self.names += usize::from(leased.names.insert(hash(name))),
            None => self.own.recall(&[unleased_key(directory)]),
        }
    }

    pub fn remove_name(&mut self, directory: Fid, name: &[u8]) {
        let leased = self.directories.get_mut(&directory);
        if leased.is_some_and(|leased| leased.names.remove(&hash(name))) {
            self.subtract_names(1);
        }
    }

    /// The directory, if it is leased and certainly lacks `name`.
    pub fn lacking(&mut self, log: &RecallLog, fid: Fid, name: &[u8]) -> Option<&mut Directory> {
        let is_settled = (1..=NAME_BYTES_MAX).contains(&name.len())
            && !self.held.contains_key(&name_key(fid, name));
        self.directory(log, fid).filter(|it| is_settled && !it.names.contains(&hash(name)))
    }

    pub fn add_spare(&mut self, partition: PartitionId, spare: Spare) {
        let spares = self.spares.entry(partition).or_default();
        spares.extend((spares.len() < SPARES_MAX).then_some(spare));
    }

    /// A handle in the partition that would have `name`.
    pub fn take_spare(&mut self, directory: Fid, name: &[u8]) -> Option<Spare> {
        let partition = stripe_of(&self.directories.get(&directory)?.stripes, name)?;
        self.spares.get_mut(&partition)?.pop()
    }

    /// Notes the time at which the cache has changed a name in a directory.
    pub fn note_change(&mut self, directory: Fid, time_ns: i64) {
        if self.changed.len() >= CHANGED_MAX {
            let keys: Vec<u64> =
                std::mem::take(&mut self.changed).into_keys().map(listing_key).collect();
            self.own.recall(&keys);
        }
        self.changed.entry(directory).and_modify(|old| *old = time_ns.max(*old)).or_insert(time_ns);
    }

    /// The time of such a change, if the attributes of the directory predate it.
    pub fn later_change(&self, directory: Fid, attributes: &Attributes) -> Option<i64> {
        self.changed.get(&directory).copied().filter(|time_ns| *time_ns > attributes.ctime_ns)
    }
}

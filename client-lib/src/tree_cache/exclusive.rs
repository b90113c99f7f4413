//! The state of a cache in a write-back tree. See decision 63.
//!
//! The cache that makes a directory has its *exclusive lease* until any other accesses it. It knows
//! all names there, and caches the files.

use std::collections::{BTreeMap, BTreeSet};

use bb_proto::lease::{EVERYTHING, Version, exclusive_key, file_key, name_key};
use bb_proto::meta::{Attributes, Credentials};
use bb_proto::write_back::{NAME_BYTES_MAX, Spare, name_hash, stripe_of};
use bb_proto::{Fid, PartitionId};

use super::invariant::holds;
use super::lease::Lease;

/// The memory of one name, and that of a directory in names.
const NAME_BYTES: usize = 32;
const DIRECTORY_NAMES: usize = 16;
/// The most spare handles for one partition.
const SPARES_MAX: usize = 16;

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

#[derive(Default)]
pub struct Exclusive {
    directories: BTreeMap<Fid, Directory>,
    names: usize,
    spares: BTreeMap<PartitionId, Vec<Spare>>,
    pub uses: BTreeMap<u64, LocalUse>,
}

/// Recalled by a change in a directory that the cache may be about to lease.
fn unleased_key(directory: Fid) -> u64 {
    name_key(directory, b"///")
}

impl Exclusive {
    pub fn forget_spares(&mut self) {
        self.spares.clear();
    }

    fn end_leases(&mut self) {
        self.directories.clear();
        self.names = 0;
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
            self.end_leases();
        }
    }

    /// Ends all leases when their names fill half of the cache.
    fn make_room(&mut self, bytes_max: usize) {
        if self.names * NAME_BYTES >= bytes_max / 2 {
            self.end_leases();
        }
    }

    pub fn remove_name(&mut self, directory: Fid, name: &[u8]) {
        let leased = self.directories.get_mut(&directory);
        if leased.is_some_and(|leased| leased.names.remove(&name_hash(name))) {
            self.subtract_names(1);
        }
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
}

impl Lease {
    /// Gives up all answers, after a change that may still take effect.
    pub fn give_up(&mut self) {
        self.own.recall(&[EVERYTHING]);
        self.own.doubts += 1;
        self.exclusive.end_leases();
        self.exclusive.uses.values_mut().for_each(|local| local.is_stale = true);
    }

    /// A directory whose exclusive lease the cache has.
    pub fn leased(&mut self, fid: Fid) -> Option<&mut Directory> {
        let (recalls, own) = self.exclusive.directories.get(&fid)?.since;
        let keys = [exclusive_key(fid), file_key(fid)];
        if !self.log.is_current(recalls, &keys) || !self.own.is_current(own, &keys) {
            self.exclusive.end_lease(fid);
            return None;
        }
        // Both logs forget old recalls, and then count all older versions as recalled.
        let directory = self.exclusive.directories.get_mut(&fid)?;
        directory.since = (self.log.version(), self.own.version());
        Some(directory)
    }

    /// Such a directory, if it certainly lacks `name`.
    pub fn lacking(&mut self, fid: Fid, name: &[u8]) -> Option<&mut Directory> {
        let is_settled =
            (1..=NAME_BYTES_MAX).contains(&name.len()) && !self.own.is_held(&[name_key(fid, name)]);
        self.leased(fid).filter(|leased| is_settled && !leased.names.contains(&name_hash(name)))
    }

    /// Takes the lease on a new directory, unless the cache has changed it already.
    pub fn add_directory(&mut self, fid: Fid, directory: Directory, bytes_max: usize) {
        if self.own.is_current(directory.since.1, &[unleased_key(fid)]) {
            let exclusive = &mut self.exclusive;
            // A reply may repeat the FID of a directory that is still listed.
            exclusive.end_lease(fid);
            exclusive.make_room(bytes_max);
            exclusive.names += DIRECTORY_NAMES;
            exclusive.directories.insert(fid, directory);
        }
    }

    /// Notes that a name may exist from now on.
    pub fn add_name(&mut self, directory: Fid, name: &[u8], bytes_max: usize) {
        let exclusive = &mut self.exclusive;
        exclusive.make_room(bytes_max);
        match exclusive.directories.get_mut(&directory) {
            Some(leased) => exclusive.names += usize::from(leased.names.insert(name_hash(name))),
            None => self.own.recall(&[unleased_key(directory)]),
        }
    }
}

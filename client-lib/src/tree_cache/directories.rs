//! The lease's policy for directories outside trees: each answer expires by itself, and no server
//! recalls it. See [`bb_proto::lease::directories`] and invariant 32 (directory leases).

use std::sync::Arc;

use bb_proto::Fid;
use bb_proto::activity::Timed;
use bb_proto::lease::directories::USABLE_LEASE;
use bb_proto::lease::{Answer, EVERYTHING, Version, file_key, listing_key, name_key};
use bb_proto::meta::{
    Credentials, FoundEntry, Namespace, NamespaceOp as Op, NamespaceReply, SignedHandle,
};
use bb_runtime::Instant;

use super::TreeCache;
use super::busy::Busy;
use super::lease::Lease;
use super::own_changes::OwnChange;
use super::routes::{kind_of, single_name};
use super::store::{Cached, Key, Store};
use crate::client::Client;
use crate::error::Result;
use crate::namespace::Tracking;
use crate::namespace::entries::path_op;
use crate::namespace::place::{Entry, Place};

/// The id that stands for these directories. No tree has it.
pub const NO_TREE: u64 = 0;
/// Room for about 4,000 answers. They have a store of their own, because `tree_cache` may be 0.
const BYTES_MAX: usize = 6 << 20;

pub struct Directories {
    pub lease: Lease,
    store: Store,
    pub busy: Busy,
}

impl Default for Directories {
    fn default() -> Self {
        let mut lease = Lease::default();
        lease.expires = Instant::from_nanos(u64::MAX);
        Self { lease, store: Store::new(BYTES_MAX), busy: Busy::default() }
    }
}

/// A request for a lease that is in flight.
pub struct Ticket {
    key: Key,
    directory: Fid,
    sent_at: Instant,
    own: Version,
}

/// The key of a place that has exactly one name.
pub fn key_of(caller: &Credentials, base: Option<&SignedHandle>, path: &[u8]) -> Option<Key> {
    let (parent, name) = single_name(base, path).filter(|(_, name)| !name.is_empty())?;
    Some(Key::of_name(NO_TREE, parent.unwrap_or(Fid(0)), name, caller))
}

impl Directories {
    /// Counts the lookup of a name at which the caller has last seen the directory `known`, and
    /// answers it if that is leased.
    pub fn lookup(&mut self, key: &Key, known: Fid, now: Instant) -> Option<Arc<Cached>> {
        self.busy.note_lookup(known, key.directory, now);
        self.lease.answer(&mut self.store, key, now)
    }

    /// Decides whether a lookup asks for a lease.
    pub fn begin(&mut self, key: Key, directory: Fid, now: Instant) -> Option<Ticket> {
        self.busy.has(directory, now).then(|| {
            self.busy.note_request(directory, now);
            Ticket { key, directory, sent_at: now, own: self.lease.own.version() }
        })
    }

    /// Records the reply to a request for a lease: the entry, if the lease was granted.
    pub fn end(&mut self, ticket: Ticket, leased: Option<FoundEntry>) {
        let Ticket { key, directory, sent_at, own } = ticket;
        self.busy.note_reply(directory, leased.is_some(), sent_at);
        if leased.as_ref().is_some_and(|entry| Fid::from(entry.handle.fid) == directory) {
            let keys = vec![
                file_key(key.directory),
                name_key(key.directory, &key.name),
                file_key(directory),
                listing_key(directory),
            ];
            let answer = Answer { keys, entry: leased, ..Answer::default() };
            let expires = Some(sent_at + USABLE_LEASE);
            self.store
                .add_answer(key, &Arc::new(Cached { answer, data: Vec::new(), own, expires }));
        }
    }
}

/// An operation in flight that can change leased answers. If it is dropped, its outcome is unknown.
pub(crate) struct DirectoryChange {
    cache: TreeCache,
    /// The servers do not wait for the answers that this holds.
    held: Option<OwnChange>,
    /// A new or removed file changes only the times and the size of its directory.
    contents: Option<Fid>,
}

/// The keys that a new, removed or moved subdirectory affects.
fn keys_of_name(base: Option<&SignedHandle>, path: &[u8]) -> Vec<u64> {
    let keys = |key: Key| vec![name_key(key.directory, &key.name), listing_key(key.directory)];
    key_of(&Credentials::default(), base, path).map_or_else(|| vec![EVERYTHING], keys)
}

fn keys_of_file(base: Option<&SignedHandle>, path: &[u8]) -> Vec<u64> {
    match single_name(base, path) {
        Some((file, b"")) => vec![file_key(file.unwrap_or(Fid(0)))],
        _ => vec![EVERYTHING],
    }
}

impl TreeCache {
    /// True if a lease on a directory outside trees is likely to pay.
    #[doc(hidden)]
    pub fn is_busy(&self, directory: Fid, now: Instant) -> bool {
        self.lock().directories.busy.has(directory, now)
    }

    /// Stops the use of such a directory after a direct change. Returns true if it may have been leased.
    #[doc(hidden)]
    pub fn forget(&self, directory: Fid) -> bool {
        let directories = &mut self.lock().directories;
        directories.lease.own.recall(&[listing_key(directory)]);
        let was_leased = directories.busy.was_granted(directory);
        if was_leased {
            directories.busy.note_change(directory);
        }
        was_leased
    }

    /// Precedes the sending of `request`, and completes it.
    pub(crate) fn begin_change(&self, request: &mut Namespace) -> Option<DirectoryChange> {
        let ([base, to_base], op) = match request.op.as_ref()? {
            Op::At(at) => ([at.base.as_ref(), at.to_base.as_ref()], at.op.as_ref()?),
            op => ([None, None], op),
        };
        let contents_of = |directory: Option<&SignedHandle>| {
            let contents = Some(directory?.fid.into());
            Some(DirectoryChange { cache: self.clone(), held: None, contents })
        };
        let keys = match op {
            Op::Mkdir(op) => keys_of_name(base, &op.path),
            Op::Rmdir(op) => keys_of_name(base, &op.path),
            Op::Rename(op) => {
                [keys_of_name(base, &op.from), keys_of_name(to_base, &op.to)].concat()
            }
            Op::Chmod(op) => keys_of_file(base, &op.path),
            Op::Chown(op) => keys_of_file(base, &op.path),
            Op::Utimens(op) => keys_of_file(base, &op.path),
            Op::SetAttributes(op) => keys_of_file(base, &op.path),
            Op::SetXattr(op) | Op::RemoveXattr(op) => keys_of_file(base, &op.path),
            Op::Symlink(_) | Op::Mknod(_) => return contents_of(base),
            Op::Link(_) => return contents_of(to_base),
            Op::Open(open) if open.is_temporary() => return contents_of(base),
            Op::Open(open) if open.flags & libc::O_CREAT == 0 => return None,
            Op::Open(_) | Op::Unlink(_) => {
                request.with_directory = self.lock().directories.busy.was_granted(base?.fid.into());
                return contents_of(base);
            }
            _ => return None,
        };
        let held = Some(OwnChange::begin(self, NO_TREE, keys));
        let mut state = self.lock();
        for directory in [base, to_base].into_iter().flatten() {
            state.directories.busy.note_change(directory.fid.into());
        }
        request.directory_holder = state.directory_holder();
        Some(DirectoryChange { cache: self.clone(), held, contents: None })
    }
}

impl super::State {
    /// A change with an unknown outcome may still take effect. It must wait for later leases, so those
    /// get another holder.
    pub(super) const fn directory_holder(&self) -> u64 {
        self.id.wrapping_add(self.directories.lease.own.doubts)
    }
}

impl DirectoryChange {
    pub fn finish(mut self, result: &Result<NamespaceReply>) {
        if let Some(held) = self.held.take() {
            held.end(result, |_, _, _| ());
        }
        let entries = result.iter().flat_map(|reply| [&reply.directory, &reply.entry]);
        for entry in entries.flatten() {
            if let Some(fid) = self.contents.take_if(|fid| *fid == entry.handle.fid.into()) {
                self.cache.lock().directories.lease.own.note_attributes(fid, entry.attributes);
            }
        }
    }
}

impl Drop for DirectoryChange {
    fn drop(&mut self) {
        if let Some(directory) = self.contents {
            self.cache.forget(directory);
        }
    }
}

impl Client {
    /// Like [`Self::lookup`] of one name. If the directory `known` is busy and still has that name,
    /// this also takes a lease, under which [`TreeCache::lookup_for_kernel`] repeats the result.
    ///
    /// # Errors
    /// Those of the lookup.
    #[doc(hidden)]
    pub async fn lookup_with_lease(&self, place: Place<'_>, known: Fid) -> Result<Entry> {
        let inner = &self.inner;
        let cache = inner.trees.cache();
        let (base, path) = place.parts();
        let ticket = key_of(&self.credentials, base, path)
            .and_then(|key| cache.lock().directories.begin(key, known, inner.rt().now()));
        let Some(ticket) = ticket else { return self.lookup(place).await };
        let tracking = Tracking {
            lease: Some((cache.lock().directory_holder(), known)),
            ..Tracking::default()
        };
        let mut op = place.wrap(None, Op::Lookup(path_op(place)?));
        self.meter.count_namespace(&op);
        if inner.throttle.has_rules() {
            Box::pin(self.admit_op(&mut op)).await?;
        }
        if let Some(base) = base.filter(|_| inner.trees.may_have_trees()) {
            Box::pin(inner.trees.verify_ancestor(&self.credentials, base.fid.into())).await?;
        }
        let build = || op.clone();
        let request = inner.files.send_with(&self.credentials, &build, self.detail, tracking);
        let reply = self.meter.time(Timed::Metadata, std::pin::pin!(request)).await?;
        let Some(entry) = reply.entry.filter(|entry| kind_of(entry) == libc::S_IFDIR) else {
            // A file's entry must include this client's buffered writes.
            return Box::pin(self.lookup(place)).await;
        };
        cache.lock().directories.end(ticket, reply.is_leased.then(|| (*entry).clone()));
        Ok(Entry::new(*entry))
    }
}

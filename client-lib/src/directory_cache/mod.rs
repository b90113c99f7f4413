//! A mount's cache of directory lookups. [`bb_proto::lease::directories`] states the protocol. See
//! invariant 32 (directory leases).
//!
//! Other clients' changes wait until a lease has expired. The changes of the clients that share this
//! cache do not, so each of those passes through it.

mod own_changes;
mod table;
#[cfg(test)]
mod tests;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bb_proto::Fid;
use bb_proto::activity::Timed;
use bb_proto::meta::{Credentials, NamespaceOp};
use bb_runtime::Instant;

use self::table::{Name, Table};
use crate::client::Client;
use crate::error::Result;
use crate::namespace::Tracking;
use crate::namespace::entries::path_op;
use crate::namespace::place::{Entry, Place};

/// The leased directories of several clients of one cluster. Clones share it, from any thread. Those
/// clients must name the root by its path, and not by a handle.
#[derive(Clone, Default)]
#[doc(hidden)]
pub struct DirectoryCache(Arc<Mutex<Table>>);

impl DirectoryCache {
    /// Counts the lookup of a name at which the caller has last seen the directory `known`, and
    /// answers it if that is leased. `now` is the time of the clients' runtimes.
    pub fn lookup(
        &self,
        caller: &Credentials,
        place: Place<'_>,
        known: Fid,
        now: Instant,
    ) -> Option<Entry> {
        let (base, path) = place.parts();
        self.lock().lookup(caller, Name::of(base, path)?, known, now)
    }

    /// True if a lease on the directory is likely to pay.
    pub fn is_busy(&self, directory: Fid, now: Instant) -> bool {
        self.lock().is_busy(directory, now)
    }

    /// Stops the use of a directory that was changed directly. Returns true if it was leased.
    pub fn forget(&self, directory: Fid) -> bool {
        self.lock().forget(directory)
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Client {
    /// Makes all handles of this client use `cache`. Only the first call has an effect.
    #[doc(hidden)]
    pub fn set_directory_cache(&self, cache: DirectoryCache) {
        cache.lock().choose_holder(self.inner.rt().random_u64());
        self.inner.namespace.directories().get_or_init(|| cache);
    }

    /// Like [`Self::lookup`] of one name. If the directory `known` is busy and still has that name,
    /// this also takes a lease, under which [`DirectoryCache::lookup`] repeats the result.
    ///
    /// # Errors
    /// Those of the lookup.
    #[doc(hidden)]
    pub async fn lookup_with_lease(&self, place: Place<'_>, known: Fid) -> Result<Entry> {
        let inner = &self.inner;
        let Some(cache) = inner.namespace.directories().get() else {
            return self.lookup(place).await;
        };
        let (base, path) = place.parts();
        let ticket = Name::of(base, path)
            .and_then(|name| cache.lock().begin_lease(name, known, inner.rt().now()));
        let Some(ticket) = ticket else { return self.lookup(place).await };
        let mut op = place.wrap(None, NamespaceOp::Lookup(path_op(place)?));
        self.meter.count_namespace(&op);
        if inner.throttle.has_rules() {
            Box::pin(self.admit_op(&mut op)).await?;
        }
        if let Some(base) = base.filter(|_| inner.trees.may_have_trees()) {
            Box::pin(inner.trees.verify_ancestor(&self.credentials, base.fid.into())).await?;
        }
        let tracking = Tracking { lease: Some((ticket.holder, known)), ..Tracking::default() };
        let build = || op.clone();
        let request = inner.files.send_with(&self.credentials, &build, self.detail, tracking);
        let reply = self.meter.time(Timed::Metadata, std::pin::pin!(request)).await?;
        let entry = Entry::required(reply.entry)?;
        if entry.attributes.mode & libc::S_IFMT != libc::S_IFDIR {
            // A file's entry must include this client's buffered writes.
            return Box::pin(self.lookup(place)).await;
        }
        cache.lock().end_lease(&ticket, &self.credentials, reply.is_leased.then(|| entry.clone()));
        Ok(entry)
    }
}

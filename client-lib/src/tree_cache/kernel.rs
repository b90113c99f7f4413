//! Serves a mount: answers that the kernel may keep, and the ancestors of roots.

use std::time::Duration;

use bb_proto::Fid;
use bb_proto::lease::LEASE;
use bb_proto::meta::{Credentials, NamespaceOp, OpPath, SignedHandle};
use bb_runtime::Instant;

use super::directories::key_of;
use super::routes::{Route, Step, is_about};
use super::store::{Key, Origin, Topic};
use super::{State, TreeCache, TreeClient};
use crate::error::{Error, Result};
use crate::namespace::ReplyDetail;
use crate::namespace::place::{Entry, Handle, Place};

/// For this long after the kernel got a cached ancestor, its requests may depend on that.
const ANCESTOR_USE_TIME: Duration = Duration::from_secs(1);

/// The result of a lookup in a [`TreeCache`].
#[derive(Debug)]
#[non_exhaustive]
pub struct KernelAnswer {
    /// The entry, with the cluster's ids, or an errno.
    pub entry: std::result::Result<Entry, i32>,
    /// How long the kernel may keep the result. Changes in the tree wait for that.
    pub timeout: Duration,
}

impl State {
    /// The step for an ancestor of a tree in use. Calls outside trees neither take nor keep a lease.
    pub fn ancestor_step(
        &mut self,
        base: Option<&SignedHandle>,
        path: &[u8],
        now: Instant,
    ) -> Option<Step> {
        if !self.serves_kernel {
            return None;
        }
        let step = self.steps_towards_roots(base, path).find(|step| {
            let lease = self.leases.by_tree().get(&step.tree).filter(|_| step.is_outside);
            lease.is_some_and(|lease| (lease.serves_ancestors_from..lease.expires).contains(&now))
        })?;
        self.leases.get_mut(step.tree)?.ancestors_used_until = now + ANCESTOR_USE_TIME;
        Some(step)
    }

    /// The path of an ancestor that the kernel may have reached through the cache.
    fn path_in_doubt(&self, directory: Fid, now: Instant) -> Option<Vec<u8>> {
        self.trees.iter().find_map(|tree| {
            let lease = self.leases.by_tree().get(&tree.id);
            lease.filter(|lease| now < lease.ancestors_used_until)?;
            let depth = tree.depth_of(Some(directory))?;
            let names = (1..tree.names.len()).contains(&depth).then(|| &tree.names[..depth])?;
            Some([&b"/"[..], &names.join(&b'/')].concat())
        })
    }

    /// Stops serving the paths through a directory until their owners have noticed its move.
    /// Returns when the kernel will have stopped using them.
    fn stop_serving(&mut self, directory: Fid, now: Instant) -> Instant {
        let mut used_until = now;
        for tree in self.trees.iter().filter(|tree| tree.fids.contains(&directory)) {
            let lease = self.leases.of(tree.id);
            lease.serves_ancestors_from = now + 2 * LEASE;
            used_until = used_until.max(lease.ancestors_used_until);
        }
        used_until
    }
}

impl TreeCache {
    /// Like [`Self::new`], for a mount, whose clients must name the root by its path. It also leases
    /// directories outside trees. While a tree is in use, its ancestors are cached too. A call
    /// in one that was moved directly fails once with `ESTALE`, and must resolve its path again.
    pub fn for_kernel(bytes_max: u64) -> Self {
        let cache = Self::new(bytes_max);
        cache.lock().serves_kernel = true;
        cache
    }

    /// Looks up a handle, or one name, if that needs no request. `known` is the directory that the
    /// caller has last seen under the name. `now` is the time of the clients' runtimes.
    pub fn lookup_for_kernel(
        &self,
        caller: &Credentials,
        place: Place<'_>,
        known: Option<Fid>,
        now: Instant,
    ) -> Option<KernelAnswer> {
        let (base, path) = place.parts();
        let mut state = self.lock();
        let route = state.route(base, path);
        let route = match route.filter(|route| !state.leases.of(route.tree()).burst.is_on(now)) {
            None => state.ancestor_step(base, path, now).map(|step| Route::Step(step, None)),
            route => route,
        };
        let mut timeout = Duration::ZERO;
        let cached = match route {
            Some(Route::Step(step, expected)) => {
                let cached = state.valid_answer(&Key::new(&step, Topic::Entry, caller), now);
                let cached = cached.filter(|cached| is_about(cached, expected))?;
                state.note_origin(&step, &cached);
                let lease = state.leases.get_mut(step.tree)?;
                if !step.is_outside {
                    lease.used_at = now;
                }
                timeout = lease.lend(now);
                cached
            }
            Some(Route::Walk { .. }) => return None,
            None => state.directories.lookup(&key_of(caller, base, path)?, known?, now)?,
        };
        drop(state);
        let entry = match cached.answer.errno {
            0 => Ok(Entry::new(cached.answer.entry.clone()?)),
            errno => Err(errno),
        };
        Some(KernelAnswer { entry, timeout })
    }

    /// Finds the tree of a directory that was not reached through the cache, such as a working
    /// directory that is older than its tree. `lineage` is the directory and then its ancestors.
    pub fn locate<'a>(&self, mut lineage: impl Iterator<Item = &'a Handle>) {
        let mut state = self.lock();
        if !state.trees.is_empty()
            && let Some(directory) = lineage.next().map(Handle::fid)
            && state.tree_of(directory).is_none()
            && let Some(tree) = lineage.find_map(|ancestor| state.tree_of(ancestor.fid()))
        {
            state.store.add_origin(directory, Origin::Directory(tree));
        }
    }
}

impl TreeClient {
    /// Fails if a request leaves the cached path to a root at a directory that was moved directly.
    /// Outside trees, such a change must show at once.
    pub(crate) async fn verify_ancestor(&self, caller: &Credentials, directory: Fid) -> Result<()> {
        let cache = self.cache();
        let Some(path) = cache.lock().path_in_doubt(directory, self.rpc.rt().now()) else {
            return Ok(());
        };
        let op = NamespaceOp::Lookup(OpPath { path, no_follow: true });
        let has_moved = match Box::pin(self.files.send_namespace_op(caller, op, ReplyDetail::Entry))
            .await
        {
            Ok(reply) => reply.entry.is_none_or(|entry| Fid::from(entry.handle.fid) != directory),
            Err(error) if error.errno() == libc::ETIMEDOUT => return Err(error),
            Err(error) => matches!(error.errno(), libc::ENOENT | libc::ENOTDIR | libc::EXDEV),
        };
        if !has_moved {
            return Ok(());
        }
        let resolved_anew_at = cache.lock().stop_serving(directory, self.rpc.rt().now());
        // The kernel retries only once, and may rightly arrive here again, by the new name.
        self.rpc.rt().sleep_until(resolved_anew_at).await;
        Err(Error::errno_of(libc::ESTALE, "a directory was moved on the backing file system"))
    }
}

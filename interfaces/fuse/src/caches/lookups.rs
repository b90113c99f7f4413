//! Answers lookups on the FUSE thread, which saves the switch to a worker and often a request.

use std::time::Duration;

use bb_client::attribute_cache::{Plan, Stamp};
use bb_client::{Entry, KernelAnswer};
use bb_runtime::Instant;
use fuser::{Errno, FileAttr};

use super::Validity;
use crate::attributes::is_directory;
use crate::caller::Caller;
use crate::mount::{Mount, lock, now};
use crate::nodes::{Name, Node, Nodes, Target};
use crate::operations::Found;

/// All users share the kernel's names, so it must be able to decide who may search the directory.
/// It knows modes and POSIX ACLs, but not those of NFSv4 or GPFS.
fn kernel_can_check(directory: &Node) -> bool {
    let is_foreign =
        |name: &[u8]| name.starts_with(b"system.") && !name.starts_with(b"system.posix_acl_");
    let names = directory.xattr_names.as_ref();
    names.is_some_and(|(names, _)| !names.split(|byte| *byte == 0).any(is_foreign))
}

impl Mount {
    /// Answers a lookup from the first cache that has it.
    pub fn cached_lookup(
        &self,
        caller: &Caller,
        target: &Target,
        name: &Name,
    ) -> Option<Result<Found, Errno>> {
        let now = now();
        {
            let mut walk = lock(&caller.thread.walk);
            if walk.repeats_stale_lookup(name, now) {
                return Some(Err(Errno::ESTALE));
            }
            if walk.is_repeating_open(now) {
                return None;
            }
        }
        let trees = &self.caches.trees;
        let known = lock(&self.nodes).directory_at(name);
        if let Some(answer) =
            trees.lookup_for_kernel(&caller.credentials, target.place(), known, now)
        {
            return self.found_under_lease(caller, name, answer, now);
        }
        if trees.covers(target.place()) {
            return None;
        }
        let nodes = lock(&self.nodes);
        let entry = self.listed_entry(&nodes, caller, name, now)?;
        let worker = nodes.default_worker(name);
        drop(nodes);
        Some(Ok(self.found(caller, name.clone(), &entry, worker)))
    }

    pub fn note_failed_lookup(&self, caller: &Caller, name: &Name, error: Errno) {
        if error == Errno::ESTALE && self.caches.trees.used_bytes() > 0 {
            lock(&caller.thread.walk).note_stale_lookup(name.clone(), now());
        }
    }

    fn found_under_lease(
        &self,
        caller: &Caller,
        name: &Name,
        KernelAnswer { entry, timeout, .. }: KernelAnswer,
        now: Instant,
    ) -> Option<Result<Found, Errno>> {
        let entry = match entry {
            Ok(entry) => entry,
            Err(errno) => return Some(Err(Errno::from_i32(errno))),
        };
        let mut nodes = lock(&self.nodes);
        // Other names seldom recur within the timeout.
        let may_keep_name = is_directory(&entry.attributes) && kernel_can_check(nodes.get(name.0)?);
        let entry_ttl = if may_keep_name { timeout } else { Duration::ZERO };
        let worker = nodes.default_worker(name);
        let generation = Found::generation_of(&entry);
        let id = nodes.add(name.clone(), &entry, worker, caller);
        self.invalidator.limit_inodes(nodes.len());
        let (attributes, attributes_ttl) =
            self.describe_under_lease(&mut nodes, id, &entry, timeout, now);
        Some(Ok(Found { attributes, attributes_ttl, entry_ttl, generation }.for_node(&nodes, id)))
    }

    /// Like [`Self::describe`]. Under a lease, the kernel may also keep those of an open file.
    pub(super) fn describe_under_lease(
        &self,
        nodes: &mut Nodes,
        id: u64,
        entry: &Entry,
        timeout: Duration,
        now: Instant,
    ) -> (FileAttr, Duration) {
        let (attributes, ttl) =
            self.describe(nodes, id, &entry.attributes, entry.xattr_names.as_deref());
        let Some(node) = nodes.get(id).filter(|_| !timeout.is_zero()) else {
            return (attributes, ttl);
        };
        node.validity = Validity::TreeLease;
        if let Some((_, expires)) = &mut node.xattr_names {
            *expires = now + timeout;
        }
        (attributes, timeout)
    }

    /// An entry from the batch that the thread has fetched after a listing.
    fn listed_entry(
        &self,
        nodes: &Nodes,
        caller: &Caller,
        name: &Name,
        now: Instant,
    ) -> Option<Entry> {
        let stamp = Stamp::new(now, nodes.clock());
        let has_changed = |entry: Option<&Entry>, since| nodes.is_outdated(name.0, entry, since);
        let mut listed = lock(&self.caches.listed);
        // Only a worker can fetch the batch that a miss would plan.
        listed.peek(&caller.reader(), (&name.0, &name.1), stamp, has_changed)?;
        match listed.plan(&caller.reader(), (&name.0, &name.1), stamp, has_changed) {
            Plan::Cached(entry) => Some(entry),
            _ => None,
        }
    }
}

//! Answers requests for attributes on the FUSE thread, from the reply to an earlier request or under a
//! lease. That saves the switch to a worker, and often a request to a server.

use std::time::Duration;

use bb_client::{Entry, KernelAnswer};
use fuser::FileAttr;

use crate::attributes::to_kernel;
use crate::caller::Caller;
use crate::mount::{Mount, lock, now};
use crate::nodes::Target;

/// A sync would clear a file's capabilities, so the mount has none. The kernel asks for them before
/// writes, which then needs no request to a server.
pub const CAPABILITY_XATTR: &[u8] = b"security.capability";
pub const ACL_PREFIX: &[u8] = b"system.posix_acl_";

impl Mount {
    /// A node's attributes for the thread `pid`, if they have just come with an open.
    pub fn recent_attributes(&self, id: u64, pid: u32) -> Option<(FileAttr, Duration)> {
        let mut nodes = lock(&self.nodes);
        if nodes.is_provisional(id) {
            return None;
        }
        let node = nodes.get(id)?;
        let now = now();
        let ttl = match node.validity.ends_create(pid, now) {
            true => Duration::ZERO,
            false => node.validity.of_attributes(now)?,
        };
        Some((to_kernel(id, &node.attributes, &self.callers), ttl))
    }

    /// Like [`Self::recent_attributes`], for a read or a seek, which needs only the size.
    pub fn recent_size(&self, id: u64) -> Option<(FileAttr, Duration)> {
        let mut nodes = lock(&self.nodes);
        let number = nodes.shown_number(id);
        let node = nodes.get(id)?;
        if node.kernel.shrinkage.may_exceed(node.attributes.size) {
            return None;
        }
        let now = now();
        let is_held = node.validity.confirms_size(node.attributes.size, now);
        let ttl = node.validity.of_attributes(now).or(is_held.then_some(Duration::ZERO))?;
        Some((to_kernel(number, &node.attributes, &self.callers), ttl))
    }

    /// Stops the use of those attributes, here and in the kernel.
    pub fn expire_attributes(&self, id: u64) {
        if let Some(node) = lock(&self.nodes).get(id) {
            node.validity.note_change();
        }
        self.invalidator.attributes(id);
    }

    /// The names of a node's extended attributes, if they came with its current attributes.
    pub fn known_xattr_names(&self, id: u64) -> Option<Vec<u8>> {
        let (names, expires) = lock(&self.nodes).get(id)?.xattr_names.clone()?;
        (now() < expires).then_some(names)
    }

    /// True if a node is known to have no extended attribute of this name.
    pub fn lacks_xattr(&self, id: u64, name: &[u8]) -> bool {
        // Some file systems have attributes in their own namespaces that they do not list.
        let is_always_listed =
            [&b"user."[..], b"security.", ACL_PREFIX].iter().any(|prefix| name.starts_with(prefix));
        let lacks = |names: Vec<u8>| !names.split(|byte| *byte == 0).any(|listed| listed == name);
        name == CAPABILITY_XATTR
            || (is_always_listed && self.known_xattr_names(id).is_some_and(lacks))
    }

    /// The attributes of the node `id`, which is the target, if a lease covers them.
    pub fn leased_attributes(
        &self,
        caller: &Caller,
        target: &Target,
        id: u64,
    ) -> Option<(FileAttr, Duration)> {
        let now = now();
        let lookup = |target: &Target, known| {
            self.caches.trees.lookup_for_kernel(&caller.credentials, target.place(), known, now)
        };
        let by_name = || {
            let (named, fid) = lock(&self.nodes).named_directory(id)?;
            let is_same = |entry: &Entry| entry.handle.fid() == fid;
            lookup(&named, Some(fid)).filter(|answer| answer.entry.as_ref().is_ok_and(is_same))
        };
        let KernelAnswer { entry, timeout, .. } = lookup(target, None).or_else(by_name)?;
        Some(self.describe_under_lease(&mut lock(&self.nodes), id, &entry.ok()?, timeout, now))
    }

    /// True if a close of the node has no writes to send and no locks to release.
    pub fn is_flush_needless(&self, id: u64) -> bool {
        lock(&self.nodes).get(id).is_some_and(|node| node.writers == 0 && !node.was_locked)
    }
}

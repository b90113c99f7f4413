//! Translates the process's own user and group if munge knows them by other ids, as in a rootless
//! container.
//!
//! `/proc/self/uid_map` cannot tell those ids: it leads only to the parent namespace, and munged
//! may run in any ancestor, or in the same namespace.

use std::cell::Cell;

use bb_proto::meta::{Credentials, NamespaceOp, NamespaceReply, OVERFLOW_ID};

use crate::client::Client;

/// The two ids of one user or group. The default translates nothing.
#[derive(Clone, Copy, Default)]
struct Alias {
    local: u32,
    cluster: u32,
}

impl Alias {
    const fn to_cluster(self, id: u32) -> u32 {
        if id == self.local { self.cluster } else { id }
    }

    const fn to_local(self, id: u32) -> u32 {
        match id {
            _ if id == self.cluster => self.local,
            // The files of the host's root must not appear to belong to the container's root.
            _ if id == self.local => OVERFLOW_ID,
            _ => id,
        }
    }
}

/// The ids of the process, as the process and as the cluster see them.
#[derive(Default)]
pub(crate) struct Identity {
    /// The user and the group that the server has authenticated.
    pub authenticated: Cell<Option<(u32, u32)>>,
    aliases: Cell<(Alias, Alias)>,
}

impl Identity {
    /// Translates the credentials of a request.
    pub fn credentials(&self, local: &Credentials) -> Credentials {
        let (user, group) = self.aliases.get();
        Credentials {
            uid: user.to_cluster(local.uid),
            gid: group.to_cluster(local.gid),
            groups: local.groups.iter().map(|gid| group.to_cluster(*gid)).collect(),
            umask: local.umask,
        }
    }

    /// Translates the new owner in an operation.
    pub fn request(&self, mut op: NamespaceOp) -> NamespaceOp {
        let (user, group) = self.aliases.get();
        let inner = match &mut op {
            NamespaceOp::At(at) => at.op.as_mut(),
            op => Some(op),
        };
        let (uid, gid) = match inner {
            Some(NamespaceOp::Chown(op)) => (&mut op.uid, &mut op.gid),
            Some(NamespaceOp::SetAttributes(op)) => (&mut op.uid, &mut op.gid),
            _ => return op,
        };
        (*uid, *gid) = (uid.map(|id| user.to_cluster(id)), gid.map(|id| group.to_cluster(id)));
        op
    }

    /// Translates the owners in a reply.
    pub fn reply(&self, mut reply: NamespaceReply) -> NamespaceReply {
        let (user, group) = self.aliases.get();
        let entries = reply.entry.as_deref_mut().into_iter().chain(&mut reply.found);
        for of in entries.map(|entry| &mut entry.attributes).chain(&mut reply.attributes) {
            (of.uid, of.gid) = (user.to_local(of.uid), group.to_local(of.gid));
        }
        reply
    }
}

impl Client {
    /// Makes the process's current ids stand for the authenticated ones. Root is left out, because
    /// the servers accept any ids from root.
    pub(crate) fn with_process_ids(self) -> Self {
        let identity = &self.inner.session.identity;
        if let Some((uid @ 1.., gid)) = identity.authenticated.get() {
            let own = super::process::credentials(0);
            let alias = |local, cluster| Alias { local, cluster };
            identity.aliases.set((alias(own.uid, uid), alias(own.gid, gid)));
        }
        self
    }

    /// Ends the translation between the ids of a user namespace and those that munge reports, for
    /// all handles of this client. This suits a caller that translates ids itself. The returned
    /// handle still acts as the same user.
    #[must_use]
    pub fn with_cluster_ids(&self) -> Self {
        let identity = &self.inner.session.identity;
        let credentials = identity.credentials(&self.credentials);
        identity.aliases.take();
        self.acting_as(credentials)
    }
}

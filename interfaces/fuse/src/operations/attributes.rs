//! Reads and changes attributes and extended attributes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bb_client::{AttributeChanges, Entry, Place, SetTime};
use bb_proto::meta::{Attributes, Space};
use bb_runtime::boxed;
use fuser::{Errno, FileAttr, FileHandle};

use super::self_copy::refuse_size_of_self_copy;
use super::{Call, errno};
use crate::attributes::{is_directory, is_regular};
use crate::caches::{ACL_PREFIX, CAPABILITY_XATTR};
use crate::mount::{SAME_CALL_TTL, lock, now};
use crate::nodes::ROOT;

/// This attribute of the root directory holds the mount's counters, as JSON.
const STATISTICS_XATTR: &[u8] = b"burstbay.statistics";

/// The arguments of a `setattr` request.
pub struct Changes {
    pub attributes: AttributeChanges,
    pub size: Option<u64>,
    pub handle: Option<FileHandle>,
}

type Described = Result<(FileAttr, Duration), Errno>;

impl Call {
    fn described(
        &self,
        id: u64,
        attributes: &Attributes,
        xattr_names: Option<&[u8]>,
    ) -> (FileAttr, Duration) {
        self.mount.describe(&mut lock(&self.mount.nodes), id, attributes, xattr_names)
    }

    pub async fn get_attributes(self, id: u64) -> Described {
        // This call lowers the kernel's size. The primary may be waiting for a page that waits for it.
        if self.mount.invalidator.helpers.has_thread(self.caller.pid)
            && let Some(open) = self.open_file_of(id)
        {
            let mut nodes = lock(&self.mount.nodes);
            let node = nodes.get(id).ok_or(Errno::ESTALE)?;
            let size = node.kernel.shrinkage.lowered_size(open.size_hint());
            let attributes = Attributes { size, ..node.attributes };
            return Ok(self.mount.describe(&mut nodes, id, &attributes, None));
        }
        self.await_size(id).await?;
        self.fetch_attributes(id).await
    }

    /// Like [`Self::get_attributes`], but does not wait for the writers on other hosts.
    async fn fetch_attributes(&self, id: u64) -> Described {
        let namesake = lock(&self.mount.nodes).get(id).and_then(|node| node.namesake.clone());
        if let Some(namesake) = namesake {
            let found = boxed(|| self.client.lookup(Place::Handle(&namesake))).await;
            lock(&self.mount.nodes).note_namesake(id, found.is_ok());
        }
        let found = match boxed(|| self.lease_directory(id)).await {
            Some(entry) => Ok(entry),
            None => self.client.lookup(self.target.place()).await,
        };
        let error = match found {
            Ok(Entry { attributes, xattr_names, handle, .. }) => {
                if is_directory(&attributes) {
                    lock(&self.mount.nodes).renew_handle(id, handle);
                }
                if attributes.size == 0 {
                    refuse_size_of_self_copy(&self.mount, &self.client, self.caller.pid, id)
                        .await?;
                }
                return Ok(self.described(id, &attributes, xattr_names.as_deref()));
            }
            Err(error) => errno(error),
        };
        // A program may still refer to a file that is gone, or keep using an open one while the
        // backing file system is down.
        let last =
            lock(&self.mount.nodes).get(id).map(|node| (node.attributes, node.name.is_some()));
        let (last, has_name) = last.ok_or(error)?;
        let links = if error == Errno::ESTALE { 0 } else { last.links };
        // After `ESTALE`, the kernel looks the name up again.
        let may_be_cached = has_name && !self.mount.entry_timeout.is_zero();
        let attributes = match (error, self.open_file_of(id)) {
            (Errno::ESTALE | Errno::EIO, Some(open)) => {
                Attributes { size: open.size().await.map_err(errno)?, links, ..last }
            }
            (Errno::ESTALE, None) if !is_regular(&last) && !may_be_cached => {
                Attributes { links, ..last }
            }
            _ => return Err(error),
        };
        Ok(self.described(id, &attributes, (links == 0).then_some(b"")))
    }

    /// Looks up a busy directory by its name, in order to lease it. The kernel drops a directory's
    /// attributes at each change in it, and a relative path needs them again.
    async fn lease_directory(&self, id: u64) -> Option<Entry> {
        let (named, fid) = lock(&self.mount.nodes).named_directory(id)?;
        if !self.wants_lease(fid).await {
            return None;
        }
        let entry = self.client.lookup_with_lease(named.place(), fid).await.ok()?;
        (entry.handle.fid() == fid).then_some(entry)
    }

    pub async fn set_attributes(self, id: u64, changes: Changes) -> Described {
        let Changes { mut attributes, size, handle } = changes;
        let host_id = |id: Option<u32>, map: &crate::id_map::IdMap| {
            id.map(|id| map.to_host(id).ok_or(Errno::EINVAL)).transpose()
        };
        attributes.uid = host_id(attributes.uid, &self.mount.callers.users)?;
        attributes.gid = host_id(attributes.gid, &self.mount.callers.groups)?;
        if let Some(node) = lock(&self.mount.nodes).get(id) {
            node.kernel.shrinkage.note_writes_applied();
        }
        self.close_unused().await;
        let queued_writes = self.worker.turns.wait(id);
        lock(&self.mount.nodes).note_change(id);
        if let Some(size) = size {
            // An open with `O_TRUNC` passes no handle.
            if size == 0 && handle.is_none() {
                self.refuse_self_copy(id).await?;
            }
            let open = handle.and_then(|handle| self.worker.file(handle).ok());
            match open.filter(|open| open.is_writable()) {
                Some(open) => {
                    open.begin_change(Some(self.caller.credentials.uid)).await.map_err(errno)?;
                    open.file.truncate_after(size, queued_writes).await
                }
                None => {
                    self.client.truncate_at_after(self.target.place(), size, queued_writes).await
                }
            }
            .map_err(errno)?;
            // The truncate has set the mtime, which the caller may not be permitted to do directly.
            attributes.mtime.take_if(|time| *time == SetTime::Now);
        } else {
            queued_writes.await;
        }
        let described = if attributes != AttributeChanges::default() {
            let entry =
                self.client.set_attributes(self.target.place(), attributes).await.map_err(errno);
            entry.map(|entry| self.described(id, &entry.attributes, entry.xattr_names.as_deref()))
        } else if size.is_some() {
            // A writer elsewhere may wait for a page whose read waits for this reply.
            self.fetch_attributes(id).await
        } else {
            self.clone().get_attributes(id).await
        };
        lock(&self.mount.nodes).note_change(id);
        described
    }

    pub async fn statfs(self) -> Result<Space, Errno> {
        let client = self.worker.own_client_for(&self.caller);
        client.writable_space(self.target.place()).await.map_err(errno)
    }

    pub async fn get_xattr(self, id: u64, name: Vec<u8>) -> Result<Vec<u8>, Errno> {
        if id == ROOT && name == STATISTICS_XATTR {
            return self.statistics().await;
        }
        if name.starts_with(ACL_PREFIX) && boxed(|| self.still_lacks_xattr(id, &name)).await {
            return Err(Errno::ENODATA);
        }
        match self.client.get_xattr(self.target.place(), &name).await.map_err(errno) {
            // The kernel would fail its permission check.
            Err(Errno::EOPNOTSUPP) if name.starts_with(ACL_PREFIX) => Err(Errno::ENODATA),
            result => result,
        }
    }

    /// Fetches the names of a node's extended attributes again, if `name` was not among them. The kernel
    /// keeps attributes until its next timer tick, and asks for the ACL in every call until then.
    async fn still_lacks_xattr(&self, id: u64, name: &[u8]) -> bool {
        let lacks = |names: &[u8]| !names.split(|byte| *byte == 0).any(|listed| listed == name);
        let old = lock(&self.mount.nodes).get(id).and_then(|node| node.xattr_names.clone());
        if !old.is_some_and(|(names, _)| lacks(&names)) {
            return false;
        }
        let expires = now() + SAME_CALL_TTL;
        let found = self.client.lookup(self.target.place()).await;
        let Some(names) = found.ok().and_then(|entry| entry.xattr_names) else { return false };
        let is_absent = lacks(&names);
        let mut nodes = lock(&self.mount.nodes);
        let has_changed = nodes.has_changed(id, self.clock);
        if let Some(node) = nodes.get(id).filter(|_| !has_changed) {
            node.xattr_names = Some((names, expires));
        }
        is_absent
    }

    pub async fn list_xattr(self, id: u64) -> Result<Vec<u8>, Errno> {
        let names = match self.mount.known_xattr_names(id) {
            Some(names) => names,
            None => self.client.list_xattr(self.target.place()).await.map_err(errno)?,
        };
        // The cached names may come from root's lookup.
        let is_root = self.caller.credentials.uid == 0;
        let is_visible = |name: &&[u8]| {
            name.strip_suffix(b"\0") != Some(CAPABILITY_XATTR)
                && (is_root || !name.starts_with(b"trusted."))
        };
        Ok(names.split_inclusive(|byte| *byte == 0).filter(is_visible).flatten().copied().collect())
    }

    /// Sets an attribute to a value with the flags of setxattr(2), or removes it.
    pub async fn change_xattr(
        self,
        id: u64,
        name: Vec<u8>,
        value: Option<(Vec<u8>, u32)>,
    ) -> Result<(), Errno> {
        let place = self.target.place();
        let changed = match &value {
            Some(_) if name == CAPABILITY_XATTR => return Err(Errno::EOPNOTSUPP),
            Some((value, flags)) => self.client.set_xattr(place, &name, value, *flags).await,
            None => self.client.remove_xattr(place, &name).await,
        };
        let mut nodes = lock(&self.mount.nodes);
        nodes.note_change(id);
        if let Some(node) = nodes.get(id) {
            node.xattr_names = None;
        }
        changed.map_err(errno)
    }

    async fn statistics(&self) -> Result<Vec<u8>, Errno> {
        let (workers, mut requests) = (&self.mount.workers, 0);
        for index in 0..workers.count() {
            requests +=
                workers.call(index, async |worker| Ok(worker.client.namespace_requests())).await?;
        }
        let (pid, inodes) = (std::process::id(), lock(&self.mount.nodes).len());
        let cache = format!(r#""tree_cache_bytes":{}"#, self.mount.caches.trees.used_bytes());
        let strict = self.mount.consistency.strict_opens.load(Ordering::Relaxed);
        let counts = format!(r#""namespace_requests":{requests},"strict_opens":{strict}"#);
        // A program asks for the size first, so the value must not grow in between.
        let json = format!(r#"{{"pid":{pid},"inodes":{inodes},{counts},{cache}}}"#);
        Ok(format!("{json:<172}").into_bytes())
    }
}

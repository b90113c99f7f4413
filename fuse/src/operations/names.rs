//! Looks up, creates, removes and renames names.

use std::time::Duration;

use bb_client::{Entry, Place};
use fuser::{Errno, FileAttr, Generation};

use super::{Call, errno};
use crate::attributes::{is_directory, is_regular};
use crate::mount::{lock, now};
use crate::nodes::{Name, Target};
use crate::stat_ahead::{Fetched, Plan};

/// A node that the kernel gets a reference to.
pub struct Found {
    pub attributes: FileAttr,
    pub attributes_ttl: Duration,
    pub entry_ttl: Duration,
    pub generation: Generation,
}

impl Call {
    /// Adds the node of an entry.
    pub(super) fn found(&self, name: Name, entry: &Entry, worker: usize) -> Found {
        let mut nodes = lock(&self.mount.nodes);
        let id = nodes.add(name, entry, worker, self.caller.credentials.uid);
        self.mount.invalidator.limit_inodes(nodes.len());
        let (attributes, attributes_ttl) =
            self.mount.describe(&mut nodes, id, &entry.attributes, entry.xattr_names.as_deref());
        // The kernel keeps 32 bits.
        let generation = u64::try_from(entry.handle.fid().0 & u128::from(u32::MAX)).unwrap_or(0);
        Found {
            attributes,
            attributes_ttl,
            entry_ttl: self.mount.entry_timeout,
            generation: Generation(generation),
        }
    }

    /// Fetches an entry again if it may miss writes that another worker has buffered.
    async fn with_buffered_writes(&self, entry: Entry) -> Result<Entry, Errno> {
        let other = {
            let nodes = lock(&self.mount.nodes);
            let has_changed = nodes.has_changed(nodes.id_of(entry.attributes.inode), self.clock);
            let worker = nodes.of_entry(&entry).map(|node| node.worker);
            worker.filter(|worker| has_changed && *worker != self.worker.index)
        };
        let Some(other) = other.filter(|_| is_regular(&entry.attributes)) else { return Ok(entry) };
        let caller = self.caller.clone();
        let fetch = self.mount.workers.call(other, async move |worker| {
            worker.client_for(&caller).lookup(Place::Handle(&entry.handle)).await.map_err(errno)
        });
        fetch.await
    }

    pub async fn lookup(self, name: Name) -> Result<Found, Errno> {
        if let Some(entry) = self.open_for_retry(&name).await {
            return Ok(self.found(
                name,
                &self.with_buffered_writes(entry).await?,
                self.worker.index,
            ));
        }
        let at = now();
        let (plan, default_worker) = {
            let nodes = lock(&self.mount.nodes);
            let is_current = |Fetched { entry, clock, .. }: &Fetched| {
                !nodes.has_changed(name.0, *clock)
                    && !nodes.has_changed(nodes.id_of(entry.attributes.inode), *clock)
            };
            (
                lock(&self.mount.stat_ahead).plan(&self.caller, &name, at, is_current),
                nodes.default_worker(&name),
            )
        };
        let batched = match plan {
            Plan::Cached(fetched) => return Ok(self.found(name, &fetched.entry, default_worker)),
            Plan::Batch(names) => self.fetch_batch(name.0, names).await,
            Plan::Single => None,
        };
        let entry = match batched {
            Some(entry) => entry,
            None => self.client.lookup(self.target.place()).await.map_err(errno)?,
        };
        if is_directory(&entry.attributes) {
            let fetched = Fetched { entry: entry.clone(), at, clock: self.clock };
            lock(&self.mount.stat_ahead).keep(
                &self.caller,
                [(name.clone(), fetched)].into_iter(),
                at,
            );
        }
        Ok(self.found(name, &self.with_buffered_writes(entry).await?, default_worker))
    }

    /// Fetches the entries of several names, and returns the first.
    async fn fetch_batch(&self, directory: u64, names: Vec<Vec<u8>>) -> Option<Entry> {
        let (target, _) =
            lock(&self.mount.nodes).target(directory, self.caller.credentials.uid).ok()?;
        let (at, clock) = (now(), self.clock);
        let entries = self.client.lookup_names(target.place(), &names).await.ok()?;
        let first = entries.first().cloned().flatten();
        let fetched = names.into_iter().zip(entries).filter_map(|(name, entry)| {
            Some(((directory, name.into()), Fetched { entry: entry?, at, clock }))
        });
        lock(&self.mount.stat_ahead).keep(&self.caller, fetched, at);
        first
    }

    fn created(&self, name: Name, entry: bb_client::Result<Entry>) -> Result<Found, Errno> {
        lock(&self.mount.nodes).note_change(name.0);
        Ok(self.found(name, &entry.map_err(errno)?, self.worker.index))
    }

    pub async fn mkdir(self, name: Name, mode: u32) -> Result<Found, Errno> {
        self.created(name, self.client.mkdir_at(self.target.place(), mode).await)
    }

    pub async fn mknod(self, name: Name, mode: u32, rdev: u32) -> Result<Found, Errno> {
        self.created(name, self.client.mknod(self.target.place(), mode, rdev.into()).await)
    }

    pub async fn symlink(self, name: Name, text: Vec<u8>) -> Result<Found, Errno> {
        self.created(name, self.client.symlink(&text, self.target.place()).await)
    }

    pub async fn readlink(self) -> Result<Vec<u8>, Errno> {
        self.client.readlink(self.target.place()).await.map_err(errno)
    }

    fn other_target(&self, name: &Name) -> Result<Target, Errno> {
        Ok(lock(&self.mount.nodes).child(name, self.caller.credentials.uid)?.0)
    }

    /// Gives the node `id`, which is the target, a further name.
    pub async fn link(self, id: u64, name: Name) -> Result<Found, Errno> {
        let linked = self.client.link(self.target.place(), self.other_target(&name)?.place()).await;
        lock(&self.mount.nodes).note_change(id);
        self.created(name, linked)
    }

    pub async fn unlink(self, name: Name) -> Result<(), Errno> {
        self.client.unlink_at(self.target.place()).await.map_err(errno)?;
        lock(&self.mount.nodes).note_removal(&name);
        Ok(())
    }

    pub async fn rmdir(self, name: Name) -> Result<(), Errno> {
        self.client.rmdir_at(self.target.place()).await.map_err(errno)?;
        lock(&self.mount.nodes).note_removal(&name);
        Ok(())
    }

    pub async fn rename(self, from: Name, to: Name, flags: u32) -> Result<(), Errno> {
        let target = self.other_target(&to)?;
        self.client.rename_at(self.target.place(), target.place(), flags).await.map_err(errno)?;
        let mut nodes = lock(&self.mount.nodes);
        let (moved, replaced) = (nodes.note_removal(&from), nodes.note_removal(&to));
        let exchanged = replaced.filter(|_| flags & libc::RENAME_EXCHANGE != 0);
        for (id, name) in [(moved, to), (exchanged, from)] {
            if let Some(id) = id {
                nodes.set_name(id, Some(name));
            }
        }
        Ok(())
    }
}

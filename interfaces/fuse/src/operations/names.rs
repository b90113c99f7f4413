//! Looks up, creates, removes and renames names.

use std::time::Duration;

use bb_client::attribute_cache::{Plan, Stamp};
use bb_client::{DirectoryFate, Entry, Handle, Place};
use bb_proto::Fid;
use bb_runtime::boxed;
use fuser::{Errno, FileAttr, Generation};
use futures_util::future::join_all;

use super::{Call, errno};
use crate::attributes::{is_directory, is_regular};
use crate::caller::Caller;
use crate::mount::{Mount, lock, now};
use crate::nodes::{Name, Nodes, ROOT, Target};
use crate::workers::Worker;

/// A node that the kernel gets a reference to.
pub struct Found {
    pub attributes: FileAttr,
    pub attributes_ttl: Duration,
    pub entry_ttl: Duration,
    pub generation: Generation,
}

impl Found {
    /// Completes the reply to a lookup, which names the node by the inode number.
    pub fn for_node(mut self, nodes: &Nodes, id: u64) -> Self {
        self.attributes.ino = fuser::INodeNo(id);
        if nodes.is_provisional(id) {
            self.attributes_ttl = Duration::ZERO;
        }
        self
    }

    pub fn generation_of(entry: &Entry) -> Generation {
        // The kernel keeps 32 bits.
        Generation(u64::try_from(entry.handle.fid().0 & u128::from(u32::MAX)).unwrap_or(0))
    }
}

impl Mount {
    /// Adds the node of an entry.
    pub fn found(&self, caller: &Caller, name: Name, entry: &Entry, worker: usize) -> Found {
        let mut nodes = lock(&self.nodes);
        let id = nodes.add(name, entry, worker, caller);
        self.invalidator.limit_inodes(nodes.len());
        let (attributes, attributes_ttl) =
            self.describe(&mut nodes, id, &entry.attributes, entry.xattr_names.as_deref());
        Found {
            attributes,
            attributes_ttl,
            entry_ttl: self.entry_timeout,
            generation: Found::generation_of(entry),
        }
        .for_node(&nodes, id)
    }
}

/// The error for a name, after its request has failed with `ESTALE`. A removed directory has no names.
pub async fn explain_stale_name(
    mount: &Mount,
    worker: &Worker,
    caller: &Caller,
    name: Name,
) -> Errno {
    let parent = name.0;
    let (handle, path) = {
        let mut nodes = lock(&mount.nodes);
        (nodes.get(parent).and_then(|node| node.handle.clone()), nodes.path_of(parent))
    };
    let Some(handle) = handle else { return Errno::ESTALE };
    let was_leased = mount.caches.trees.forget(handle.fid());
    match worker.client_for(caller).directory_fate(&handle, path.as_deref()).await {
        Ok(DirectoryFate::Removed) => Errno::ENOENT,
        Ok(DirectoryFate::Replaced) if was_leased => {
            lock(&caller.thread.walk).note_stale_lookup(name, now());
            Errno::ESTALE
        }
        // If the directory came from a cache, the kernel must resolve the path again.
        Ok(DirectoryFate::Replaced)
            if mount.entry_timeout.is_zero()
                && !mount.caches.trees.covers(Place::Handle(&handle))
                && !mount.caches.forget_reader(caller.pid) =>
        {
            Errno::ENOENT
        }
        _ => Errno::ESTALE,
    }
}

impl Call {
    pub(super) fn found(&self, name: Name, entry: &Entry, worker: usize) -> Found {
        self.mount.found(&self.caller, name, entry, worker)
    }

    /// Fetches an entry again if it may miss writes that another worker has buffered.
    pub(super) async fn with_buffered_writes(&self, entry: Entry) -> Result<Entry, Errno> {
        let other = {
            let nodes = lock(&self.mount.nodes);
            let has_changed =
                nodes.id_of(&entry).is_some_and(|id| nodes.has_changed(id, self.clock));
            let worker = nodes.of_entry(&entry).map(|node| node.worker);
            worker.filter(|worker| has_changed && *worker != self.worker.index)
        };
        let Some(other) = other.filter(|_| is_regular(&entry.attributes)) else { return Ok(entry) };
        let (caller, mount) = (self.caller.clone(), self.mount.clone());
        let fetch = self.mount.workers.call(other, async move |worker| {
            let client = worker.client_for(&caller);
            let mut entry = client.lookup(Place::Handle(&entry.handle)).await.map_err(errno)?;
            // The queue may be empty by the time that the first worker has this reply.
            let id = lock(&mount.nodes).id_of(&entry);
            if let Some(id) = id {
                entry.attributes.size = lock(&mount.early_writes).size(id, entry.attributes.size);
            }
            Ok(entry)
        });
        fetch.await
    }

    /// Finds a file for the preload library, which needs the mount to map it. The node keeps its
    /// real name.
    async fn lookup_by_handle(&self, name: Name, handle: &Handle) -> Result<Found, Errno> {
        let entry = self.client.lookup(Place::Handle(handle)).await.map_err(errno)?;
        if !is_regular(&entry.attributes) {
            return Err(Errno::ENOENT);
        }
        let entry = self.with_buffered_writes(entry).await?;
        let real_name = lock(&self.mount.nodes).of_entry(&entry).and_then(|node| node.name.clone());
        let found = self.found(name, &entry, self.worker.index);
        lock(&self.mount.nodes).set_name(found.attributes.ino.0, real_name);
        Ok(Found { entry_ttl: Duration::ZERO, ..found })
    }

    /// Sends the buffered writes of the node `id` and of the files below it, so that other hosts
    /// find them under a new name.
    async fn write_back_below(&self, id: u64) -> Result<(), Errno> {
        let workers = match lock(&self.mount.nodes).get(id) {
            Some(node) if is_directory(&node.attributes) => 0..self.mount.workers.count(),
            Some(node) if node.writers > 0 => node.worker..node.worker + 1,
            _ => return Ok(()),
        };
        for index in workers {
            let mount = self.mount.clone();
            let write_back = self.mount.workers.call(index, async move |worker| {
                let mut opens: Vec<_> = worker.files.borrow().values().cloned().collect();
                opens.retain(|open| {
                    open.is_writable() && lock(&mount.nodes).is_below(open.node, id)
                });
                join_all(opens.iter().map(|open| worker.turns.wait(open.node))).await;
                let all = join_all(opens.iter().map(|open| open.file.write_back())).await;
                all.into_iter().try_for_each(|result| result.map_err(errno))
            });
            write_back.await?;
        }
        Ok(())
    }

    pub async fn lookup(self, name: Name) -> Result<Found, Errno> {
        if self.caller.is_rsync() {
            boxed(|| self.refuse_removing_copier(&name)).await?;
            if let Some(found) = self.mount.cached_lookup(&self.caller, &self.target, &name) {
                return found;
            }
        }
        let walk = &self.caller.thread.walk;
        let expects_open = lock(walk).habit.begin_lookup(&name);
        if let Some(handle) = Handle::from_name(&name.1).filter(|_| name.0 == ROOT) {
            return boxed(|| self.lookup_by_handle(name, &handle)).await;
        }
        let is_retry = lock(walk).is_repeating_open(now());
        if is_retry && let Some(entry) = boxed(|| self.open_for_retry(&name)).await {
            return Ok(self.found(
                name,
                &self.with_buffered_writes(entry).await?,
                self.worker.index,
            ));
        }
        self.mount.caches.trees.locate(lock(&self.mount.nodes).handles_upwards(name.0));
        let directory = lock(&self.mount.nodes).directory_at(&name);
        let (found, has_opened) = if expects_open && directory.is_none() {
            boxed(|| self.lookup_to_read(&name)).await?
        } else if self.mount.caches.trees.covers(self.target.place()) {
            let entry = self.fetch_entry(directory).await;
            (self.found_in_tree(name.clone(), entry).await?, false)
        } else {
            (self.lookup_outside_trees(name.clone(), directory).await?, false)
        };
        // The threads of an invisible pid namespace cannot be told apart.
        if found.attributes.kind == fuser::FileType::RegularFile && self.caller.pid != 0 {
            lock(walk).habit.note_file(name, found.attributes.ino.0, has_opened);
        }
        Ok(found)
    }

    /// True if the lookup of a known directory should ask for a lease. The preload library is another
    /// client, so each directory that it removes would wait for the leases of its own process.
    pub(super) async fn wants_lease(&self, directory: Fid) -> bool {
        self.mount.caches.trees.is_busy(directory, now()) && !boxed(|| self.has_library()).await
    }

    /// `directory` is the one that the kernel last found under the name.
    async fn fetch_entry(&self, directory: Option<Fid>) -> Result<Entry, Errno> {
        let place = self.target.place();
        let entry = match directory {
            Some(known) if self.wants_lease(known).await => {
                boxed(|| self.client.lookup_with_lease(place, known)).await
            }
            _ => boxed(|| self.client.lookup(place)).await,
        };
        entry.map_err(errno)
    }

    async fn lookup_outside_trees(
        &self,
        name: Name,
        directory: Option<Fid>,
    ) -> Result<Found, Errno> {
        let reader = self.caller.reader();
        let stamp = Stamp::new(now(), self.clock);
        let (plan, default_worker) = {
            let nodes = lock(&self.mount.nodes);
            let has_changed =
                |entry: Option<&Entry>, since| nodes.is_outdated(name.0, entry, since);
            let mut cache = lock(&self.mount.caches.listed);
            (
                cache.plan(&reader, (&name.0, &name.1), stamp, has_changed),
                nodes.default_worker(&name),
            )
        };
        let batched = match plan {
            Plan::Cached(entry) => return Ok(self.found(name, &entry, default_worker)),
            Plan::Batch(names) => boxed(|| self.fetch_batch(name.0, names, stamp)).await,
            _ => None,
        };
        let entry = match batched {
            Some(entry) => Ok(entry),
            None => self.fetch_entry(directory).await,
        };
        let entry = entry
            .inspect_err(|error| self.mount.note_failed_lookup(&self.caller, &name, *error))?;
        if is_directory(&entry.attributes) {
            // The kernel looks up the directories on the path again for every entry, and they may
            // have no lease.
            let (names, entries) = (vec![name.1.to_vec()], vec![Some(entry.clone())]);
            lock(&self.mount.caches.listed).fill(&reader, &name.0, names, entries, stamp);
        }
        Ok(self.found(name, &self.with_buffered_writes(entry).await?, default_worker))
    }

    pub(super) async fn found_in_tree(
        &self,
        name: Name,
        entry: Result<Entry, Errno>,
    ) -> Result<Found, Errno> {
        if let Some(found) = self.mount.cached_lookup(&self.caller, &self.target, &name) {
            return found;
        }
        let entry = self.with_buffered_writes(entry?).await?;
        let worker = lock(&self.mount.nodes).default_worker(&name);
        Ok(Found { entry_ttl: Duration::ZERO, ..self.found(name, &entry, worker) })
    }

    /// Fetches the entries of several names, and returns the first.
    async fn fetch_batch(
        &self,
        directory: u64,
        names: Vec<Vec<u8>>,
        stamp: Stamp,
    ) -> Option<Entry> {
        let (target, _) = lock(&self.mount.nodes).target(directory).ok()?;
        let entries = self.client.lookup_names(target.place(), &names).await.ok()?;
        let reader = self.caller.reader();
        lock(&self.mount.caches.listed).fill(&reader, &directory, names, entries, stamp)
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
        Ok(lock(&self.mount.nodes).child(name)?.0)
    }

    /// Gives the node `id`, which is the target, a further name.
    pub async fn link(self, id: u64, name: Name) -> Result<Found, Errno> {
        self.write_back_below(id).await?;
        boxed(|| self.await_library(id)).await?;
        let linked = self.client.link(self.target.place(), self.other_target(&name)?.place()).await;
        lock(&self.mount.nodes).note_change(id);
        self.created(name, linked)
    }

    pub async fn unlink(self, name: Name) -> Result<(), Errno> {
        self.refuse_copier(&name).await?;
        self.refuse_forced_self_copy(&name).await?;
        self.close_unused().await;
        self.client.unlink_at(self.target.place()).await.map_err(errno)?;
        let mut nodes = lock(&self.mount.nodes);
        nodes.note_removal(&name);
        nodes.note_vacated(name.clone(), self.worker.index);
        Ok(())
    }

    pub async fn rmdir(self, name: Name) -> Result<(), Errno> {
        self.refuse_copier(&name).await?;
        self.client.rmdir_at(self.target.place()).await.map_err(errno)?;
        lock(&self.mount.nodes).note_removal(&name);
        Ok(())
    }

    pub async fn rename(self, from: Name, to: Name, flags: u32) -> Result<(), Errno> {
        self.refuse_copier(&from).await?;
        self.refuse_copier(&to).await?;
        let (target, is_exchange) = (self.other_target(&to)?, flags & libc::RENAME_EXCHANGE != 0);
        for name in [&from, &to].into_iter().take(1 + usize::from(is_exchange)) {
            let moved = lock(&self.mount.nodes).id_by_name(name);
            if let Some(id) = moved {
                self.write_back_below(id).await?;
                let source = Self { target: self.other_target(name)?, ..self.clone() };
                boxed(|| source.await_library(id)).await?;
            }
        }
        self.client.rename_at(self.target.place(), target.place(), flags).await.map_err(errno)?;
        let mut nodes = lock(&self.mount.nodes);
        let (moved, replaced) = (nodes.note_removal(&from), nodes.note_removal(&to));
        let exchanged = replaced.filter(|_| is_exchange);
        for (id, name) in [(moved, to), (exchanged, from)] {
            if let Some(id) = id {
                nodes.set_name(id, Some(name));
            }
        }
        Ok(())
    }
}

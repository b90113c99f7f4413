//! The write buffer: copies application data into parity groups and seals them, within the
//! write-back memory budget.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;

use bb_mutants::Mutant;
use bb_pgio::PgLayout;
use bb_proto::{Commit, PG_DATA_BYTES_MAX, Rights};
use bb_runtime::BufMut;
use bb_runtime::sync::Permit;
use futures_util::future::{Either, select};

use super::Writer;
use super::packer::Packer;
use super::store::StoreError;
use super::truncate_order::TruncateOrder;
use crate::error::{Error, Result};
use crate::file::inode::{
    GroupBytes, Inode, InodeOpen, OpenGroup, SealedGroup, for_slabs, ranges_of,
};
use crate::waiting::Cause;

/// Initial buffer size of an open group, enough for a small file. The data is copied once more when
/// the group outgrows it.
const FIRST_SLAB_BYTES: usize = 16 << 10;
/// Number of sealed groups that a file may have regardless of the memory left for other files.
const SEALED_GUARANTEED: usize = 4;
/// More sealed groups only cost CPU cache misses, unless the latency needs them.
const SEALED_USUAL: usize = 16;

impl Writer {
    /// Copies `data` into the file's open group, and seals the group when it is full. Waits while
    /// too much data is unacknowledged.
    pub async fn write(self: &Rc<Self>, inode: &Rc<Inode>, offset: u64, data: &[u8]) -> Result<()> {
        let mut done = 0;
        while done < data.len() {
            if let Err(error) = inode.check() {
                // Release the empty group's memory for other files.
                inode.open_group.borrow_mut().take_if(|group| group.packer.is_empty());
                return Err(error);
            }
            let at = offset + done as u64;
            let full = {
                let mut open = inode.open_group.borrow_mut();
                let taken = open
                    .as_mut()
                    .map_or(0, |group| group.take(at, &data[done..], self.rpc.helpers()));
                done += taken;
                if taken > 0 {
                    self.sealable.notify_all();
                    self.plan_write_back(inode);
                }
                inode.note_write(offset + done as u64);
                open.as_ref().is_some_and(|group| group.packer.is_full())
            };
            if full {
                self.wait_for_slot(inode).await;
                self.seal_if_full(inode);
            } else if done < data.len() {
                self.grow(inode, data.len() - done).await?;
            }
        }
        inode.mtime_ns.set(self.rpc.rt().wall().0);
        Ok(())
    }

    /// Like [`Self::write`], for the `part` of a slab. If the open group ends at that position of a
    /// slab, it takes this one instead of a copy.
    pub async fn write_slab(
        self: &Rc<Self>,
        inode: &Rc<Inode>,
        offset: u64,
        slab: BufMut,
        part: Range<usize>,
    ) -> Result<()> {
        // Any other slab can only replace one that is paid for.
        let permit = self.reserve(if part.start == 0 { slab.len() } else { 0 }).await;
        self.seal_when_full(inode).await;
        if let Err(slab) = self.adopt(inode, offset, slab, &part, permit) {
            return self.write(inode, offset, &slab[part]).await;
        }
        self.sealable.notify_all();
        self.plan_write_back(inode);
        inode.note_write(offset + part.len() as u64);
        inode.mtime_ns.set(self.rpc.rt().wall().0);
        self.seal_when_full(inode).await;
        Ok(())
    }

    async fn seal_when_full(self: &Rc<Self>, inode: &Rc<Inode>) {
        if inode.open_group.borrow().as_ref().is_some_and(|open| open.packer.is_full()) {
            self.wait_for_slot(inode).await;
            self.seal_if_full(inode);
        }
    }

    /// Makes a slab the last one of the open group, or returns it.
    fn adopt(
        &self,
        inode: &Inode,
        offset: u64,
        mut slab: BufMut,
        part: &Range<usize>,
        permit: Permit,
    ) -> std::result::Result<(), BufMut> {
        let is_own = self.rpc.pool().includes(&slab.pool());
        let Some(geometry) = self.groups.geometry().filter(|_| is_own && inode.check().is_ok())
        else {
            return Err(slab);
        };
        let full = PgLayout::full(geometry, 14);
        let range = offset..offset + part.len() as u64;
        let mut open = inode.open_group.borrow_mut();
        let Some(group) = open.as_mut() else {
            let capacity = u32::try_from(full.data_bytes()).unwrap_or(u32::MAX);
            let mut packer = Packer::new(capacity, inode.region_log2);
            if part.start > 0 || slab.len() != full.block_bytes() || !packer.append(&range) {
                return Err(slab);
            }
            *open = Some(OpenGroup { packer, slabs: vec![slab], permit });
            return Ok(());
        };
        let free = group.free_bytes() as usize;
        let follows_last = free == 0 && part.start == 0;
        // Copying the bytes before the part is then the smaller copy.
        let replaces_last = free == slab.len() - part.start && part.start < part.len();
        let fits = slab.len() == group.slabs[0].len() && (follows_last || replaces_last);
        if !fits || !group.packer.append(&range) {
            return Err(slab);
        }
        match group.slabs.pop_if(|_| replaces_last) {
            Some(last) => self.rpc.helpers().copy(&mut slab[..part.start], &last[..part.start]),
            None => group.permit.merge(permit),
        }
        group.slabs.push(slab);
        Ok(())
    }

    /// True if the file may have one more sealed group. A deep queue keeps a writer going while
    /// devices flush, but a file whose servers are unresponsive must leave memory for other files
    /// (decision 27).
    pub(super) fn has_slot(&self, inode: &Inode) -> bool {
        // Failed groups hold no memory, and may stay in doubt for a long time.
        let sealed = inode.groups.borrow().iter().filter(|g| !g.failed.get()).count();
        sealed < self.options.sealed_per_file_max
            && (sealed < SEALED_USUAL
                || ((sealed * PG_DATA_BYTES_MAX) as u64) < self.pace.borrow().window_bytes())
            && (sealed < SEALED_GUARANTEED
                || self.buffers.write_budget().free() > self.buffers.write_buffer_bytes() / 4)
    }

    /// Waits until the file may have one more sealed group.
    async fn wait_for_slot(&self, inode: &Inode) {
        loop {
            let progress = inode.progress.notified();
            if self.has_slot(inode) {
                return;
            }
            progress.await;
        }
    }

    /// Adds a slab to the open group, or starts a new group.
    async fn grow(self: &Rc<Self>, inode: &Rc<Inode>, want: usize) -> Result<()> {
        let Some(geometry) = self.groups.geometry() else {
            // Too few devices are available. A sealed group would wait for them, so the writer does
            // too.
            return self.groups.wait_for_devices(self.rpc.deadline()).await.map(drop);
        };
        let full = PgLayout::full(geometry, 14);
        let (first, have) = match &*inode.open_group.borrow() {
            None => (want <= FIRST_SLAB_BYTES, 0),
            Some(open) => (false, open.slabs.first().map_or(0, |slab| slab.len())),
        };
        // An existing group keeps its slab size, even if the cluster's geometry has changed.
        let outgrown = have == FIRST_SLAB_BYTES && full.block_bytes() > have;
        let size = match have {
            0 if first => FIRST_SLAB_BYTES.min(full.block_bytes()),
            _ if have == 0 || outgrown => full.block_bytes(),
            _ => have,
        };
        let (permit, slab) = self.alloc_slab(size).await;
        let mut open = inode.open_group.borrow_mut();
        let Some(group) = open.as_mut() else {
            let capacity = u32::try_from(full.data_bytes()).unwrap_or(u32::MAX);
            let packer = Packer::new(capacity, inode.region_log2);
            *open = Some(OpenGroup { packer, slabs: vec![slab], permit });
            return Ok(());
        };
        let mut slab = slab;
        // Two concurrent writers may each have allocated a small first slab. Adding the second
        // would leave a group that can neither be filled nor grow.
        let outgrows = slab.len() == FIRST_SLAB_BYTES && full.block_bytes() > slab.len();
        if group.slabs.len() == 1 && group.slabs[0].len() < slab.len() {
            let used = group.packer.used() as usize;
            slab[..used].copy_from_slice(&group.slabs[0][..used]);
            group.slabs[0] = slab;
            group.permit = permit;
        } else if group.slabs[0].len() == slab.len() && !outgrows {
            group.slabs.push(slab);
            group.permit.merge(permit);
        }
        // Otherwise another writer changed the group meanwhile, and the caller's loop checks again.
        Ok(())
    }

    /// Allocates write buffer memory. If the budget is exhausted, seals open groups, the fullest
    /// first. Only a sealed group releases its memory without further calls from its writer.
    async fn alloc_slab(self: &Rc<Self>, bytes: usize) -> (Permit, BufMut) {
        let permit = self.reserve(bytes).await;
        match self.rpc.try_buffer(bytes) {
            Some(slab) => (permit, slab),
            None => (permit, self.sealing_until(self.rpc.pool().alloc(bytes)).await),
        }
    }

    async fn reserve(self: &Rc<Self>, bytes: usize) -> Permit {
        let permit = match self.buffers.write_budget().try_acquire(bytes as u64) {
            Some(permit) => permit,
            None => self.sealing_until(self.buffers.write_budget().acquire(bytes as u64)).await,
        };
        let used =
            self.buffers.write_buffer_bytes().saturating_sub(self.buffers.write_budget().free());
        self.rpc.count(|counters| {
            counters.unacknowledged_bytes_max = counters.unacknowledged_bytes_max.max(used);
        });
        permit
    }

    /// Waits for memory, and meanwhile seals groups as they become sealable. Their writers may
    /// never write again.
    pub(super) async fn sealing_until<T>(self: &Rc<Self>, memory: impl Future<Output = T>) -> T {
        let mut memory = std::pin::pin!(memory);
        loop {
            let sealable = self.sealable.notified();
            self.seal_all();
            match select(memory, std::pin::pin!(sealable)).await {
                Either::Left((memory, _)) => return memory,
                Either::Right(((), waits)) => memory = waits,
            }
        }
    }

    /// Seals the open group of each file that may have another sealed one, the fullest first.
    fn seal_all(self: &Rc<Self>) {
        let used =
            |inode: &Inode| inode.open_group.borrow().as_ref().map_or(0, |open| open.packer.used());
        let mut inodes = self.inodes.select(|inode| used(inode) > 0 && self.has_slot(inode));
        inodes.sort_by_key(|inode| used(inode));
        inodes.iter().rev().for_each(|inode| self.seal(inode));
    }

    fn seal_if_full(self: &Rc<Self>, inode: &Rc<Inode>) {
        if inode.open_group.borrow().as_ref().is_some_and(|open| open.packer.is_full()) {
            inode.background.has_filled_group.set(true);
            self.seal(inode);
        }
    }

    /// Seals the open group, if there is one, and starts storing it.
    pub fn seal(self: &Rc<Self>, inode: &Rc<Inode>) {
        inode.release_commits();
        inode.note_seal();
        let Some(mut open) = inode.open_group.borrow_mut().take() else { return };
        if open.packer.is_empty() {
            return;
        }
        let used = open.packer.used() as usize;
        let slab_bytes = open.slabs[0].len();
        debug_assert!(
            open.slabs.iter().all(|slab| slab.len() == slab_bytes),
            "the slabs of a group have one size"
        );
        let mut initialized_bytes = used;
        if used > self.options.inline_bytes_max {
            // Blocks are views of the slabs, including their unused part, so zero it. The blocks
            // of a partly filled group end within twice its data. Any other block is copied.
            initialized_bytes = (open.slabs.len() * slab_bytes).min(2 * used);
            for_slabs(slab_bytes, used, initialized_bytes - used, |slab, unused, _| {
                open.slabs[slab][unused].fill(0);
            });
        }
        let fragments = open.packer.fragments();
        let contents = GroupBytes {
            initialized_bytes,
            slabs: open.slabs.into_iter().map(BufMut::freeze).collect(),
            fragments: fragments.clone(),
            _permit: open.permit,
        };
        let group = Rc::new(SealedGroup {
            ranges: ranges_of(&fragments),
            uncommitted: RefCell::new(fragments),
            contents: RefCell::new(Some(contents)),
            resolved: Cell::new(false),
            failed: Cell::new(false),
            is_held: Cell::new(false),
            closes: Cell::new(0),
            closed: Cell::new(0),
            order: TruncateOrder::default(),
        });
        inode.groups.borrow_mut().push(group.clone());
        let (writer, inode) = (self.clone(), inode.clone());
        // The claims of the data are renewed until it has an outcome, even if the client is dropped.
        let holders = self.groups.holders.upgrade();
        self.rpc.rt().spawn_detached(|| async move {
            let _holders = holders;
            let began = writer.rpc.rt().cached_now();
            writer.store(&inode, &group).await;
            if used > PG_DATA_BYTES_MAX / 2 && !group.failed.get() {
                let now = writer.rpc.rt().cached_now();
                writer.latency.record(now.since(began));
                // The first commits in each region take up to three times as long.
                let latency = 2 * writer.latency.get();
                writer.pace.borrow_mut().record(used as u64, now, latency);
                // One file leaves a quarter of the buffer to the others.
                let window_bytes = writer.pace.borrow().window_bytes();
                writer.buffers.need_write_buffer(window_bytes + window_bytes / 3);
            }
        });
    }

    /// Stores a group. On return, the group is resolved and removed from the inode's list.
    async fn store(&self, inode: &Rc<Inode>, group: &Rc<SealedGroup>) {
        let deadline = self.rpc.deadline();
        while !group.uncommitted.borrow().is_empty() {
            match self.groups.store_share(inode, group, deadline).await {
                Ok(()) | Err(StoreError::UseBlocks) => {}
                // A truncate has removed the rest of the group.
                Err(StoreError::Rewrite) if group.uncommitted.borrow().is_empty() => {}
                Err(error @ (StoreError::Rewrite | StoreError::Smaller(_)))
                    if !self.rpc.is_overdue(deadline) =>
                {
                    let cause = match error {
                        StoreError::Smaller(Error::NoSpace) => Cause::BufferFull,
                        StoreError::Smaller(_) => Cause::TooFewReplies,
                        _ => Cause::Repeating("a write was cancelled, and is being stored again"),
                    };
                    self.rpc.waiting(self.rpc.wait_until(deadline), cause);
                    self.rpc.back_off(0).await;
                }
                Err(StoreError::Smaller(error)) => {
                    fail_group(inode, group, error);
                    break;
                }
                Err(StoreError::Rewrite) => {
                    fail_group(inode, group, self.rpc.timed_out());
                    break;
                }
                Err(StoreError::Failed(error, unresolved)) => {
                    fail_group(inode, group, error);
                    self.sealable.notify_all();
                    Box::pin(self.groups.resolve(inode, group, unresolved)).await;
                    break;
                }
            }
        }
        // The data leaves the overlay, so the next read must fetch a map that includes it.
        inode.maps.borrow_mut().invalidate();
        group.resolved.set(true);
        *group.contents.borrow_mut() = None;
        inode.groups.borrow_mut().retain(|other| !Rc::ptr_eq(other, group));
        inode.group_resolved(group);
        inode.progress.notify_all();
        self.sealable.notify_all();
        self.inodes.evict_if_unused(inode);
    }

    /// Sends a file's buffered data, size and mtime. With `durable_name`, also makes its name
    /// durable.
    pub async fn write_back(self: &Rc<Self>, inode: &Rc<Inode>, durable_name: bool) -> Result<()> {
        if durable_name {
            self.flush_with_name(inode).await?;
        } else {
            self.flush(inode).await?;
        }
        let durable_name = durable_name && !inode.name_is_durable.get();
        let (raise, mtime_ns) = (inode.unacked_end.get(), inode.mtime_ns.get());
        let may_write = inode.write_capability.get().rights.after_exchange().allows(Rights::WRITE);
        if may_write && (raise > 0 || mtime_ns != 0 || durable_name) {
            let mtime_ns = inode.committed_mtime();
            self.files.update_size(inode, raise, durable_name).await?;
            inode.name_is_durable.set(inode.name_is_durable.get() || durable_name);
            inode.mtime_acknowledged(mtime_ns);
            // A background request with the same mtime may have started meanwhile.
            while inode.background.is_sending.get() {
                inode.progress.notified().await;
            }
        }
        Ok(())
    }

    /// Flushes for the close of `opened`. Returns true if the last commit also closed it, so that
    /// no separate close is needed.
    pub async fn flush_for_close(
        self: &Rc<Self>,
        inode: &Rc<Inode>,
        opened: &InodeOpen,
    ) -> Result<bool> {
        let last = self.seal_last(inode);
        if let Some(group) = &last {
            // If the commit is already in flight, this has no effect and a separate close is sent.
            group.closes.set(opened.open_id.get());
        }
        self.flush(inode).await?;
        let closed = last.is_some_and(|group| group.closed.get() == opened.open_id.get());
        Ok(closed && inode.unacked_end.get() == 0 && inode.mtime_ns.get() == 0)
    }

    /// Flushes, and lets the last commit make the name durable if it can.
    pub async fn flush_with_name(self: &Rc<Self>, inode: &Rc<Inode>) -> Result<()> {
        let last = self.seal_last(inode);
        if let Some(group) = last.as_ref().filter(|group| group.closes.get() == 0) {
            group.closes.set(Commit::NO_OPEN);
        }
        self.wait_for_sealed(inode).await?;
        if last.is_some_and(|group| group.closed.get() != 0) {
            inode.name_is_durable.set(true);
        }
        Ok(())
    }

    /// Seals, and returns the group whose commit is the file's only unfinished request, if any.
    fn seal_last(self: &Rc<Self>, inode: &Rc<Inode>) -> Option<Rc<SealedGroup>> {
        self.seal(inode);
        match &inode.groups.borrow()[..] {
            [only] if !inode.background.is_sending.get() => Some(only.clone()),
            _ => None,
        }
    }

    /// Seals, and waits until everything sealed so far is acknowledged or has failed.
    pub async fn flush(self: &Rc<Self>, inode: &Rc<Inode>) -> Result<()> {
        self.seal(inode);
        self.wait_for_sealed(inode).await
    }

    /// Waits until everything sealed so far is acknowledged or has failed.
    pub(super) async fn wait_for_sealed(&self, inode: &Inode) -> Result<()> {
        let mine: Vec<Rc<SealedGroup>> = inode.groups.borrow().clone();
        loop {
            let progress = inode.progress.notified();
            if Mutant::FsyncBeforeCommit.is_active() {
                break;
            }
            if mine.iter().all(|g| g.resolved.get() || g.failed.get())
                && !inode.background.is_sending.get()
            {
                break;
            }
            progress.await;
        }
        inode.check()
    }
}

/// Discards the group's data and records the error on the inode.
fn fail_group(inode: &Inode, group: &SealedGroup, error: Error) {
    inode.fail(error);
    group.failed.set(true);
    *group.contents.borrow_mut() = None;
    inode.progress.notify_all();
}

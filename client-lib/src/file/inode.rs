//! The client's inode: the state of one file that all its opens share. It holds buffered and sealed
//! writes, the size, and write-back errors.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use bb_proto::meta::{BfsHandle, Credentials, FileHandle, FileState};
use bb_proto::{
    Capability, Fid, Fragment, Incarnation, NodeId, RegionIndex, Rights, SessionId, TruncateEpoch,
};
use bb_runtime::sync::{Notify, Permit, Semaphore};
use bb_runtime::{Buf, BufMut, Instant};

use super::ranges::subtract;
use crate::accounting::usage::ReadTally;
use crate::claims::{Holder, PageCache};
use crate::error::{Error, Result};
use crate::helpers::Helpers;
use crate::namespace::place::Handle;
use crate::read::map_cache::MapCache;
use crate::write::background::{Background, CutState};
use crate::write::packer::{Packer, Placed, cut};
use crate::write::truncate_order::TruncateOrder;

/// The client's state of one file.
pub(crate) struct Inode {
    pub fid: Fid,
    pub region_log2: u32,
    /// The maximum file size in bytes, as of the latest open.
    pub size_max: Cell<u64>,
    pub path: RefCell<Vec<u8>>,
    /// Names the file in messages, if it was opened without a path.
    pub label: Cell<Option<Arc<[u8]>>>,
    /// The directory in which the file had that name, unless it is the root.
    pub directory: Cell<Option<Handle>>,
    /// The QoS rule of the file's directory, as of a version of the rules.
    pub path_rule: Cell<(bb_proto::qos::Stamp, u32)>,
    pub opens: RefCell<Vec<Rc<InodeOpen>>>,
    /// The server process (node and incarnation) at which the opens were last reclaimed.
    pub reclaimed_at: Cell<Option<(NodeId, Incarnation)>>,
    /// The file's BFS handle, which allows a reopen after a rename.
    pub bfs_handle: Option<BfsHandle>,
    /// The server process at which the file was last reopened after a `StaleFile` reply, and when.
    pub reopened_at: Cell<Option<((NodeId, Incarnation), Instant)>>,
    /// Outlives the last writer's close, for in-doubt commits.
    pub write_capability: Cell<Capability>,
    pub epoch: Cell<TruncateEpoch>,
    /// The size that the cluster has acknowledged.
    pub size_acknowledged: Cell<u64>,
    /// End of the furthest write beyond the acknowledged size, or 0.
    pub unacked_end: Cell<u64>,
    /// The latest epoch in which this client committed data, and the end of that epoch's data.
    pub committed_end: Cell<(TruncateEpoch, u64)>,
    /// When the size was last requested, or zero if the next read at the end must request it.
    pub size_requested_at: Cell<Instant>,
    /// When a reply last updated the size.
    pub size_updated_at: Cell<Instant>,
    /// When a reply last found writes beyond the acknowledged size, and the end of those writes.
    pub last_extension: Cell<(Instant, u64)>,
    /// Time of the last write, if it has not been sent to the cluster yet. Otherwise 0.
    pub mtime_ns: Cell<i64>,
    pub name_is_durable: Cell<bool>,
    pub background: Background,
    /// Only a written file has it.
    pub cut_state: OnceCell<Box<CutState>>,
    /// The number of registered regions in each run.
    pub runs: RefCell<BTreeMap<u32, u32>>,
    pub open_group: RefCell<Option<OpenGroup>>,
    /// Sealed groups whose commits have no outcome yet, in sealing order.
    pub groups: RefCell<Vec<Rc<SealedGroup>>>,
    /// Notified when a group is resolved or fails.
    pub progress: Notify,
    /// The first error of an asynchronous write since the latest open. Every open has an error then.
    pub error: RefCell<Option<Rc<Error>>>,
    pub maps: RefCell<MapCache>,
    pub joint_reads: RefCell<Option<Box<crate::read::joint::JointReads>>>,
    /// Serializes this client's appends.
    pub appending: OnceCell<Semaphore>,
    /// The claims of its coherent opens.
    pub holder: RefCell<Option<Rc<Holder>>>,
    /// The cache above the client, if there is one.
    pub page_cache: RefCell<Option<Rc<dyn PageCache>>>,
}

/// One open of a file.
pub(crate) struct InodeOpen {
    pub capability: Cell<Capability>,
    pub open_id: Cell<u64>,
    /// True once its close has started.
    pub closing: Cell<bool>,
    pub flags: i32,
    /// True if it claims the bytes that it uses.
    pub is_coherent: bool,
    /// The credentials of the open. A reopen in a new session uses them too.
    pub credentials: Rc<Credentials>,
    /// The bytes that were read through it. Its close reports them.
    pub reads: ReadTally,
    /// The first error of an asynchronous write to the file since this open was made.
    error: OnceCell<Rc<Error>>,
}

impl InodeOpen {
    /// Fails if a write to the file was lost during the life of this open.
    pub fn check(&self) -> Result<()> {
        self.error.get().map_or(Ok(()), |error| Err(Error::clone(error)))
    }
}

/// A parity group that is being filled.
pub(crate) struct OpenGroup {
    pub packer: Packer,
    pub slabs: Vec<BufMut>,
    pub permit: Permit,
}

/// A sealed parity group. It gets a new id each time it has to be rewritten.
pub(crate) struct SealedGroup {
    /// The file ranges that it covers, sorted.
    pub ranges: Vec<Range<u64>>,
    /// The fragments that are not committed yet.
    pub uncommitted: RefCell<Vec<Fragment>>,
    /// The data. Released once the group is committed or has failed.
    pub contents: RefCell<Option<GroupBytes>>,
    /// True if none of its commits is in doubt.
    pub resolved: Cell<bool>,
    /// True if its data was discarded. The inode holds the error.
    pub failed: Cell<bool>,
    /// True while its commit waits for earlier writes to other files.
    pub is_held: Cell<bool>,
    /// The open that its commit should close, or 0.
    pub closes: Cell<u64>,
    /// The open that its commit closed, or 0.
    pub closed: Cell<u64>,
    pub order: TruncateOrder,
}

/// Bytes of a sealed group, in slabs of equal size.
pub(crate) struct GroupBytes {
    pub slabs: Vec<Buf>,
    /// Number of leading bytes that are file data or zeros. Bytes beyond are never sent.
    pub initialized_bytes: usize,
    pub fragments: Vec<Fragment>,
    /// Gives the memory back to the client's budget.
    pub _permit: Permit,
}

/// Splits a range of a group at slab boundaries and calls `with` for each part.
pub(crate) fn for_slabs(
    slab_bytes: usize,
    pg_offset: usize,
    len: usize,
    mut with: impl FnMut(usize, Range<usize>, usize),
) {
    let mut done = 0;
    while done < len {
        let at = pg_offset + done;
        let (slab, from) = (at / slab_bytes, at % slab_bytes);
        let part = (slab_bytes - from).min(len - done);
        with(slab, from..from + part, done);
        done += part;
    }
}

fn index(offset: u64) -> usize {
    usize::try_from(offset).unwrap_or(usize::MAX)
}

impl OpenGroup {
    /// Free bytes in the slabs.
    pub fn free_bytes(&self) -> u32 {
        let have: usize = self.slabs.iter().map(|slab| slab.len()).sum();
        u32::try_from(have).unwrap_or(u32::MAX).saturating_sub(self.packer.used())
    }

    /// Copies a prefix of `data` into the group and returns its length.
    pub fn take(&mut self, offset: u64, data: &[u8], helpers: &Helpers) -> usize {
        let free = self.free_bytes();
        let mut taken = 0;
        for placed in self.packer.place(offset, data.len() as u64, free) {
            let slab_bytes = self.slabs[0].len();
            for_slabs(
                slab_bytes,
                placed.pg_offset as usize,
                placed.len as usize,
                |slab, at, from| {
                    let len = at.len();
                    helpers.copy(&mut self.slabs[slab][at], &data[taken + from..][..len]);
                },
            );
            taken += placed.len as usize;
        }
        taken
    }
}

/// Number of regions in a run, the unit of registration.
pub const RUN_REGIONS: u32 = 1024;

/// The runs of which every region is registered.
fn whole_runs(handle: &FileHandle) -> impl Iterator<Item = (u32, u32)> + '_ {
    handle.runs.iter().map(|run| (*run, RUN_REGIONS))
}

/// The maximum file size. A handle without rights has none.
fn size_max(handle: &FileHandle) -> u64 {
    handle.size_max.unwrap_or(u64::MAX).min(i64::MAX.cast_unsigned())
}

impl Inode {
    /// Describes the state of the file's writes, for debugging.
    #[cfg(feature = "mutants")]
    pub fn describe(&self) -> String {
        let open = self.open_group.borrow();
        let open = open.as_ref().map(|open| (open.packer.used(), open.packer.is_full()));
        let groups = self.groups.borrow();
        let groups: Vec<_> = groups
            .iter()
            .map(|group| (group.ranges.first(), group.resolved.get(), group.failed.get()))
            .collect();
        let (error, opens) = (self.error.borrow(), self.opens.borrow().len());
        format!("{}: opened {opens} times, fills {open:?}, sealed {groups:?}, {error:?}", self.fid)
    }

    pub fn new(handle: &FileHandle, path: &[u8], now: Instant) -> Rc<Self> {
        let capability = Capability::from(&handle.capability);
        Rc::new(Self {
            fid: capability.fid,
            region_log2: handle.region_log2,
            size_max: Cell::new(size_max(handle)),
            path: RefCell::new(path.to_vec()),
            label: Cell::default(),
            directory: Cell::default(),
            path_rule: Cell::default(),
            opens: RefCell::default(),
            reclaimed_at: Cell::new(None),
            bfs_handle: handle.bfs_handle.clone(),
            reopened_at: Cell::new(None),
            write_capability: Cell::new(capability),
            epoch: Cell::new(TruncateEpoch(handle.epoch)),
            size_acknowledged: Cell::new(handle.size),
            unacked_end: Cell::new(0),
            committed_end: Cell::default(),
            size_requested_at: Cell::new(now),
            size_updated_at: Cell::new(now),
            last_extension: Cell::new((now, 0)),
            mtime_ns: Cell::new(0),
            name_is_durable: Cell::new(false),
            background: Background::default(),
            cut_state: OnceCell::new(),
            runs: RefCell::new(whole_runs(handle).collect()),
            open_group: RefCell::default(),
            groups: RefCell::default(),
            progress: Notify::new(),
            error: RefCell::default(),
            joint_reads: RefCell::default(),
            maps: RefCell::default(),
            appending: OnceCell::new(),
            holder: RefCell::default(),
            page_cache: RefCell::default(),
        })
    }

    /// Adds an open and applies the state in the server's reply. An earlier error stays with the opens
    /// that existed.
    pub fn add_open(
        &self,
        handle: &FileHandle,
        flags: i32,
        is_coherent: bool,
        credentials: &Rc<Credentials>,
        sent_at: Instant,
        now: Instant,
    ) -> Rc<InodeOpen> {
        let capability = Capability::from(&handle.capability);
        let opened = Rc::new(InodeOpen {
            capability: Cell::new(capability),
            open_id: Cell::new(handle.open_id),
            closing: Cell::new(false),
            flags,
            is_coherent,
            credentials: credentials.clone(),
            reads: ReadTally::default(),
            error: OnceCell::new(),
        });
        if self.error.take().is_some() {
            // The size is reported again from now on, and must not cover the lost data.
            self.discount_lost_writes();
        }
        self.apply_handle(&capability, handle, sent_at, now);
        self.opens.borrow_mut().push(opened.clone());
        opened
    }

    /// Applies the state in the reply to an open.
    pub fn apply_handle(
        &self,
        capability: &Capability,
        handle: &FileHandle,
        sent_at: Instant,
        now: Instant,
    ) {
        // A deferred right is enough to make the name durable, but must not replace a real one.
        let has_writer = self.write_capability.get().rights.allows(Rights::WRITE);
        let rights =
            if has_writer { capability.rights } else { capability.rights.after_exchange() };
        // On a mount, one capability commits the data of all users. Root's would keep a setuid bit.
        let clears_set_id = |open: &Rc<InodeOpen>| {
            let rights = open.capability.get().rights;
            rights.allows(Rights::WRITE) && !rights.allows(Rights::KEEP_SET_ID)
        };
        let yields =
            rights.allows(Rights::KEEP_SET_ID) && self.opens.borrow().iter().any(clears_set_id);
        if rights.allows(Rights::WRITE) && !yields {
            self.write_capability.set(*capability);
        }
        self.size_max.set(size_max(handle));
        self.runs.borrow_mut().extend(whole_runs(handle));
        self.apply_epoch(TruncateEpoch(handle.epoch), handle.size, sent_at, now);
    }

    /// Size as this client sees it.
    pub fn size(&self) -> u64 {
        self.size_acknowledged.get().max(self.unacked_end.get())
    }

    /// How many of `len` bytes at `offset` are below the maximum file size. Fails with `EFBIG` if
    /// the offset is not.
    pub fn writable_len(&self, offset: u64, len: usize) -> Result<usize> {
        let size_max = self.size_max.get();
        if offset >= size_max {
            let detail = format!("the maximum file size is {size_max} bytes");
            return Err(Error::errno_of(libc::EFBIG, detail));
        }
        Ok(len.min(index(size_max - offset)))
    }

    /// Records a write that ends at `end`.
    pub fn note_write(&self, end: u64) {
        if end > self.size() {
            self.unacked_end.set(end);
        }
    }

    /// Keeps `unacked_end` for the stats in flight, before a reply can clear it.
    fn note_extension(&self, now: Instant) {
        if let end @ 1.. = self.unacked_end.get() {
            self.last_extension.set((now, end));
        }
    }

    /// Sets the acknowledged size. Buffered writes within an earlier, larger size now extend it.
    fn set_acknowledged_size(&self, size: u64) {
        self.size_acknowledged.set(size);
        let reached = self.unacked_end.get().max(self.dirty_end());
        self.unacked_end.set(if reached > size { reached } else { 0 });
    }

    /// Applies the reply to a request sent at `sent_at`. A newer epoch means that the file was
    /// truncated, so sizes acknowledged earlier no longer count.
    pub fn apply_state(&self, state: &FileState, sent_at: Instant, now: Instant) {
        self.apply_epoch(TruncateEpoch(state.epoch), state.size, sent_at, now);
    }

    fn apply_epoch(&self, epoch: TruncateEpoch, size: u64, sent_at: Instant, now: Instant) {
        self.note_extension(now);
        if size > self.size() {
            // The cached fragment map would show another client's new bytes as a hole.
            self.maps.borrow_mut().invalidate();
        }
        if epoch > self.epoch.get() {
            self.epoch.set(epoch);
            self.maps.borrow_mut().invalidate();
            self.apply_truncate(size);
        } else if epoch < self.epoch.get() {
            // The reply predates a known truncate.
            return;
        } else if sent_at >= self.size_updated_at.get() {
            self.set_acknowledged_size(size);
        } else {
            // Another reply arrived while this request was in flight, and either may be the older.
            // Within one epoch the larger size is the newer.
            self.set_acknowledged_size(size.max(self.size_acknowledged.get()));
        }
        self.size_updated_at.set(now);
    }

    /// Records that a request in `epoch` to raise the size to `end` was acknowledged.
    pub fn size_raised(&self, epoch: TruncateEpoch, end: u64, now: Instant) {
        if epoch == self.epoch.get() {
            self.note_extension(now);
            self.set_acknowledged_size(self.size_acknowledged.get().max(end));
            self.size_updated_at.set(now);
        }
    }

    /// Records that the last commit of a group sent the mtime. Keeps it pending while other commits
    /// are to come. They may send an older one, or go to a partition that lacks the file's record.
    pub fn mtime_sent(&self, mtime_ns: i64) {
        let is_last = self.groups.borrow().len() == 1 && self.open_group.borrow().is_none();
        if mtime_ns == self.mtime_ns.get() && is_last {
            self.mtime_ns.set(0);
        }
    }

    /// Applies a truncate. Only unacknowledged writes extend the file beyond `size`.
    pub fn apply_truncate(&self, size: u64) {
        self.unacked_end.set(self.dirty_end());
        self.set_acknowledged_size(size);
    }

    /// The offset just past this client's unacknowledged writes.
    pub fn dirty_end(&self) -> u64 {
        let sealed = self
            .groups
            .borrow()
            .iter()
            .filter(|g| !g.failed.get())
            .filter_map(|g| g.ranges.last().map(|r| g.order.clamp(r.end)))
            .max()
            .unwrap_or(0);
        let open = self
            .open_group
            .borrow()
            .as_ref()
            .and_then(|open| open.packer.fragments().last().map(Fragment::end))
            .unwrap_or(0);
        sealed.max(open)
    }

    /// True if this client has bytes or a size that the cluster has not acknowledged.
    pub fn is_dirty(&self) -> bool {
        self.unacked_end.get() > 0
            || self.open_group.borrow().is_some()
            || self.groups.borrow().iter().any(|g| !g.failed.get())
    }

    /// True if the file has no buffered or uncommitted writes, so that all its data can be read
    /// from the cluster.
    pub fn is_flushed(&self) -> bool {
        self.open_group.borrow().is_none() && self.groups.borrow().is_empty()
    }

    /// A copy of the label. A `RefCell` would make each open file larger.
    pub fn label(&self) -> Option<Arc<[u8]>> {
        let label = self.label.take();
        self.label.set(label.clone());
        label
    }

    /// The path or the label, for a message.
    pub fn name(&self) -> String {
        match &self.label() {
            Some(label) if self.path.borrow().is_empty() => label.escape_ascii().to_string(),
            _ => self.path.borrow().escape_ascii().to_string(),
        }
    }

    /// True if a request for the file may still take a capability of `session`.
    pub fn uses_session(&self, session: SessionId) -> bool {
        self.write_capability.get().session == session
            || self.opens.borrow().iter().any(|open| open.capability.get().session == session)
    }

    pub fn region_of(&self, offset: u64) -> RegionIndex {
        RegionIndex(u32::try_from(offset >> self.region_log2).unwrap_or(u32::MAX))
    }

    /// Fails if an asynchronous write has failed since the latest open.
    pub fn check(&self) -> Result<()> {
        match &*self.error.borrow() {
            Some(error) => Err(Error::clone(error)),
            None => Ok(()),
        }
    }

    /// Records a write-back error for each open that has none yet.
    pub fn fail(&self, error: Error) {
        if self.error.borrow().is_some() {
            return;
        }
        let path = self.name();
        tracing::warn!(fid = %self.fid, %path, %error, "write-back failed; write, fsync and close will fail");
        let error = Rc::new(error);
        for open in self.opens.borrow().iter() {
            open.error.get_or_init(|| error.clone());
        }
        self.error.replace(Some(error));
    }

    /// Copies the locally buffered parts of `range` into `out`. Returns the remaining ranges,
    /// sorted.
    ///
    /// Newer data wins: the open group comes first, then the sealed groups from newest to oldest.
    pub fn overlay(
        &self,
        range: &Range<u64>,
        out: &mut [u8],
        helpers: &Helpers,
    ) -> Vec<Range<u64>> {
        let mut holes: Vec<Range<u64>> = std::iter::once(range.clone()).collect();
        if let Some(open) = &*self.open_group.borrow() {
            let slabs: Vec<&[u8]> = open.slabs.iter().map(|s| &s[..]).collect();
            copy_out(&mut holes, range, out, &slabs, helpers, |hole| open.packer.lookup(hole));
        }
        for group in self.groups.borrow().iter().rev() {
            if let Some(contents) = &*group.contents.borrow() {
                let slabs: Vec<&[u8]> = contents.slabs.iter().map(|s| &s[..]).collect();
                let find = |hole: &Range<u64>| cut(contents.fragments.iter().copied(), hole);
                copy_out(&mut holes, range, out, &slabs, helpers, find);
            }
        }
        holes
    }
}

fn copy_out(
    holes: &mut Vec<Range<u64>>,
    range: &Range<u64>,
    out: &mut [u8],
    slabs: &[&[u8]],
    helpers: &Helpers,
    find: impl Fn(&Range<u64>) -> Vec<Placed>,
) {
    let found: Vec<Placed> = holes.iter().flat_map(find).collect();
    for placed in found {
        let slab_bytes = slabs[0].len();
        let to = index(placed.offset - range.start);
        for_slabs(slab_bytes, placed.pg_offset as usize, placed.len as usize, |slab, at, from| {
            let len = at.len();
            helpers.copy(&mut out[to + from..][..len], &slabs[slab][at]);
        });
        subtract(holes, &(placed.offset..placed.offset + u64::from(placed.len)));
    }
}

/// The sorted ranges that the fragments cover, with adjacent ones merged.
pub(crate) fn ranges_of(fragments: &[Fragment]) -> Vec<Range<u64>> {
    let mut ranges: Vec<Range<u64>> = Vec::with_capacity(1);
    for fragment in fragments {
        match ranges.last_mut() {
            Some(last) if last.end == fragment.offset => last.end = fragment.end(),
            _ => ranges.push(fragment.offset..fragment.end()),
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clean_open_file_uses_less_than_one_kib() {
        // This excludes its path and its cached map pages.
        let bytes = size_of::<Inode>() + size_of::<InodeOpen>() + size_of::<crate::File>();
        assert!(bytes < 1024, "{bytes}");
    }

    fn at(ns: u64) -> Instant {
        Instant::ZERO + std::time::Duration::from_nanos(ns)
    }

    fn state(epoch: u64, size: u64) -> FileState {
        FileState { epoch, size, ..FileState::default() }
    }

    /// An empty file in epoch 5.
    fn empty_inode() -> Rc<Inode> {
        let capability = Capability {
            session: SessionId(1),
            fid: Fid(1),
            rights: Rights::WRITE,
            signature: [0; 16],
        };
        let handle = FileHandle {
            capability: (&capability).into(),
            region_log2: 26,
            epoch: 5,
            size: 0,
            open_id: 1,
            runs: Vec::new(),
            bfs_handle: None,
            start: None,
            size_max: None,
            contents: None,
            claim_stamp: 0,
        };
        Inode::new(&handle, b"/f", at(0))
    }

    #[test]
    fn stat_adds_only_own_writes_that_were_acknowledged_in_flight() {
        let inode = empty_inode();
        let stat = |size, sent_at| {
            let mut attributes = bb_proto::meta::Attributes { size, ..Default::default() };
            inode.add_local_writes(&mut attributes, at(sent_at));
            attributes.size
        };
        // A late reply has the size from before another client's truncate.
        inode.apply_state(&state(5, 217), at(1), at(20));
        assert_eq!(stat(119, 10), 119);
        inode.note_write(700);
        inode.apply_state(&state(5, 900), at(25), at(40));
        assert_eq!((stat(217, 30), stat(0, 50)), (700, 0));
        inode.note_write(1000);
        inode.size_raised(TruncateEpoch(5), 1000, at(60));
        assert_eq!(stat(900, 55), 1000);
        inode.apply_state(&state(6, 50), at(65), at(70));
        assert_eq!(stat(0, 55), 50);
    }

    #[test]
    fn reordered_reply_does_not_shrink_the_file() {
        let inode = empty_inode();
        inode.note_write(700);
        // The request was processed before the raise, but its reply arrives afterwards.
        inode.size_raised(TruncateEpoch(5), 700, at(20));
        inode.apply_state(&state(5, 0), at(10), at(30));
        assert_eq!(inode.size(), 700);
        // A later request shows another client's change.
        inode.apply_state(&state(5, 300), at(40), at(50));
        assert_eq!(inode.size(), 300);
        // A truncate, followed by replies that predate it.
        inode.apply_state(&state(6, 100), at(60), at(70));
        inode.apply_state(&state(5, 300), at(65), at(80));
        inode.size_raised(TruncateEpoch(5), 900, at(90));
        assert_eq!(inode.size(), 100);
    }
}

//! Stores one sealed group: writes its blocks, commits at the home partition, then commits at the
//! participants. If a step rejects the group's id permanently, the data is rewritten under a new
//! id.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_erasure::{Geometry, crc32c};
use bb_mutants::Mutant;
use bb_pgio::{PgIo, PgLayout, Sealed, WriteError};
use bb_proto::{
    Capability, Code, Failure, Fragment, NodeId, PartitionId, PgBody, PgDescriptor, PgId,
    partition_of,
};
use bb_runtime::{Buf, BufMut, Instant};
use futures_util::future::join_all;

use super::commit::{CommitOutcome, CommitPart};
use crate::claims::Holders;
use crate::connection::rpc::Rpc;
use crate::connection::session::Session;
use crate::error::{Error, Result};
use crate::file::inode::{GroupBytes, Inode, SealedGroup, for_slabs};
use crate::file::ranges::overlap;
use crate::open_files::OpenFiles;
use crate::options::ClientOptions;
use crate::waiting::Cause;

/// How long a node that had no space for an inline group is sent no others.
const INLINE_FULL_BACKOFF: Duration = Duration::from_secs(1);

/// A group with fragments in this many partitions commits in batches. A sequential writer's groups
/// have one or two.
const WIDE_PARTITIONS: usize = 3;

/// The part of a sealed group that is stored under one id. It is the whole group, unless fewer
/// devices are available than when it was packed.
struct Share {
    fragments: Vec<Fragment>,
    /// Offset of its data in the sealed group.
    base: usize,
    used: usize,
    layout: PgLayout,
}

/// A commit, or its remaining parts, that was still in doubt at the deadline, with a capability of
/// its session.
pub(crate) enum InDoubt {
    Home(PgId, Capability),
    Participants(PgDescriptor, Vec<CommitPart>, Capability),
}

/// Why a group, or a share of it, was not stored.
pub(super) enum StoreError {
    /// Nothing was recorded. Retry under a new id.
    Rewrite,
    /// The home partition has no space for inline data. Retry immediately with blocks.
    UseBlocks,
    /// Retry with a smaller geometry. The application gets this error if the deadline has passed.
    Smaller(Error),
    Failed(Error, Vec<InDoubt>),
}

/// Stores and commits sealed groups.
pub(crate) struct GroupStore {
    pub(super) rpc: Rpc,
    session: Rc<Session>,
    io: PgIo,
    options: Rc<ClientOptions>,
    pub(super) files: Rc<OpenFiles>,
    /// They confirm the claims of a group before its commit.
    pub(super) holders: Weak<Holders>,
    space_timeout: Cell<Option<Duration>>,
    /// Nodes that have no space for inline groups, and when that information expires.
    full_nodes: RefCell<BTreeMap<NodeId, Instant>>,
    /// True once the warning about a reduced N for new groups has been logged.
    warned_reduced_geometry: Cell<bool>,
}

impl GroupStore {
    pub fn new(
        rpc: &Rpc,
        session: &Rc<Session>,
        io: &PgIo,
        options: &Rc<ClientOptions>,
        files: &Rc<OpenFiles>,
        holders: Weak<Holders>,
    ) -> Self {
        Self {
            rpc: rpc.clone(),
            session: session.clone(),
            io: io.clone(),
            options: options.clone(),
            files: files.clone(),
            holders,
            space_timeout: Cell::new(None),
            full_nodes: RefCell::default(),
            warned_reduced_geometry: Cell::new(false),
        }
    }

    /// Sets how long a write waits for space, if that is less than the command timeout.
    pub fn set_space_timeout(&self, timeout: Option<Duration>) {
        self.space_timeout.set(timeout);
    }

    /// When a write with this deadline stops waiting for space.
    pub fn space_deadline(&self, deadline: Instant) -> Instant {
        let deadline = self.rpc.extended(deadline);
        let Some(timeout) = self.space_timeout.get() else { return deadline };
        let earlier = self.options.command_timeout.saturating_sub(timeout);
        Instant::ZERO + deadline.since(Instant::ZERO).saturating_sub(earlier)
    }

    /// The geometry for new groups: the user's or the cluster's setting, reduced if too few active
    /// nodes accept blocks.
    pub fn geometry(&self) -> Option<Geometry> {
        let map = self.rpc.map();
        let small = |n: u32| u8::try_from(n).unwrap_or(0);
        let wanted = self
            .options
            .geometry
            .or_else(|| Geometry::new(small(map.data), small(map.parity)).ok())?;
        let usable = self.io.usable_geometry(wanted)?;
        let smaller = usable.data() < wanted.data();
        if smaller && !self.warned_reduced_geometry.replace(smaller) {
            tracing::warn!(
                "too few nodes or devices are available for {wanted}; new parity groups use \
                 {usable}"
            );
        } else if !smaller && self.warned_reduced_geometry.replace(false) {
            tracing::info!("new parity groups use {usable} again");
        }
        Some(usable)
    }

    /// Returns the geometry of new groups, once enough devices are available for one.
    pub(super) async fn wait_for_devices(&self, deadline: Instant) -> Result<Geometry> {
        for attempt in 0.. {
            if let Some(geometry) = self.geometry() {
                return Ok(geometry);
            }
            if self.rpc.is_overdue(deadline) {
                break;
            }
            self.rpc.waiting_for_devices(deadline, &self.options);
            self.rpc.back_off(attempt).await;
            self.rpc.refresh_map().await;
        }
        Err(Error::TooFewDevices)
    }

    pub(super) async fn store_share(
        &self,
        inode: &Rc<Inode>,
        group: &SealedGroup,
        deadline: Instant,
    ) -> std::result::Result<(), StoreError> {
        debug_assert!(!group.resolved.get(), "a resolved group is not stored again");
        let failed = |error: Error| StoreError::Failed(error, Vec::new());
        let share = self.share(group, deadline).await.map_err(failed)?;
        let mut parts = self.split_by_partition(inode, &share.fragments);
        let partitions = self.rpc.map().partition_count();
        let record_at = self.rpc.record_partition(inode.fid);
        // At the partition of the file record, the commit registers its own regions.
        for part in parts.iter().filter(|part| part.partition != record_at) {
            Box::pin(self.register_all(inode, &part.fragments)).await.map_err(failed)?;
        }
        let approach = (parts.len() >= WIDE_PARTITIONS).then(|| self.rpc.batcher().approach());
        let first = inode.region_of(share.fragments[0].offset);
        self.files.writable(inode).await.map_err(failed)?;
        let capability = inode.write_capability.get();
        let pg = self.session.next_pg_id(partition_of(inode.fid, first, partitions));
        let fits = share.used <= self.options.inline_bytes_max && share.base == 0;
        let inline = fits && self.accepts_inline(pg.home);
        let (descriptor, payload) = if inline {
            let contents = group.contents.borrow();
            let slab = contents.as_ref().map(|c| c.slabs[0].slice(..share.used));
            let bytes = slab.ok_or(StoreError::Rewrite)?;
            let len = u32::try_from(share.used).unwrap_or(u32::MAX);
            let body = PgBody::Inline { len, crc: crc32c(&bytes) };
            (PgDescriptor { pg, body }, vec![bytes])
        } else {
            let put = Box::pin(self.put_blocks(inode, group, &share, pg, deadline));
            (put.await?, Vec::new())
        };
        if Mutant::DropSealedBeforeCommit.is_active() {
            group.uncommitted.borrow_mut().retain(|f| !share.fragments.contains(f));
        }
        self.wait_for_earlier(inode, group, deadline).await.map_err(failed)?;
        // The home partition is that of the first fragment.
        let home_at = parts.iter().position(|p| p.partition == pg.home).unwrap_or(0);
        let home = parts.swap_remove(home_at);
        let others: Vec<PartitionId> = parts.iter().map(|p| p.partition).collect();
        let is_all = parts.is_empty() && home.fragments == *group.uncommitted.borrow();
        let closes = if is_all && home.partition == record_at { group.closes.get() } else { 0 };
        let commit = || {
            self.commit(
                inode,
                group,
                &descriptor,
                &home,
                &others,
                payload,
                closes,
                &capability,
                deadline,
            )
        };
        match bb_runtime::boxed(commit).await {
            CommitOutcome::Done { ended } => {
                mark_committed(group, &home.fragments);
                group.closed.set(if ended { closes } else { 0 });
            }
            CommitOutcome::Rewrite => return Err(StoreError::Rewrite),
            CommitOutcome::Rejected(Error::NoSpace) if inline => {
                self.mark_inline_full(pg.home);
                return Err(StoreError::UseBlocks);
            }
            CommitOutcome::Rejected(error) => return Err(failed(error)),
            CommitOutcome::Unknown(error) => {
                return Err(StoreError::Failed(error, vec![InDoubt::Home(pg, capability)]));
            }
        }
        if parts.is_empty() {
            return Ok(());
        }
        if let Some(approach) = approach {
            parts.iter_mut().for_each(|part| part.is_batched = true);
            Box::pin(approach.gather()).await;
        }
        Box::pin(self.commit_parts(inode, group, &descriptor, parts, capability, deadline)).await
    }

    /// False if the home partition's node recently had no space for an inline group. A client of
    /// a slice or with local placement writes only blocks, because replicas may be on any node.
    pub(crate) fn accepts_inline(&self, home: PartitionId) -> bool {
        if self.options.slice.is_some() && self.rpc.map().has_named_slices()
            || self.io.has_local_node()
        {
            return false;
        }
        let until = self.full_nodes.borrow().get(&self.node_of(home)).copied();
        until.is_none_or(|until| self.rpc.rt().now() >= until)
    }

    pub(super) fn mark_inline_full(&self, home: PartitionId) {
        self.full_nodes
            .borrow_mut()
            .insert(self.node_of(home), self.rpc.rt().now() + INLINE_FULL_BACKOFF);
    }

    /// The node that is primary for a partition, or 0 if the map has none.
    fn node_of(&self, partition: PartitionId) -> NodeId {
        self.rpc.process_of(partition).map_or(NodeId(0), |(node_id, _)| node_id)
    }

    async fn commit_parts(
        &self,
        inode: &Rc<Inode>,
        group: &SealedGroup,
        descriptor: &PgDescriptor,
        parts: Vec<CommitPart>,
        capability: Capability,
        deadline: Instant,
    ) -> std::result::Result<(), StoreError> {
        let ends = join_all(parts.iter().map(|part| {
            self.commit(inode, group, descriptor, part, &[], Vec::new(), 0, &capability, deadline)
        }))
        .await;
        let (mut failure, mut unknown) = (None, Vec::new());
        for (part, end) in parts.into_iter().zip(ends) {
            match end {
                CommitOutcome::Done { .. } => mark_committed(group, &part.fragments),
                // The fragments stay uncommitted and are rewritten in a new group.
                CommitOutcome::Rewrite => {}
                CommitOutcome::Rejected(error) => failure = Some(error),
                CommitOutcome::Unknown(error) => {
                    failure = Some(error);
                    unknown.push(part);
                }
            }
        }
        match failure {
            None => Ok(()),
            Some(error) => {
                let rest = InDoubt::Participants(descriptor.clone(), unknown, capability);
                Err(StoreError::Failed(error, vec![rest]))
            }
        }
    }

    /// Selects the data for the next id: as much of the uncommitted data as fits the current
    /// geometry.
    async fn share(&self, group: &SealedGroup, deadline: Instant) -> Result<Share> {
        let geometry = self.wait_for_devices(deadline).await?;
        let left = group.uncommitted.borrow();
        let begin = left.iter().map(|f| f.pg_offset as usize).min().unwrap_or(0);
        let end = left.iter().map(|f| (f.pg_offset + f.len) as usize).max().unwrap_or(0);
        let chunk_log2 = self.rpc.chunk_size().log2_for(end - begin, left.len());
        let full = PgLayout::full(geometry, chunk_log2);
        let base = if end <= full.data_bytes() { 0 } else { begin & !(full.block_bytes() - 1) };
        let limit = base + full.data_bytes();
        let fragments = clip(&left, base, limit);
        let used = end.min(limit) - base;
        let codec = self.rpc.map().codec;
        let layout = PgLayout::fit(geometry, used, chunk_log2).with_codec(codec);
        Ok(Share { fragments, base, used, layout })
    }

    /// Groups fragments by partition, sorted by partition.
    fn split_by_partition(&self, inode: &Inode, fragments: &[Fragment]) -> Vec<CommitPart> {
        let count = self.rpc.map().partition_count();
        let mut parts: Vec<CommitPart> = Vec::with_capacity(1);
        for fragment in fragments {
            let partition = partition_of(inode.fid, inode.region_of(fragment.offset), count);
            match parts.binary_search_by_key(&partition, |part| part.partition) {
                Ok(at) => parts[at].fragments.push(*fragment),
                Err(at) => parts.insert(
                    at,
                    CommitPart { partition, fragments: vec![*fragment], is_batched: false },
                ),
            }
        }
        parts
    }

    async fn put_blocks(
        &self,
        inode: &Rc<Inode>,
        group: &SealedGroup,
        share: &Share,
        pg: PgId,
        deadline: Instant,
    ) -> std::result::Result<PgDescriptor, StoreError> {
        let (data, parity) = self.blocks_of(group, share).await?;
        let layout = share.layout;
        let sealed =
            self.rpc.helpers().run(share.used, move || Sealed::new(layout, data, parity)).await;
        let sealed = sealed.map_err(|error| StoreError::Failed(error.into(), Vec::new()))?;
        self.put_sealed(inode, &sealed, pg, deadline).await
    }

    /// Makes one attempt to write `data` as the blocks of a new group, which the caller will commit.
    pub(crate) async fn put_whole(
        &self,
        capability: &Capability,
        home: PartitionId,
        data: &[u8],
    ) -> Option<PgDescriptor> {
        let chunk_log2 = self.rpc.chunk_size().log2_for(data.len(), 1);
        let layout = PgLayout::fit(self.geometry()?, data.len(), chunk_log2);
        let layout = layout.with_codec(self.rpc.map().codec);
        let block_bytes = layout.block_bytes();
        let mut blocks = self.io.take_buffers(&vec![block_bytes; layout.geometry.total()]).await;
        let parity = blocks.split_off(layout.geometry.data());
        let mut parts = data.chunks(block_bytes);
        let fill = |mut block: BufMut| {
            let part = parts.next().unwrap_or_default();
            block[..part.len()].copy_from_slice(part);
            block[part.len()..].fill(0);
            block.freeze()
        };
        let sealed = Sealed::new(layout, blocks.into_iter().map(fill).collect(), parity).ok()?;
        debug_assert!(parts.next().is_none(), "the layout holds all data");
        self.io.write(capability, self.session.next_pg_id(home), &sealed).await.ok()
    }

    /// Writes the blocks of a group, and waits for space and devices until the deadline.
    pub(super) async fn put_sealed(
        &self,
        inode: &Inode,
        sealed: &Sealed,
        pg: PgId,
        deadline: Instant,
    ) -> std::result::Result<PgDescriptor, StoreError> {
        for attempt in 0.. {
            let capability = inode.write_capability.get();
            if capability.session != pg.session {
                return Err(StoreError::Rewrite);
            }
            let error = match self.io.write(&capability, pg, sealed).await {
                Ok(descriptor) => return Ok(descriptor),
                Err(error) => error,
            };
            match &error {
                WriteError::Refused(failure) => {
                    return Err(self.handle_put_error(failure, pg, deadline).await);
                }
                WriteError::Erasure(_) => return Err(StoreError::Failed(error.into(), Vec::new())),
                WriteError::NoSpace { .. } | WriteError::Unreachable => {}
            }
            let is_full = matches!(error, WriteError::NoSpace { .. });
            let began = self.rpc.wait_until(deadline).began;
            let deadline =
                if is_full { self.space_deadline(deadline) } else { self.rpc.extended(deadline) };
            if self.rpc.rt().now() >= deadline {
                return Err(StoreError::Failed(error.into(), Vec::new()));
            }
            tracing::debug!(fid = %inode.fid, %error, "parity group write failed; will retry");
            let cause = if is_full { Cause::BufferFull } else { Cause::TooFewReplies };
            self.rpc.waiting(crate::waiting::Wait { began, deadline }, cause);
            self.rpc.back_off(attempt.max(4)).await;
            self.rpc.refresh_map().await;
            // Space may have been freed on fewer devices than this layout needs.
            if self.geometry().is_some_and(|g| g.data() < sealed.layout.geometry.data()) {
                return Err(StoreError::Smaller(error.into()));
            }
        }
        Err(StoreError::Rewrite)
    }

    async fn handle_put_error(&self, failure: &Failure, pg: PgId, deadline: Instant) -> StoreError {
        let error = Error::from(failure.clone());
        match failure.kind() {
            Code::BehindHorizon if !self.rpc.is_overdue(deadline) => {
                self.rpc.observe_tick(bb_proto::Tick(failure.value));
                StoreError::Rewrite
            }
            _ if self.files.recover_session(&error, pg.session).await => StoreError::Rewrite,
            _ => StoreError::Failed(error, Vec::new()),
        }
    }

    /// Returns the data blocks of a share, and the buffers for its parity. A block that is within
    /// one slab is a view of it; the others are copied.
    async fn blocks_of(
        &self,
        group: &SealedGroup,
        share: &Share,
    ) -> std::result::Result<(Vec<Buf>, Vec<BufMut>), StoreError> {
        let (layout, block_bytes) = (share.layout, share.layout.block_bytes());
        let view = |index: usize| -> Option<Buf> {
            let contents = group.contents.borrow();
            let GroupBytes { slabs, initialized_bytes, .. } = contents.as_ref()?;
            let (from, slab_bytes) = (share.base + index * block_bytes, slabs[0].len());
            let inside = from % slab_bytes + block_bytes <= slab_bytes
                && from + block_bytes <= *initialized_bytes;
            let slab = slabs.get(from / slab_bytes).filter(|_| inside)?;
            Some(slab.slice(from % slab_bytes..from % slab_bytes + block_bytes))
        };
        let views: Vec<Option<Buf>> = (0..layout.geometry.data()).map(view).collect();
        let copies = views.iter().filter(|v| v.is_none()).count();
        let sizes = vec![block_bytes; copies + layout.geometry.parity()];
        let mut buffers = self.io.take_buffers(&sizes).await;
        let parity = buffers.split_off(copies);
        let contents = group.contents.borrow();
        let GroupBytes { slabs, initialized_bytes, .. } =
            contents.as_ref().ok_or(StoreError::Rewrite)?;
        let slab_bytes = slabs[0].len();
        let copy = |(index, view): (usize, Option<Buf>)| {
            view.or_else(|| {
                let mut buf = buffers.pop()?;
                let from = share.base + index * block_bytes;
                let len = initialized_bytes.saturating_sub(from).min(block_bytes);
                for_slabs(slab_bytes, from, len, |slab, at, to| {
                    self.rpc.helpers().copy(&mut buf[to..to + at.len()], &slabs[slab][at]);
                });
                buf[len..].fill(0);
                Some(buf.freeze())
            })
        };
        let data = views.into_iter().enumerate().filter_map(copy).collect();
        Ok((data, parity))
    }

    /// Waits until every earlier overlapping group of the file has an outcome, for invariant 3
    /// (idempotent commits). That can take as long as the earlier group's home partition is down.
    /// At the deadline this group fails, which is safe because no commit was sent for it.
    async fn wait_for_earlier(
        &self,
        inode: &Inode,
        group: &SealedGroup,
        deadline: Instant,
    ) -> Result<()> {
        if Mutant::SkipReorderWait.is_active() {
            return Ok(());
        }
        loop {
            let progress = inode.progress.notified();
            let blocked = inode
                .groups
                .borrow()
                .iter()
                .take_while(|other| !std::ptr::eq(&raw const ***other, group))
                .any(|other| !other.resolved.get() && overlap(&other.ranges, &group.ranges));
            if !blocked && !group.is_held.get() {
                return Ok(());
            }
            Box::pin(self.rpc.within(deadline, progress)).await?;
        }
    }

    /// Resolves in-doubt commits after their error was reported, without a time limit.
    pub(super) async fn resolve(
        &self,
        inode: &Rc<Inode>,
        group: &SealedGroup,
        unresolved: Vec<InDoubt>,
    ) {
        for commit in unresolved {
            match commit {
                InDoubt::Home(pg, capability) => {
                    self.cancel_until_resolved(pg.home, pg, &capability).await;
                }
                InDoubt::Participants(descriptor, parts, capability) => {
                    for part in parts {
                        self.commit_until_resolved(inode, group, &descriptor, &part, capability)
                            .await;
                    }
                }
            }
        }
    }

    async fn cancel_until_resolved(
        &self,
        partition: PartitionId,
        pg: PgId,
        capability: &Capability,
    ) {
        // Later writes to the same range wait for this, each until its own deadline.
        let wait = self.rpc.wait_until(self.rpc.deadline());
        for attempt in 0.. {
            match self.cancel(partition, pg, capability).await {
                // An errno means that the partition is lost, so nothing can be committed there any
                // more.
                Ok(_) | Err(Error::Errno { .. }) => break,
                // The commit would be denied too, whenever it arrives.
                Err(error) if error.is(Code::Denied) => break,
                Err(error) => {
                    self.rpc.waiting(wait, Cause::Failed(&error));
                    self.rpc.back_off(attempt).await;
                }
            }
        }
    }

    async fn commit_until_resolved(
        &self,
        inode: &Rc<Inode>,
        group: &SealedGroup,
        descriptor: &PgDescriptor,
        part: &CommitPart,
        capability: Capability,
    ) {
        loop {
            let deadline = self.rpc.deadline();
            let end = self
                .commit(inode, group, descriptor, part, &[], Vec::new(), 0, &capability, deadline)
                .await;
            match end {
                CommitOutcome::Done { .. } => return,
                CommitOutcome::Unknown(_) => {}
                // This attempt has an outcome, but earlier ones may still be in flight.
                CommitOutcome::Rewrite | CommitOutcome::Rejected(_) => break,
            }
        }
        self.cancel_until_resolved(part.partition, descriptor.pg, &capability).await;
    }

    async fn register_all(&self, inode: &Rc<Inode>, fragments: &[Fragment]) -> Result<()> {
        let mut last = None;
        for fragment in fragments {
            let region = inode.region_of(fragment.offset);
            if last.replace(region) != Some(region) {
                self.files.register(inode, region).await?;
            }
        }
        Ok(())
    }
}

/// Removes committed fragments from the group's uncommitted list. Both lists are sorted and
/// disjoint.
fn mark_committed(group: &SealedGroup, fragments: &[Fragment]) {
    let mut left = group.uncommitted.borrow_mut();
    if *left == fragments {
        left.clear();
        return;
    }
    let rest = |fragment: &Fragment| {
        let first = fragments.partition_point(|committed| committed.end() <= fragment.offset);
        let committed = fragments[first..].iter().take_while(|c| c.offset < fragment.end());
        committed.fold(vec![*fragment], |rest, committed| {
            rest.iter().flat_map(|f| without(f, &(committed.offset..committed.end()))).collect()
        })
    };
    *left = left.iter().flat_map(rest).collect();
}

fn without(fragment: &Fragment, gone: &Range<u64>) -> Vec<Fragment> {
    let part = |from: u64, to: u64| {
        let skip = u32::try_from(from - fragment.offset).unwrap_or(u32::MAX);
        let len = u32::try_from(to - from).unwrap_or(u32::MAX);
        Fragment { offset: from, pg_offset: fragment.pg_offset + skip, len }
    };
    if gone.end <= fragment.offset || fragment.end() <= gone.start {
        return vec![*fragment];
    }
    let mut rest = Vec::new();
    if fragment.offset < gone.start {
        rest.push(part(fragment.offset, gone.start));
    }
    if gone.end < fragment.end() {
        rest.push(part(gone.end, fragment.end()));
    }
    rest
}

/// Clips fragments to `base..limit` of the group's data, and rebases them to start at 0.
fn clip(fragments: &[Fragment], base: usize, limit: usize) -> Vec<Fragment> {
    let small = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
    let cut = |f: &Fragment| {
        let (from, to) = (f.pg_offset as usize, (f.pg_offset + f.len) as usize);
        let (begin, end) = (from.max(base), to.min(limit));
        (begin < end).then(|| Fragment {
            offset: f.offset + (begin - from) as u64,
            pg_offset: small(begin - base),
            len: small(end - begin),
        })
    };
    let mut clipped = Vec::with_capacity(fragments.len());
    clipped.extend(fragments.iter().filter_map(cut));
    clipped
}

//! Storing one sealed group: blocks, then home, then the participants; again under another id
//! where one of them refuses it for good.

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bb_erasure::crc32c;
use bb_pgio::{Sealed, Shape, WriteError, chunk_log2_for};
use bb_proto::meta;
use bb_proto::{
    Capability, Code, Failure, Fragment, Kind, NodeId, PartitionId, PgBody, PgDescriptor, PgId,
    RegionIndex, partition_of,
};
use bb_runtime::Buf;
use futures_util::future::join_all;

use super::commit::{End, Part};
use crate::client::Inner;
use crate::error::{Error, Result};
use crate::inode::{Contents, Group, Node, RUN_REGIONS, for_slabs};
use crate::ranges::overlap;
use crate::rpc::Ask;

/// So long a node that had no room for an inline group is given none.
const FULL: Duration = Duration::from_secs(1);

/// One id's worth of a sealed group: everything, unless fewer devices are left than when it was
/// packed.
struct Share {
    fragments: Vec<Fragment>,
    /// Where in the group its data begins.
    base: usize,
    used: usize,
    shape: Shape,
}

/// A commit (or the rest of one) whose outcome is not known when its writer gives up, and a
/// capability of its session.
pub(crate) enum Unresolved {
    Home(PgId, Capability),
    Participants(PgDescriptor, Vec<Part>, Capability),
}

/// Why a group, or a share of it, is not stored.
enum Stop {
    /// Nothing is on record: try again under a new id.
    Again,
    /// The same at once: blocks take what its home had no room for.
    Blocks,
    /// The same, with a smaller shape, because of this: it is what the application hears where
    /// there is no time left.
    Smaller(Error),
    Failed(Error, Vec<Unresolved>),
}

impl Inner {
    /// Stores a group. When it returns, the group is resolved and off the file's list.
    pub async fn store(self: Rc<Self>, node: &Rc<Node>, group: &Rc<Group>) {
        let give_up = self.link.give_up();
        while !group.left.borrow().is_empty() {
            match self.store_share(node, group, give_up).await {
                Ok(()) | Err(Stop::Blocks) => {}
                Err(Stop::Again | Stop::Smaller(_)) if self.rt().now() < give_up => {
                    self.link.back_off(0).await;
                }
                Err(Stop::Smaller(error)) => {
                    give_up_on(node, group, error);
                    break;
                }
                Err(Stop::Again) => {
                    give_up_on(node, group, self.link.timed_out());
                    break;
                }
                Err(Stop::Failed(error, unresolved)) => {
                    give_up_on(node, group, error);
                    self.sealable.notify_all();
                    Box::pin(self.resolve(node, unresolved)).await;
                    break;
                }
            }
        }
        // The next look at the map must find what the overlay shows no longer.
        node.maps.borrow_mut().forget();
        group.resolved.set(true);
        *group.contents.borrow_mut() = None;
        node.groups.borrow_mut().retain(|other| !Rc::ptr_eq(other, group));
        node.progress.notify_all();
        self.sealable.notify_all();
        self.forget_unused(node);
    }

    async fn store_share(
        self: &Rc<Self>,
        node: &Rc<Node>,
        group: &Group,
        give_up: bb_runtime::Instant,
    ) -> std::result::Result<(), Stop> {
        let failed = |error: Error| Stop::Failed(error, Vec::new());
        let share = self.share(group, give_up).await.map_err(failed)?;
        let mut parts = self.parts(node, &share.fragments);
        let partitions = self.link.map().partition_count();
        let record_at = self.record_partition(node.fid);
        // Where the file's record is, a commit registers its regions itself.
        for part in parts.iter().filter(|part| part.partition != record_at) {
            Box::pin(self.register_all(node, &part.fragments)).await.map_err(failed)?;
        }
        let first = node.region_of(share.fragments[0].offset);
        self.writable(node).await.map_err(failed)?;
        let capability = node.write_capability.get();
        let pg = self.session.mint(partition_of(node.fid, first, partitions));
        let fits = share.used <= self.options.inline_bytes_max && share.base == 0;
        let travels = fits && self.takes_inline(pg.home);
        let (descriptor, payload) = if travels {
            let contents = group.contents.borrow();
            let slab = contents.as_ref().map(|c| c.slabs[0].slice(..share.used));
            let bytes = slab.ok_or(Stop::Again)?;
            let len = u32::try_from(share.used).unwrap_or(u32::MAX);
            let body = PgBody::Inline { len, crc: crc32c(&bytes) };
            (PgDescriptor { pg, body }, vec![bytes])
        } else {
            let put = Box::pin(self.put_blocks(node, group, &share, pg, give_up));
            (put.await?, Vec::new())
        };
        #[cfg(feature = "planted")]
        if self.planted(crate::Planted::DropSealedBeforeCommit) {
            group.left.borrow_mut().retain(|f| !share.fragments.contains(f));
        }
        self.wait_for_earlier(node, group, give_up).await.map_err(failed)?;
        // Home is where the first fragment is.
        let home_at = parts.iter().position(|p| p.partition == pg.home).unwrap_or(0);
        let home = parts.swap_remove(home_at);
        let others: Vec<PartitionId> = parts.iter().map(|p| p.partition).collect();
        let is_all = parts.is_empty() && home.fragments == *group.left.borrow();
        let closes = if is_all && home.partition == record_at { group.closes.get() } else { 0 };
        let commit = || {
            self.commit(node, &descriptor, &home, &others, payload, closes, &capability, give_up)
        };
        match bb_runtime::boxed(commit).await {
            End::Done { ended } => {
                done(group, &home.fragments);
                group.closed.set(if ended { closes } else { 0 });
            }
            End::Again => return Err(Stop::Again),
            End::Refused(Error::NoSpace) if travels => {
                self.no_inline_now(pg.home);
                return Err(Stop::Blocks);
            }
            End::Refused(error) => return Err(failed(error)),
            End::Unknown(error) => {
                return Err(Stop::Failed(error, vec![Unresolved::Home(pg, capability)]));
            }
        }
        if parts.is_empty() {
            return Ok(());
        }
        Box::pin(self.commit_parts(node, group, &descriptor, parts, capability, give_up)).await
    }

    /// False while the node of a group's home has no room for inline groups, as it said of another.
    fn takes_inline(&self, home: PartitionId) -> bool {
        let until = self.full_nodes.borrow().get(&self.node_of(home)).copied();
        until.is_none_or(|until| self.rt().now() >= until)
    }

    fn no_inline_now(&self, home: PartitionId) {
        self.full_nodes.borrow_mut().insert(self.node_of(home), self.rt().now() + FULL);
    }

    /// The node that serves a partition; 0 while the map names none.
    fn node_of(&self, partition: PartitionId) -> NodeId {
        self.link.process_of(partition).map_or(NodeId(0), |(node, _)| node)
    }

    async fn commit_parts(
        self: &Rc<Self>,
        node: &Rc<Node>,
        group: &Group,
        descriptor: &PgDescriptor,
        parts: Vec<Part>,
        capability: Capability,
        give_up: bb_runtime::Instant,
    ) -> std::result::Result<(), Stop> {
        let ends = join_all(parts.iter().map(|part| {
            self.commit(node, descriptor, part, &[], Vec::new(), 0, &capability, give_up)
        }))
        .await;
        let (mut failure, mut unknown) = (None, Vec::new());
        for (part, end) in parts.into_iter().zip(ends) {
            match end {
                End::Done { .. } => done(group, &part.fragments),
                // Stays on the list: written again in a new group.
                End::Again => {}
                End::Refused(error) => failure = Some(error),
                End::Unknown(error) => {
                    failure = Some(error);
                    unknown.push(part);
                }
            }
        }
        match failure {
            None => Ok(()),
            Some(error) => {
                let rest = Unresolved::Participants(descriptor.clone(), unknown, capability);
                Err(Stop::Failed(error, vec![rest]))
            }
        }
    }

    /// What goes under the next id: all that is left, if it fits what the cluster can take now.
    async fn share(&self, group: &Group, give_up: bb_runtime::Instant) -> Result<Share> {
        for attempt in 0.. {
            if let Some(geometry) = self.geometry() {
                let left = group.left.borrow();
                let begin = left.iter().map(|f| f.pg_offset as usize).min().unwrap_or(0);
                let end = left.iter().map(|f| (f.pg_offset + f.len) as usize).max().unwrap_or(0);
                let chunk_log2 = chunk_log2_for(end - begin, left.len());
                let full = Shape::full(geometry, chunk_log2);
                let base =
                    if end <= full.data_bytes() { 0 } else { begin & !(full.block_bytes() - 1) };
                let limit = base + full.data_bytes();
                let fragments = clip(&left, base, limit);
                let used = end.min(limit) - base;
                let codec = self.link.map().codec;
                let shape = Shape::fit(geometry, used, chunk_log2).coded(codec);
                return Ok(Share { fragments, base, used, shape });
            }
            if self.rt().now() >= give_up {
                break;
            }
            self.link.back_off(attempt).await;
            self.link.refresh_map().await;
        }
        Err(Error::TooFewDevices)
    }

    /// Fragments by partition, in order.
    fn parts(&self, node: &Node, fragments: &[Fragment]) -> Vec<Part> {
        let count = self.link.map().partition_count();
        let mut parts: Vec<Part> = Vec::new();
        for fragment in fragments {
            let partition = partition_of(node.fid, node.region_of(fragment.offset), count);
            match parts.binary_search_by_key(&partition, |part| part.partition) {
                Ok(at) => parts[at].fragments.push(*fragment),
                Err(at) => parts.insert(at, Part { partition, fragments: vec![*fragment] }),
            }
        }
        parts
    }

    async fn put_blocks(
        self: &Rc<Self>,
        node: &Rc<Node>,
        group: &Group,
        share: &Share,
        pg: PgId,
        give_up: bb_runtime::Instant,
    ) -> std::result::Result<PgDescriptor, Stop> {
        let sealed = self.encode(group, share).await?;
        for attempt in 0.. {
            let capability = node.write_capability.get();
            if capability.session != pg.session {
                return Err(Stop::Again);
            }
            let error = match self.io.write(&capability, pg, &sealed).await {
                Ok(descriptor) => return Ok(descriptor),
                Err(error) => error,
            };
            match &error {
                WriteError::Refused(failure) => {
                    return Err(self.put_refused(failure, pg, give_up).await);
                }
                WriteError::Erasure(_) => return Err(Stop::Failed(error.into(), Vec::new())),
                WriteError::NoSpace { .. } | WriteError::Unreachable => {}
            }
            if self.rt().now() >= give_up {
                return Err(Stop::Failed(error.into(), Vec::new()));
            }
            tracing::debug!(fid = %node.fid, %error, "a group is not written yet");
            self.link.back_off(attempt.max(4)).await;
            self.link.refresh_map().await;
            // Space may have come to fewer devices than this shape needs.
            if self.geometry().is_some_and(|g| g.data() < share.shape.geometry.data()) {
                return Err(Stop::Smaller(error.into()));
            }
        }
        Err(Stop::Again)
    }

    async fn put_refused(
        self: &Rc<Self>,
        failure: &Failure,
        pg: PgId,
        give_up: bb_runtime::Instant,
    ) -> Stop {
        let error = Error::from(failure.clone());
        match failure.kind() {
            Code::BehindHorizon if self.rt().now() < give_up => {
                self.link.saw_tick(bb_proto::Tick(failure.value));
                Stop::Again
            }
            _ if self.recovered(&error, pg.session).await => Stop::Again,
            _ => Stop::Failed(error, Vec::new()),
        }
    }

    /// The blocks of a share: views of the slabs where a block lies in one, copies elsewhere.
    async fn encode(&self, group: &Group, share: &Share) -> std::result::Result<Sealed, Stop> {
        let (shape, block_bytes) = (share.shape, share.shape.block_bytes());
        let view = |index: usize| -> Option<Buf> {
            let contents = group.contents.borrow();
            let Contents { slabs, clean_bytes, .. } = contents.as_ref()?;
            let (from, slab_bytes) = (share.base + index * block_bytes, slabs[0].len());
            let inside =
                from % slab_bytes + block_bytes <= slab_bytes && from + block_bytes <= *clean_bytes;
            let slab = slabs.get(from / slab_bytes).filter(|_| inside)?;
            Some(slab.slice(from % slab_bytes..from % slab_bytes + block_bytes))
        };
        let views: Vec<Option<Buf>> = (0..shape.geometry.data()).map(view).collect();
        let copies = views.iter().filter(|v| v.is_none()).count();
        let sizes = vec![block_bytes; copies + shape.geometry.parity()];
        let mut buffers = self.io.take_buffers(&sizes).await;
        let parity = buffers.split_off(copies);
        let contents = group.contents.borrow();
        let Contents { slabs, clean_bytes, .. } = contents.as_ref().ok_or(Stop::Again)?;
        let slab_bytes = slabs[0].len();
        let copy = |(index, view): (usize, Option<Buf>)| {
            view.or_else(|| {
                let mut buf = buffers.pop()?;
                let from = share.base + index * block_bytes;
                let len = clean_bytes.saturating_sub(from).min(block_bytes);
                for_slabs(slab_bytes, from, len, |slab, at, to| {
                    buf[to..to + at.len()].copy_from_slice(&slabs[slab][at]);
                });
                buf[len..].fill(0);
                Some(buf.freeze())
            })
        };
        let data = views.into_iter().enumerate().filter_map(copy).collect();
        Sealed::new(shape, data, parity).map_err(|e| Stop::Failed(e.into(), Vec::new()))
    }

    /// Rule 3: waits until no earlier group of the file that has bytes in common is without an
    /// outcome. That may take for as long as the earlier one's home is away, and no call waits for
    /// ever: when the time is over this group is given up, of which no commit was sent.
    async fn wait_for_earlier(
        &self,
        node: &Node,
        group: &Group,
        give_up: bb_runtime::Instant,
    ) -> Result<()> {
        #[cfg(feature = "planted")]
        if self.planted(crate::Planted::SkipReorderWait) {
            return Ok(());
        }
        loop {
            let progress = node.progress.notified();
            let blocked = node
                .groups
                .borrow()
                .iter()
                .take_while(|other| !std::ptr::eq(&raw const ***other, group))
                .any(|other| !other.resolved.get() && overlap(&other.ranges, &group.ranges));
            if !blocked {
                return Ok(());
            }
            let left = give_up.since(self.rt().now());
            if left.is_zero() || self.rt().timeout(left, progress).await.is_err() {
                return Err(self.link.timed_out());
            }
        }
    }

    /// After an error was reported: finds out what became of commits, for as long as it takes.
    async fn resolve(self: &Rc<Self>, node: &Rc<Node>, unresolved: Vec<Unresolved>) {
        for commit in unresolved {
            match commit {
                Unresolved::Home(pg, capability) => {
                    self.cancel_at_last(pg.home, pg, &capability).await;
                }
                Unresolved::Participants(descriptor, parts, capability) => {
                    for part in parts {
                        self.commit_at_last(node, &descriptor, &part, capability).await;
                    }
                }
            }
        }
    }

    async fn cancel_at_last(&self, partition: PartitionId, pg: PgId, capability: &Capability) {
        for attempt in 0.. {
            match self.cancel(partition, pg, capability).await {
                // An error number: the partition is lost, and nothing can be committed there any more.
                Ok(_) | Err(Error::Errno { .. }) => break,
                // So is the commit, wherever it is.
                Err(error) if error.is(Code::Denied) => break,
                Err(_) => self.link.back_off(attempt).await,
            }
        }
    }

    async fn commit_at_last(
        self: &Rc<Self>,
        node: &Rc<Node>,
        descriptor: &PgDescriptor,
        part: &Part,
        capability: Capability,
    ) {
        loop {
            let give_up = self.link.give_up();
            let end =
                self.commit(node, descriptor, part, &[], Vec::new(), 0, &capability, give_up).await;
            match end {
                End::Done { .. } => return,
                End::Unknown(_) => {}
                // This one is settled; those of before may still be on their way.
                End::Again | End::Refused(_) => break,
            }
        }
        self.cancel_at_last(part.partition, descriptor.pg, &capability).await;
    }

    async fn register_all(self: &Rc<Self>, node: &Rc<Node>, fragments: &[Fragment]) -> Result<()> {
        let mut last = None;
        for fragment in fragments {
            let region = node.region_of(fragment.offset);
            if last.replace(region) != Some(region) {
                self.register(node, region).await?;
            }
        }
        Ok(())
    }

    /// Registers a region, and those before it in its run, before the first commit there.
    pub async fn register(self: &Rc<Self>, node: &Rc<Node>, region: RegionIndex) -> Result<()> {
        let (run, index) = (region.0 / RUN_REGIONS, region.0 % RUN_REGIONS);
        if node.runs.borrow().get(&run).is_some_and(|regions| index < *regions) {
            return Ok(());
        }
        // Doubling: a file that grows registers ten times in a run, a small one only itself.
        let regions = (index + 1).next_power_of_two();
        loop {
            let capability = node.write_capability.get();
            let session = capability.session;
            let body =
                meta::encode(&meta::FileRegions { capability: (&capability).into(), run, regions });
            match self
                .link
                .ask(self.record_partition(node.fid), &Ask::new(Kind::FileRegions, body))
                .await
            {
                Ok(_) => break,
                Err(error) if self.renewed(&error, node, session).await => {}
                Err(error) => return Err(error),
            }
        }
        let mut runs = node.runs.borrow_mut();
        let known = runs.entry(run).or_default();
        *known = regions.max(*known);
        Ok(())
    }

    /// The partition of the file record.
    pub fn record_partition(&self, fid: bb_proto::Fid) -> PartitionId {
        partition_of(fid, RegionIndex(0), self.link.map().partition_count())
    }
}

/// The group's bytes are lost, and the file has the error.
fn give_up_on(node: &Node, group: &Group, error: Error) {
    node.fail(error);
    group.failed.set(true);
    *group.contents.borrow_mut() = None;
    node.progress.notify_all();
}

/// These fragments of the group are committed. Both lists are in order, and neither overlaps itself.
fn done(group: &Group, fragments: &[Fragment]) {
    let mut left = group.left.borrow_mut();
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

/// The parts of fragments whose bytes lie in `base..limit` of the group, moved to start at 0.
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
    fragments.iter().filter_map(cut).collect()
}

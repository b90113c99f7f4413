//! Packs inline groups into full parity groups on devices, before they exhaust their memory budget.
//!
//! A small flushed write becomes an inline group, whose data is kept in the log and in memory. That
//! is the fastest way to make it durable, but the data cannot stay there. Packing combines many
//! inline groups of one region into one group of full blocks. Data that is overwritten meanwhile
//! keeps its new value. See invariant 9 (sync against writes).

mod compact;

use std::rc::Rc;
use std::time::Duration;

use bb_erasure::Geometry;
use bb_files::FileContext;
use bb_partition::Partition;
use bb_partition::pg::mutation::InlineBytes;
use bb_partition::region::fragment_map::ExtentLocation;
use bb_partition::region::is_packable;
use bb_partition::region::mutation::RegionId;
use bb_partition::rollback::{self, OutdatedGroups};
use bb_pgio::{PgLayout, Sealed};
use bb_proto::{Failure, Fid, Fragment, OpId, PG_DATA_BYTES_MAX, PgId, TruncateEpoch};
use bb_runtime::{Backoff, Buf, BufMut};
use futures_util::stream::{self, StreamExt};

use super::auto::ClusterPressure;
use super::group::{GroupContents, Groups};
use super::group_io::GroupIo;
use super::marks::Marks;
use super::{Partitions, error};

/// Maximum number of groups packed into one. The commit lists each of them.
const GROUPS_MAX: usize = 2048;
/// Maximum number of new groups in flight.
const PACKS_IN_FLIGHT: usize = 2;
/// Initial backoff after a pass that packed nothing although memory is above the high watermark.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// Maximum backoff. It is reached with many small files that each have their own group.
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// A fragment that moves to a new group. Its data is `len` bytes at `from` in `bytes`.
struct PackedFragment {
    pg: PgId,
    offset: u64,
    bytes: InlineBytes,
    from: usize,
    len: usize,
}

/// The fragments of a region that form one new group, in file order.
struct Packing {
    fid: Fid,
    epoch: TruncateEpoch,
    parts: Vec<PackedFragment>,
}

/// Moves buffered data to new groups, by packing and by compaction.
pub(super) struct Packer {
    ctx: FileContext,
    partitions: Rc<dyn Partitions>,
    groups: Rc<Groups>,
    marks: Rc<Marks>,
    pressure: Rc<ClusterPressure>,
}

impl Packer {
    pub(super) fn new(
        ctx: FileContext,
        partitions: Rc<dyn Partitions>,
        groups: Rc<Groups>,
        marks: Rc<Marks>,
        pressure: Rc<ClusterPressure>,
    ) -> Self {
        Self { ctx, partitions, groups, marks, pressure }
    }

    /// Packs whenever inline groups exceed their high watermark. Never returns.
    pub(super) async fn pack_loop(&self) {
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        loop {
            let woken = self.partitions.inline().high_watermark_crossed.notified();
            if !self.partitions.inline().is_above_high_watermark() {
                woken.await;
            }
            if self.pack_round().await > 0 {
                backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
            } else {
                self.ctx.rt.sleep(backoff.pause()).await;
            }
        }
    }

    /// Makes one pass over all regions, starting with those that have the most inline groups.
    /// Returns the number of bytes packed.
    async fn pack_round(&self) -> u64 {
        let min = self.partitions.inline().groups_min;
        let mut regions: Vec<(usize, RegionId, Rc<Partition>)> = Vec::new();
        for partition in self.partitions.all() {
            let candidates = regions_with_small_groups(&partition, min);
            regions
                .extend(candidates.into_iter().map(|(id, count)| (count, id, partition.clone())));
            // There may be many partitions.
            self.ctx.rt.yield_now().await;
        }
        regions.sort_by_key(|(count, id, _)| (std::cmp::Reverse(*count), *id));
        let packing = regions.iter().map(|(_, id, partition)| async move {
            let mut total = 0;
            while self.partitions.inline().is_above_low_watermark() {
                match self.pack(partition, *id, min).await {
                    Ok(0) => break,
                    Ok(bytes) => total += bytes,
                    Err(failure) => {
                        tracing::debug!(fid = %id.fid, %failure, "cannot pack inline groups");
                        break;
                    }
                }
            }
            total
        });
        let packed = stream::iter(packing).buffer_unordered(PACKS_IN_FLIGHT);
        packed.fold(0, |total, bytes| async move { total + bytes }).await
    }

    /// Packs inline groups of a region into one new group. Returns the number of bytes packed, or 0
    /// if there are too few groups.
    async fn pack(
        &self,
        partition: &Rc<Partition>,
        id: RegionId,
        groups_min: usize,
    ) -> Result<u64, Failure> {
        let geometry = self.groups.geometry_for(self.groups.io())?;
        let packing = Packing::collect(partition, id, geometry);
        let Some(packing) = packing.filter(|packing| packing.groups().len() >= groups_min) else {
            return Ok(0);
        };
        self.write_packing(self.groups.io(), partition, &packing, geometry, 0).await
    }

    /// Writes and commits the new group, and returns the size of its data. It may use the devices'
    /// reserve if it takes less space than `freed_bytes`.
    async fn write_packing(
        &self,
        io: &GroupIo,
        partition: &Rc<Partition>,
        packing: &Packing,
        geometry: Geometry,
        freed_bytes: u64,
    ) -> Result<u64, Failure> {
        assert!(packing.parts.len() <= GROUPS_MAX, "one commit lists all packed groups");
        // In a new group, outdated data would no longer be recognized.
        if let Some(outdated) = OutdatedGroups::of(&self.ctx.shared, partition.id())
            && packing.parts.iter().any(|part| outdated.contain(part.pg))
        {
            return Err(rollback::refusal());
        }
        let _moving = self.marks.begin_move(packing.fid).await?;
        let len = packing.len();
        let chunk = self.ctx.shared.chunk.log2_for(len, packing.parts.len());
        let layout = PgLayout::fit(geometry, len, chunk).with_codec(self.ctx.shared.map().codec);
        let takes_bytes = (layout.block_bytes() * layout.geometry.total()) as u64;
        let io = if takes_bytes < freed_bytes { &io.reclaim } else { &io.background };
        let (_permit, data, parity) = self.groups.group_buffers(&layout).await;
        let data = packing.fill(data, layout.block_bytes());
        let sealed = Sealed::new(layout, data, parity).map_err(|e| error::from_write(&e))?;
        self.groups.write_group(io, partition, &sealed, &packing.contents()).await?;
        Ok(len as u64)
    }
}

impl Packing {
    /// Collects as many inline fragments as fill the blocks of one new group.
    fn collect(partition: &Partition, id: RegionId, geometry: Geometry) -> Option<Self> {
        let state = partition.state();
        let region = state.regions.get(id)?;
        let full = PgLayout::full(geometry, 14).data_bytes().min(PG_DATA_BYTES_MAX);
        let (mut parts, mut len) = (Vec::new(), 0);
        for extent in region.fragments().extents(0, u64::MAX) {
            let ExtentLocation::Pg { pg, pg_offset, state: bytes_state } = extent.location else {
                continue;
            };
            let group = state.pgs.get(pg);
            let extent_len = extent.len as usize;
            if group.inline.is_empty() || group.is_split_append() || !is_packable(bytes_state) {
                continue;
            }
            if len + extent_len > full || parts.len() == GROUPS_MAX {
                break;
            }
            len += extent_len;
            parts.push(PackedFragment {
                pg: group.descriptor.pg,
                offset: extent.offset,
                bytes: group.inline.clone(),
                from: pg_offset as usize,
                len: extent_len,
            });
        }
        let capacity = whole_blocks(geometry, len);
        while len > capacity {
            len -= parts.pop()?.len;
        }
        Some(Self { fid: id.fid, epoch: region.epoch(), parts })
    }

    fn len(&self) -> usize {
        self.parts.iter().map(|part| part.len).sum()
    }

    fn groups(&self) -> Vec<PgId> {
        let mut groups: Vec<PgId> = self.parts.iter().map(|part| part.pg).collect();
        groups.sort_unstable();
        groups.dedup();
        groups
    }

    /// Copies the fragments consecutively into the blocks and pads with zeros.
    fn fill(&self, blocks: Vec<BufMut>, block: usize) -> Vec<Buf> {
        let mut parts = self.parts.iter().map(|part| &part.bytes[part.from..part.from + part.len]);
        let mut rest: &[u8] = &[];
        let fill = |mut buffer: BufMut| {
            buffer.set_len(block);
            let mut at = 0;
            while at < block {
                if rest.is_empty() {
                    let Some(next) = parts.next() else { break };
                    rest = next;
                }
                let (now, later) = rest.split_at(rest.len().min(block - at));
                buffer[at..at + now.len()].copy_from_slice(now);
                (at, rest) = (at + now.len(), later);
            }
            buffer[at..].fill(0);
            buffer.freeze()
        };
        blocks.into_iter().map(fill).collect()
    }

    fn contents(&self) -> GroupContents {
        let mut fragments: Vec<Fragment> = Vec::new();
        let mut at = 0;
        for part in &self.parts {
            let len = u32::try_from(part.len).expect("a fragment fits in a group");
            match fragments.last_mut() {
                Some(last) if last.end() == part.offset => last.len += len,
                _ => fragments.push(Fragment { offset: part.offset, pg_offset: at, len }),
            }
            at += len;
        }
        GroupContents {
            fid: self.fid,
            epoch: self.epoch,
            stage: OpId(0),
            packed: self.groups(),
            fragments,
        }
    }
}

/// The regions of the files that have at least `groups_min` inline groups in a partition, each with
/// its file's count.
fn regions_with_small_groups(partition: &Partition, groups_min: usize) -> Vec<(RegionId, usize)> {
    let state = partition.state();
    let regions = |(fid, count)| state.regions.of_file(fid).map(move |id| (id, count));
    state.pgs.inline_counts().files(groups_min).flat_map(regions).collect()
}

/// The largest size up to `len` that fills N blocks of a power-of-two size. Returns `len` if it is
/// so small that the group would be replicated.
fn whole_blocks(geometry: Geometry, len: usize) -> usize {
    let sizes = (12..=20).rev().map(|log2| geometry.data() << log2);
    sizes.into_iter().find(|size| *size <= len).unwrap_or(len)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packed_group_has_full_blocks_if_there_is_enough_data() {
        let geometry = Geometry::new(2, 1).expect("valid");
        let cases = [(5000, 5000), (8192, 8192), (336 << 10, 256 << 10), (3 << 20, 2 << 20)];
        for (len, capacity) in cases {
            assert_eq!(whole_blocks(geometry, len), capacity);
        }
    }
}

//! Compaction: moves the live data of mostly overwritten parity groups into new ones, so that the
//! old groups can be freed. It writes nothing to the backing file system, and includes pinned files.
//!
//! Each partition judges by its own share of a group. A group that spans partitions is freed when
//! all of them have moved their shares.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::ClusterMap;
use bb_partition::Partition;
use bb_partition::region::fragment_map::ExtentLocation;
use bb_partition::region::is_packable;
use bb_partition::region::mutation::RegionId;
use bb_pgio::ReadOptions;
use bb_proto::{Failure, Fid, PgBody, PgDescriptor, PgId};
use futures_util::stream::{self, StreamExt};

use super::{GROUPS_MAX, PackedFragment, Packer, Packing};
use crate::region::prestage::window_of;
use crate::region::sync::copy;

/// Interval between passes.
const PASS_INTERVAL: Duration = Duration::from_millis(200);
/// The interval doubles up to this while passes fail.
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// A file with fewer overwritten bytes in a partition is not worth a new group.
const OVERWRITTEN_BYTES_MIN: u64 = 16 << 10;
const READS_IN_FLIGHT: usize = 8;

/// Live data in a mostly overwritten group.
struct Survivor {
    descriptor: PgDescriptor,
    offset: u64,
    pg_offset: usize,
    len: usize,
}

impl Packer {
    /// Compacts while the engine wants it. Never returns.
    pub(crate) async fn compact_loop(&self) {
        let mut interval = PASS_INTERVAL;
        loop {
            self.ctx.rt.sleep(interval).await;
            if self.pressure.wants_compaction() {
                let is_stuck = self.compact_pass().await;
                interval = if is_stuck { (interval * 2).min(BACKOFF_MAX) } else { PASS_INTERVAL };
            }
        }
    }

    /// Visits each file with mostly overwritten groups. Returns true if some failed and nothing
    /// was moved.
    async fn compact_pass(&self) -> bool {
        let (mut has_moved, mut has_failed) = (false, false);
        for partition in self.partitions.all() {
            let mut after = None;
            while self.pressure.wants_compaction() && partition.serves() {
                let Some((fid, bytes)) = partition.state().pgs.overwritten().next(after) else {
                    break;
                };
                after = Some(fid);
                if bytes >= OVERWRITTEN_BYTES_MIN {
                    match self.compact_file(&partition, fid).await {
                        Ok(bytes) => has_moved |= bytes > 0,
                        Err(failure) => {
                            has_failed = true;
                            tracing::debug!(%fid, %failure, "cannot compact parity groups");
                        }
                    }
                }
                self.ctx.rt.yield_now().await;
            }
        }
        has_failed && !has_moved
    }

    /// Returns the number of bytes moved.
    async fn compact_file(&self, partition: &Rc<Partition>, fid: Fid) -> Result<u64, Failure> {
        let regions: Vec<RegionId> = partition.state().regions.of_file(fid).collect();
        let mut moved = 0;
        for id in regions {
            let mut from = 0;
            while let Some((end, bytes)) = self.compact_once(partition, id, from).await? {
                (from, moved) = (end, moved + bytes);
            }
        }
        Ok(moved)
    }

    /// Moves one group's worth of data at or after `from`. Returns where it ended and its size, or
    /// `None` if there was none.
    async fn compact_once(
        &self,
        partition: &Rc<Partition>,
        id: RegionId,
        from: u64,
    ) -> Result<Option<(u64, u64)>, Failure> {
        let Some(epoch) = partition.state().regions.get(id).map(|region| region.epoch()) else {
            return Ok(None);
        };
        let map = self.ctx.shared.map();
        let first = survivors(partition, id, from, 1).pop();
        let slice = first.and_then(|first| slice_of(&map, &first.descriptor));
        let own = slice.map(|slice| self.groups.io_of(slice));
        let io = own.as_deref().unwrap_or(self.groups.io());
        let geometry = self.groups.geometry_for(io)?;
        let mut survivors = survivors(partition, id, from, window_of(geometry));
        let alike = survivors.iter().take_while(|one| slice_of(&map, &one.descriptor) == slice);
        survivors.truncate(alike.count());
        let Some(end) = survivors.last().map(|last| last.offset + last.len as u64) else {
            return Ok(None);
        };
        let reads = stream::iter(&survivors).map(|survivor| self.read_survivor(id.fid, survivor));
        let results: Vec<_> = reads.buffered(READS_IN_FLIGHT).collect().await;
        // An unreadable group stays where it is, and must not block the others.
        let failure = results.iter().find_map(|result| result.as_ref().err().cloned());
        let packing =
            Packing { fid: id.fid, epoch, parts: results.into_iter().flatten().collect() };
        if let Some(failure) = failure.filter(|_| packing.parts.is_empty()) {
            return Err(failure);
        }
        // A full buffer has only its reserve left. That is safe to use if more comes back.
        let freed_bytes = freed_bytes(partition, &packing);
        Ok(Some((end, self.write_packing(io, partition, &packing, geometry, freed_bytes).await?)))
    }

    async fn read_survivor(
        &self,
        fid: Fid,
        survivor: &Survivor,
    ) -> Result<PackedFragment, Failure> {
        let Survivor { descriptor, offset, pg_offset, len } = survivor;
        let read = self.groups.read(fid, descriptor, *pg_offset, *len, ReadOptions::default());
        let chunks = read.await.map_err(|error| crate::error::from_read(&error))?;
        let mut bytes = vec![0; *len];
        copy(&chunks, *pg_offset, &mut bytes);
        Ok(PackedFragment {
            pg: descriptor.pg,
            offset: *offset,
            bytes: bytes.as_slice().into(),
            from: 0,
            len: *len,
        })
    }
}

/// The slice that holds all blocks of a group, if the cluster has slices. Its data stays there.
fn slice_of<'a>(map: &'a ClusterMap, descriptor: &PgDescriptor) -> Option<&'a str> {
    let PgBody::Blocks { members, .. } = &descriptor.body else { return None };
    let first = map.slice_of(members.first()?.device).filter(|_| map.has_named_slices());
    let is_whole = members.iter().all(|member| map.slice_of(member.device) == first);
    first.filter(|slice| is_whole && map.slices().contains(slice))
}

/// The first `bytes_max` live bytes at or after `from` that are in mostly overwritten groups.
fn survivors(partition: &Partition, id: RegionId, from: u64, bytes_max: u64) -> Vec<Survivor> {
    let (state, mut found, mut left) = (partition.state(), Vec::new(), bytes_max);
    let Some(region) = state.regions.get(id) else { return found };
    for extent in region.fragments().extents(from, u64::MAX) {
        let ExtentLocation::Pg { pg, pg_offset, state: bytes_state } = extent.location else {
            continue;
        };
        let group = state.pgs.get(pg);
        if group.overwritten_bytes() == 0 || !is_packable(bytes_state) {
            continue;
        }
        let len = extent.len.min(u32::try_from(left).unwrap_or(u32::MAX));
        let (descriptor, pg_offset) = (group.descriptor.clone(), pg_offset as usize);
        found.push(Survivor { descriptor, offset: extent.offset, pg_offset, len: len as usize });
        left -= u64::from(len);
        if left == 0 || found.len() == GROUPS_MAX {
            break;
        }
    }
    found
}

/// The device space that the commit of `packing` is certain to free.
fn freed_bytes(partition: &Partition, packing: &Packing) -> u64 {
    let mut moved: BTreeMap<PgId, u64> = BTreeMap::new();
    for part in &packing.parts {
        *moved.entry(part.pg).or_default() += part.len as u64;
    }
    let state = partition.state();
    let emptied = moved.iter().filter_map(|(id, bytes)| {
        state.pgs.find_at_home(*id).filter(|group| group.is_local() && group.live_bytes() <= *bytes)
    });
    emptied.map(|group| group.allocated_bytes()).sum()
}

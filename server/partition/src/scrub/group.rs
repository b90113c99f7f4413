//! Checks one parity group, and reports its defects.
//!
//! Each member verifies its own block, so corruption in transit never counts against a device. Only
//! the data blocks are transferred. Their parity is computed again, and its checksums are compared
//! with those of the parity blocks in the record.
//!
//! A verdict counts only if the record is unchanged afterwards. Home changes the record before it
//! has a block freed, and marks a block as corrupt before it has it rewritten.

use std::time::Duration;

use bb_cluster::{ClusterMap, DeviceState};
use bb_erasure::crc32c;
use bb_pgio::{BlockLayout, Sealed};
use bb_proto::meta::{decode, encode};
use bb_proto::rebuild::ReportCorrupt;
use bb_proto::scrub::{Defect, NoteDefect, ScrubCounts, VerifyBlock, VerifyBlockReply};
use bb_proto::{DeviceId, Fid, GetBlockReply, Kind, PgBody, PgDescriptor, PgId, ServiceClass};
use bb_runtime::{Buf, BufMut, BufPool};
use bb_transport::{CallReply, Outgoing};
use futures_util::future::join_all;

use super::Scrubber;
use super::walk::Walker;
use crate::Partition;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// How long a group is retried. Within this time a dead member has restarted or is marked as down.
const PATIENCE: Duration = Duration::from_secs(15);
/// How long a device is skipped after it has used up the patience.
const SKIP_TIME: Duration = Duration::from_secs(60);

/// What home knows about a group.
#[derive(PartialEq, Eq)]
struct Record {
    fid: Fid,
    descriptor: PgDescriptor,
    /// Bitmap of the members that are marked as corrupt.
    corrupt: u32,
}

impl Record {
    fn of(partition: &Partition, id: PgId) -> Option<Self> {
        let pgs = &partition.state().pgs;
        let pg = pgs.find_at_home(id).filter(|pg| pg.is_live_at_home() && partition.serves())?;
        Some(Self {
            fid: pg.fid,
            descriptor: pg.descriptor.clone(),
            corrupt: pgs.corrupt_members(id),
        })
    }

    const fn is_marked(&self, index: usize) -> bool {
        self.corrupt >> index & 1 == 1
    }
}

/// The result for one block.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Intact,
    Defective(Defect),
    /// The block is marked as corrupt already.
    Known,
    /// The block cannot be checked now.
    Unchecked,
    /// The member gave no verdict, or its data was corrupted in transit.
    NoReply,
}

impl Walker<'_> {
    /// Checks a group and reports its defects. A group that dies meanwhile is not counted.
    pub(super) async fn check_group(&mut self, partition: &Partition, pg: PgId) -> ScrubCounts {
        let scrubber = self.scrubber;
        let rt = &scrubber.env.rt;
        let mut deadline = None;
        while let Some(record) = Record::of(partition, pg) {
            let Ok(Some(layout)) = BlockLayout::of(&record.descriptor.body) else {
                return check_inline(partition, pg);
            };
            self.wait_for(layout.members.iter().map(|member| member.device)).await;
            let turn = scrubber.turn.acquire(1).await;
            let is_last = rt.now() >= *deadline.get_or_insert_with(|| rt.now() + PATIENCE);
            let verdicts = self.examine(&record, &layout).await;
            let is_current = Record::of(partition, pg).as_ref() == Some(&record);
            match verdicts.filter(|_| is_current) {
                Some(verdicts) if is_last || !verdicts.contains(&Verdict::NoReply) => {
                    return self.conclude(partition, &record, &layout, &verdicts).await;
                }
                None if is_last => {
                    let unchecked_blocks = layout.members.len() as u64;
                    return ScrubCounts { groups: 1, unchecked_blocks, ..ScrubCounts::default() };
                }
                _ => drop(turn),
            }
            if is_current {
                rt.sleep(RETRY_INTERVAL).await;
            }
        }
        ScrubCounts::default()
    }

    /// Gets a verdict on each block. Returns `None` if there are no spare buffers.
    async fn examine(&mut self, record: &Record, layout: &BlockLayout<'_>) -> Option<Vec<Verdict>> {
        let scrubber = self.scrubber;
        let (map, began) = (scrubber.env.shared.map(), scrubber.env.rt.now());
        let (geometry, block_bytes) = (layout.pg_layout.geometry, layout.pg_layout.block_bytes());
        let first_verdict = |index: usize| {
            let device = layout.members[index].device;
            let is_skipped = self.skipped.get(&device).is_some_and(|until| began < *until);
            match (record.is_marked(index), is_online(&map, device) && !is_skipped) {
                (true, _) => Verdict::Known,
                (false, true) => Verdict::NoReply,
                (false, false) => Verdict::Unchecked,
            }
        };
        let mut verdicts: Vec<Verdict> = (0..geometry.total()).map(first_verdict).collect();
        let asked: Vec<usize> =
            (0..geometry.total()).filter(|index| verdicts[*index] == Verdict::NoReply).collect();
        let checks_parity =
            geometry.parity() > 0 && (0..geometry.data()).all(|index| asked.contains(&index));
        let count = if checks_parity { geometry.total() } else { 0 };
        let mut sinks = spare_buffers(&scrubber.env.pool, count, block_bytes)?;
        let parity = sinks.split_off(geometry.data().min(count));
        let (pg, mut sinks) = (record.descriptor.pg, sinks.into_iter());
        let calls = asked.iter().map(|index| scrubber.verify(pg, layout, *index, sinks.next()));
        let replies = join_all(calls).await;
        let (mut data, mut is_busy) = (Vec::new(), false);
        for (index, reply) in asked.into_iter().zip(replies) {
            self.charge(layout.members[index].device, block_bytes as u64, began);
            let Some((reply, payload)) = reply else { continue };
            is_busy |= reply.busy;
            verdicts[index] = match reply.defect {
                Some(_) => Verdict::Defective(reply.defect()),
                None => Verdict::Intact,
            };
            data.extend(payload.filter(|_| reply.defect.is_none()).map(BufMut::freeze));
        }
        if data.len() == geometry.data() {
            check_parity(layout, data, parity, &mut verdicts);
        }
        if is_busy {
            self.yield_to_foreground(began);
        }
        Some(verdicts)
    }

    /// Reports the defects, and counts the verdicts.
    async fn conclude(
        &mut self,
        partition: &Partition,
        record: &Record,
        layout: &BlockLayout<'_>,
        verdicts: &[Verdict],
    ) -> ScrubCounts {
        let mut counts = ScrubCounts { groups: 1, ..ScrubCounts::default() };
        for (index, (member, verdict)) in layout.members.iter().zip(verdicts).enumerate() {
            let verdict = match *verdict {
                Verdict::Defective(defect) => {
                    self.scrubber.report(partition, record, (index, member.device), defect).await
                }
                verdict => verdict,
            };
            match verdict {
                Verdict::Intact => {}
                Verdict::Known => counts.known_corrupt_blocks += 1,
                Verdict::Defective(defect) => {
                    counts.corrupt_blocks += 1;
                    counts.wrong_parity_blocks += u64::from(defect == Defect::WrongParity);
                }
                Verdict::Unchecked | Verdict::NoReply => {
                    if verdict == Verdict::NoReply {
                        self.skipped.insert(member.device, self.scrubber.env.rt.now() + SKIP_TIME);
                    }
                    counts.unchecked_blocks += 1;
                    continue;
                }
            }
            counts.blocks += 1;
            counts.bytes += layout.pg_layout.block_bytes() as u64;
        }
        counts
    }
}

impl Scrubber {
    /// Asks a member for its verdict, and for the block if there is a `sink`.
    async fn verify(
        &self,
        pg: PgId,
        layout: &BlockLayout<'_>,
        index: usize,
        sink: Option<BufMut>,
    ) -> Option<(VerifyBlockReply, Option<BufMut>)> {
        let (member, wants_payload) = (layout.members[index], sink.is_some());
        let verify = VerifyBlock {
            pg: pg.into(),
            index: u32::try_from(index).ok()?,
            crc: member.crc,
            block_log2: layout.pg_layout.block_log2.into(),
            chunk_log2: layout.pg_layout.chunk_log2.into(),
            wants_payload,
        };
        let reply =
            self.call_member(member.device, Kind::VerifyBlock, encode(&verify), sink).await?;
        Some((decode(&reply.body).ok()?, reply.payload.filter(|_| wants_payload)))
    }

    async fn call_member(
        &self,
        device: DeviceId,
        kind: Kind,
        body: Vec<u8>,
        sink: Option<BufMut>,
    ) -> Option<CallReply> {
        let (address, fence) = self.env.shared.device_owner(device)?;
        let request = Outgoing::new(kind, ServiceClass::Background, CALL_TIMEOUT, body);
        self.env.caller.call(&address, Outgoing { sink, ..request.to(device.0, fence) }).await.ok()
    }

    /// Has the member log a defect, and home repair it. Returns the verdict to count.
    async fn report(
        &self,
        partition: &Partition,
        record: &Record,
        (index, device): (usize, DeviceId),
        defect: Defect,
    ) -> Verdict {
        let (env, pg) = (&self.env, record.descriptor.pg);
        let number = u32::try_from(index).unwrap_or(u32::MAX);
        let note = NoteDefect {
            pg: pg.into(),
            index: number,
            fid: record.fid.into(),
            defect: defect as i32,
        };
        if self.call_member(device, Kind::NoteDefect, encode(&note), None).await.is_none() {
            let (fid, defect) = (record.fid, defect.text());
            tracing::warn!(id = %device, %pg, index, %fid, defect, "found a corrupt block");
        }
        let wrong_parity = defect == Defect::WrongParity;
        let report = ReportCorrupt { pg: pg.into(), index: number, device: device.0, wrong_parity };
        let deadline = env.rt.now() + PATIENCE;
        while env.rt.now() < deadline {
            // The repair of another member changes the descriptor too, so compare only this one.
            let member = |record: &Record| record.descriptor.members().get(index).copied();
            let is_open = Record::of(partition, pg).is_some_and(|now| {
                member(&now) == member(record) && (wrong_parity || !now.is_marked(index))
            });
            // The block is gone or replaced, or another report came first.
            if !is_open {
                return Verdict::Defective(defect);
            }
            let class = ServiceClass::Reclaim;
            let request = Outgoing::new(Kind::ReportCorrupt, class, CALL_TIMEOUT, encode(&report));
            if env.shared.call_primary(&env.rt, &*env.caller, pg.home, request).await.is_ok() {
                return Verdict::Defective(defect);
            }
            env.rt.sleep(RETRY_INTERVAL).await;
        }
        Verdict::Unchecked
    }
}

fn is_online(map: &ClusterMap, device: DeviceId) -> bool {
    map.device(device)
        .is_some_and(|entry| entry.state() == DeviceState::Active && map.is_active(entry.node))
}

/// Allocates all buffers or none, and only while the pool is mostly free. See invariant 14 (no
/// deadlock when full).
fn spare_buffers(pool: &BufPool, count: usize, bytes: usize) -> Option<Vec<BufMut>> {
    let stats = pool.stats();
    if pool.is_waited_for() || stats.used_bytes > stats.total_bytes / 2 {
        return None;
    }
    (0..count).map(|_| pool.try_alloc(bytes)).collect()
}

/// Computes the parity of `data`, which are all data blocks, and corrects the verdicts.
fn check_parity(
    layout: &BlockLayout<'_>,
    data: Vec<Buf>,
    parity: Vec<BufMut>,
    verdicts: &mut [Verdict],
) {
    let data_blocks = data.len();
    let Ok(sealed) = Sealed::new(layout.pg_layout, data, parity) else {
        // This build lacks the group's erasure code.
        let intact = verdicts[data_blocks..].iter_mut().filter(|v| **v == Verdict::Intact);
        return intact.for_each(|verdict| *verdict = Verdict::Unchecked);
    };
    let differs = |index: &usize| {
        let chunk_crcs = sealed.chunk_crcs(*index).to_vec();
        crc32c(&GetBlockReply { chunk_crcs }.encode()) != layout.members[*index].crc
    };
    if let Some(index) = (0..data_blocks).find(differs) {
        verdicts[index] = Verdict::NoReply;
        return;
    }
    for index in (data_blocks..verdicts.len()).filter(differs) {
        // This takes precedence over other defects: no repair could match the recorded checksum.
        if !matches!(verdicts[index], Verdict::Unchecked | Verdict::NoReply) {
            verdicts[index] = Verdict::Defective(Defect::WrongParity);
        }
    }
}

/// Checks the primary's copy of an inline group. The log's own checksums protect it on the device,
/// so this detects only corruption in memory, which checkpoints and backfills would pass on.
fn check_inline(partition: &Partition, id: PgId) -> ScrubCounts {
    let state = partition.state();
    let mut counts = ScrubCounts { groups: 1, ..ScrubCounts::default() };
    let Some(pg) = state.pgs.find_at_home(id) else { return counts };
    match pg.descriptor.body {
        PgBody::Inline { crc, .. } if crc32c(&pg.inline) != crc => {
            tracing::error!(pg = %id, fid = %pg.fid, "inline data is corrupt; rewrite the file");
            counts.corrupt_inline_groups = 1;
        }
        PgBody::Inline { .. } => counts.bytes = pg.inline.len() as u64,
        // The geometry is invalid.
        PgBody::Blocks { .. } => counts.unchecked_blocks = pg.member_count().into(),
    }
    counts
}

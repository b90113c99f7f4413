//! The general read path, including degraded reads: fetches chunks from their members, and
//! reconstructs unavailable ones from the other blocks.

use std::collections::BTreeMap;
use std::ops::Range;

use bb_erasure::{codec, crc32c_chunks};
use bb_mutants::Mutant;
use bb_proto::{Capability, DeviceId, Member, PgId};
use bb_runtime::{Buf, BufMut, Instant};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::hedged::HedgedRead;
use super::home::HomeAnswer;
use crate::ReadError;
pub use crate::get::BlockChunks;
use crate::get::Miss;
use crate::io::{DeviceRoute, PgIo};
use crate::layout::BlockLayout;

/// Options for a read.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReadOptions {
    /// Treat a member that does not hold its block as missing. Set this only after the home
    /// partition has confirmed the descriptor. Until then the fragment map may be stale (invariant
    /// 4, block identity).
    pub stale_is_missing: bool,
    /// Fail at once if too few members reply, instead of waiting for them.
    pub is_optional: bool,
}

impl ReadOptions {
    /// For a caller that can do without the data, or has another source of it.
    pub const OPTIONAL: Self = Self { stale_is_missing: false, is_optional: true };
}

/// The problems that a successful read encountered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadReport {
    /// Blocks that were reconstructed, in whole or in part.
    pub reconstructed: u32,
    /// Members whose block was missing or corrupt, for repair.
    pub suspects: Vec<DeviceId>,
}

impl ReadReport {
    /// Merges the report of another read.
    pub fn add(&mut self, other: Self) {
        self.reconstructed += other.reconstructed;
        self.suspects.extend(other.suspects);
    }
}

/// A slow request that the caller of [`PgIo::hedge_read`] is still waiting for.
#[derive(Clone, Copy)]
pub(crate) struct SlowRequest {
    /// Index of its block.
    pub index: usize,
    /// When it was sent.
    pub began: Instant,
}

/// The state of each block during one read attempt.
pub(crate) struct ReadAttempt<'a> {
    pub io: &'a PgIo,
    pub capability: &'a Capability,
    pub pg: PgId,
    pub layout: &'a BlockLayout<'a>,
    pub options: ReadOptions,
    /// The data received, by block index. A block may be fetched twice: once for the caller and
    /// once for a reconstruction.
    pub held: BTreeMap<usize, Vec<(Range<u16>, Buf)>>,
    pub missed: BTreeMap<usize, Miss>,
}

/// Why an attempt ended without a result.
pub(crate) enum AttemptError {
    /// Members are unresponsive. Retry later.
    Retry,
    /// Out of buffers. Release all of them, then allocate everything for a reconstruction at once.
    Buffers,
    Final(ReadError),
}

impl PgIo {
    /// Reads the chunks in `wants`, which must name each block at most once, and returns them in
    /// that order. Reconstructs missing chunks as long as N blocks of the group are available.
    /// With fewer, it asks home whether a rebuild has changed the members.
    ///
    /// # Errors
    /// [`ReadError`]. Corrupt data is never returned.
    pub(crate) async fn gather(
        &self,
        capability: &Capability,
        pg: PgId,
        layout: &BlockLayout<'_>,
        wants: &[BlockChunks],
        options: ReadOptions,
    ) -> Result<(Vec<Buf>, ReadReport), ReadError> {
        let valid = |w: &BlockChunks| {
            w.index < layout.members.len()
                && w.chunks.start < w.chunks.end
                && w.chunks.end <= layout.chunks()
        };
        if !wants.iter().all(valid) {
            return Err(ReadError::Descriptor("chunk range exceeds the block".into()));
        }
        let deadline = self.rt.now() + self.limits.operation_timeout;
        let mut short_of_buffers = false;
        let mut moved: Option<Vec<Member>> = None;
        for round in 0.. {
            let members = moved.take();
            let layout =
                &BlockLayout { members: members.as_deref().unwrap_or(layout.members), ..*layout };
            let map = self.view.map();
            if layout.members.iter().any(|member| map.device(member.device).is_none()) {
                // The group's writer or home had a newer cluster map.
                self.view.refresh().await;
            }
            let (held, missed) = (BTreeMap::new(), BTreeMap::new());
            let mut attempt =
                ReadAttempt { io: self, capability, pg, layout, options, held, missed };
            let result = if short_of_buffers {
                attempt.rebuild_all(wants).await
            } else {
                attempt.run(wants, None).await
            };
            let has_absent =
                attempt.missed.values().any(|miss| !matches!(miss, Miss::Unresponsive));
            drop(attempt);
            let lost = match result {
                Ok(done) => return Ok(done),
                Err(AttemptError::Final(error @ ReadError::Lost { .. })) => Some(error),
                Err(AttemptError::Final(error)) => return Err(error),
                Err(AttemptError::Buffers) => {
                    (short_of_buffers, moved) = (true, members);
                    continue;
                }
                Err(AttemptError::Retry) => None,
            };
            let answer = if (lost.is_some() || has_absent) && !Mutant::TrustOldStub.is_active() {
                Box::pin(self.ask_home(pg, layout.members)).await
            } else {
                HomeAnswer::Unchanged
            };
            match (answer, lost) {
                (HomeAnswer::Unchanged, Some(error)) => return Err(error),
                (HomeAnswer::Moved(new), _) => moved = Some(new),
                _ if options.is_optional || self.rt.now() >= deadline => break,
                _ => {
                    moved = members;
                    self.view.obstructed(deadline, crate::Obstacle::TooFewReplies);
                    self.back_off(round).await;
                    self.view.refresh().await;
                }
            }
        }
        Err(ReadError::Unreachable)
    }

    /// Hedges a slow request by reconstructing its chunks from other blocks. Returns `None` if that
    /// would need another attempt or a wait for buffers.
    pub(crate) async fn hedge_read(
        &self,
        capability: &Capability,
        pg: PgId,
        layout: &BlockLayout<'_>,
        wants: &[BlockChunks],
        options: ReadOptions,
        awaited: SlowRequest,
    ) -> Result<Option<ReadOutput>, ReadError> {
        let (held, missed) = (BTreeMap::new(), BTreeMap::new());
        let mut attempt = ReadAttempt { io: self, capability, pg, layout, options, held, missed };
        match attempt.run(wants, Some(awaited)).await {
            Ok(done) => Ok(Some(done)),
            // Only the general path decides that a group is lost, because it asks home first.
            Err(
                AttemptError::Retry
                | AttemptError::Buffers
                | AttemptError::Final(ReadError::Lost { .. }),
            ) => Ok(None),
            Err(AttemptError::Final(error)) => Err(error),
        }
    }
}

/// Memory for a reconstruction.
enum Buffers {
    /// Buffers for all sources, followed by those for all results.
    All(Vec<BufMut>),
    /// Buffers for some of the results. The rest must be available without waiting.
    Outputs(Vec<BufMut>),
}

pub(crate) type ReadOutput = (Vec<Buf>, ReadReport);

impl<'a> ReadAttempt<'a> {
    /// Reads from the members directly, and reconstructs the blocks of missing or slow ones.
    async fn run(
        &mut self,
        wants: &'a [BlockChunks],
        awaited: Option<SlowRequest>,
    ) -> Result<ReadOutput, AttemptError> {
        let is_awaited = |want: &&BlockChunks| awaited.is_some_and(|a| a.index == want.index);
        let (requested, wanted): (Vec<&BlockChunks>, Vec<&BlockChunks>) =
            wants.iter().partition(is_awaited);
        let (unavailable, available): (Vec<&BlockChunks>, Vec<&BlockChunks>) =
            wanted.into_iter().partition(|want| self.should_skip(want.index));
        let mut sizes: Vec<usize> = available.iter().map(|want| want.bytes(self.layout)).collect();
        if let Some(range) =
            unavailable.first().map(|_| covering_range(unavailable.iter().copied()))
        {
            // Blocks known to be missing are reconstructed from the start, so allocate for that
            // now.
            let bytes = usize::from(range.end - range.start) << self.layout.pg_layout.chunk_log2;
            sizes.extend(vec![bytes; self.sources(&available, &range) + unavailable.len()]);
        }
        let (mut sinks, _permit) = self.io.take_for_read(&sizes).await;
        let mut spare = sinks.split_off(available.len());
        let mut hedged_read = HedgedRead::new(wants);
        hedged_read.outputs = spare.split_off(spare.len().saturating_sub(unavailable.len()));
        hedged_read.sources = spare;
        for (want, awaited) in requested.into_iter().zip(&awaited) {
            Self::track_external(&mut hedged_read, want.clone(), awaited);
        }
        for (want, sink) in available.into_iter().zip(sinks) {
            self.io.read_hedges.earn();
            self.io.count(|stats| stats.gets += 1);
            self.launch(&mut hedged_read, want.clone(), sink);
        }
        match self.run_hedged(&mut hedged_read).await {
            // Mutant: wait below for the missing buffers while holding these blocks.
            Err(AttemptError::Buffers) if Mutant::HoldAndWait.is_active() => {}
            result => result?,
        }
        let (outputs, hedged) = (std::mem::take(&mut hedged_read.outputs), hedged_read.hedged);
        drop(hedged_read);
        let lost: Vec<BlockChunks> =
            wants.iter().filter(|w| self.find(w.index, &w.chunks).is_none()).cloned().collect();
        let slow = lost.iter().any(|want| !self.missed.contains_key(&want.index));
        let mut out = BTreeMap::new();
        if !lost.is_empty() {
            let range = covering_range(&lost);
            let missing: Vec<usize> = lost.iter().map(|w| w.index).collect();
            let blocks = self.reconstruct(&missing, &range, Buffers::Outputs(outputs)).await?;
            for (want, block) in lost.iter().zip(blocks) {
                out.insert(want.index, self.slice_chunks(&block, &range, &want.chunks));
            }
        }
        if hedged && slow {
            self.io.count(|stats| stats.hedges_won += 1);
        }
        let reconstructed = u32::try_from(lost.len()).unwrap_or(u32::MAX);
        let take =
            |w: &BlockChunks| self.find(w.index, &w.chunks).or_else(|| out.get(&w.index).cloned());
        let bufs: Option<Vec<Buf>> = wants.iter().map(take).collect();
        Ok((bufs.ok_or(AttemptError::Retry)?, self.report(reconstructed)))
    }

    /// True if the member should be skipped. Either the map shows its node as down or its device as
    /// failed, or it was unresponsive recently and enough other blocks are available.
    fn should_skip(&mut self, index: usize) -> bool {
        let device = self.layout.members[index].device;
        let miss = match self.io.route(device) {
            DeviceRoute::Failed => Miss::Lost,
            DeviceRoute::Offline => Miss::Offline,
            DeviceRoute::At(..) => {
                let (map, now) = (self.io.view.map(), self.io.rt.now());
                if !self.io.devices.is_unresponsive(&map, device, now) || !self.can_spare() {
                    return false;
                }
                Miss::Unresponsive
            }
        };
        self.missed.insert(index, miss);
        true
    }

    /// True if the group can tolerate one more missing member.
    fn can_spare(&self) -> bool {
        let (map, now) = (self.io.view.map(), self.io.rt.now());
        let healthy = (0..self.layout.members.len()).filter(|index| {
            let device = self.layout.members[*index].device;
            matches!(self.io.route(device), DeviceRoute::At(..))
                && !self.io.devices.is_unresponsive(&map, device, now)
                && !self.missed.contains_key(index)
        });
        healthy.count() >= self.layout.pg_layout.geometry.data()
    }

    /// The number of extra blocks that a reconstruction of `range` must fetch.
    fn sources(&self, requested: &[&BlockChunks], range: &Range<u16>) -> usize {
        let covers = |have: &Range<u16>| have.start <= range.start && range.end <= have.end;
        let have = requested.iter().filter(|want| covers(&want.chunks)).count();
        self.layout.pg_layout.geometry.data().saturating_sub(have)
    }

    /// Reconstructs with buffers for N sources and all wanted blocks. They are allocated together
    /// while no other buffer is held.
    async fn rebuild_all(&mut self, wants: &[BlockChunks]) -> Result<ReadOutput, AttemptError> {
        for index in 0..self.layout.members.len() {
            match self.io.route(self.layout.members[index].device) {
                DeviceRoute::At(..) => continue,
                DeviceRoute::Offline => self.missed.insert(index, Miss::Offline),
                DeviceRoute::Failed => self.missed.insert(index, Miss::Lost),
            };
        }
        let range = covering_range(wants);
        let bytes = usize::from(range.end - range.start) << self.layout.pg_layout.chunk_log2;
        let sources = self.layout.pg_layout.geometry.data();
        let sizes = vec![bytes; sources + wants.len()];
        let (buffers, _permit) = self.io.take_for_read(&sizes).await;
        let missing: Vec<usize> = wants.iter().map(|w| w.index).collect();
        let blocks = self.reconstruct(&missing, &range, Buffers::All(buffers)).await?;
        let cut =
            |(want, block): (&BlockChunks, Buf)| self.slice_chunks(&block, &range, &want.chunks);
        let bufs = wants.iter().zip(blocks).map(cut).collect();
        let reconstructed = wants.iter().filter(|w| !self.held.contains_key(&w.index)).count();
        Ok((bufs, self.report(u32::try_from(reconstructed).unwrap_or(u32::MAX))))
    }

    /// Reconstructs the chunks `range` of the blocks `missing` from N other blocks.
    async fn reconstruct(
        &mut self,
        missing: &[usize],
        range: &Range<u16>,
        buffers: Buffers,
    ) -> Result<Vec<Buf>, AttemptError> {
        let geometry = self.layout.pg_layout.geometry;
        let bytes = usize::from(range.end - range.start) << self.layout.pg_layout.chunk_log2;
        let have = (0..geometry.total()).filter(|i| self.find(*i, range).is_some()).count();
        let need = geometry.data().saturating_sub(have);
        // The remaining members, data blocks first, because those need no decoding.
        let mut others: Vec<BlockChunks> = (0..geometry.total())
            .filter(|i| self.find(*i, range).is_none() && !self.missed.contains_key(i))
            .map(|index| BlockChunks { index, chunks: range.clone() })
            .collect();
        if others.len() < need {
            return Err(self.too_few());
        }
        // Recently unresponsive members come last.
        let (map, now) = (self.io.view.map(), self.io.rt.now());
        others.sort_by_key(|want| {
            let device = self.layout.members[want.index].device;
            (self.io.devices.is_unresponsive(&map, device, now), want.index)
        });
        others.reverse();
        let (buffers, mut outputs) = match buffers {
            Buffers::All(mut all) => {
                let outputs = all.split_off(all.len() - missing.len());
                (all, outputs)
            }
            Buffers::Outputs(mut outputs) => {
                outputs.retain(|output| output.capacity() >= bytes);
                outputs.truncate(missing.len());
                let sizes = vec![bytes; need + missing.len() - outputs.len()];
                let mut taken = match self.io.try_buffers(&sizes) {
                    Some(taken) => taken,
                    None if Mutant::HoldAndWait.is_active() => self.io.take_buffers(&sizes).await,
                    None => return Err(AttemptError::Buffers),
                };
                outputs.extend(taken.split_off(need));
                (taken, outputs)
            }
        };
        let first = (0..need).filter_map(|_| others.pop()).zip(buffers).collect();
        self.fetch(first, &mut others, need).await;
        self.check_final()?;
        let held: BTreeMap<usize, Buf> = (0..geometry.total())
            .filter_map(|index| Some((index, self.find(index, range)?)))
            .collect();
        if held.len() < geometry.data() {
            return Err(self.too_few());
        }
        let present: Vec<Option<&[u8]>> =
            (0..geometry.total()).map(|i| held.get(&i).map(|b| &b[..])).collect();
        let wanted: Vec<usize> =
            missing.iter().copied().filter(|i| !held.contains_key(i)).collect();
        outputs.truncate(wanted.len());
        for output in &mut outputs {
            output.set_len(bytes);
        }
        let mut sinks: Vec<&mut [u8]> = outputs.iter_mut().map(|b| &mut b[..]).collect();
        codec(self.layout.pg_layout.codec)
            .and_then(|code| code.reconstruct(geometry, &present, &wanted, &mut sinks))
            .map_err(|error| AttemptError::Final(error.into()))?;
        let mut computed: BTreeMap<usize, Buf> =
            wanted.into_iter().zip(outputs.into_iter().map(BufMut::freeze)).collect();
        for (index, block) in &computed {
            self.check_computed(*index, range, block)?;
        }
        let take = |i: &usize| computed.remove(i).or_else(|| held.get(i).cloned());
        missing.iter().map(take).collect::<Option<Vec<Buf>>>().ok_or(AttemptError::Retry)
    }

    /// Checks a fully reconstructed block against the writer's checksum. A mismatch means that one
    /// of the sources was written wrong.
    fn check_computed(
        &self,
        index: usize,
        range: &Range<u16>,
        block: &Buf,
    ) -> Result<(), AttemptError> {
        if *range != (0..self.layout.chunks()) {
            return Ok(());
        }
        let crcs: Vec<u32> = crc32c_chunks(block, 1 << self.layout.pg_layout.chunk_log2).collect();
        if crate::sealed::member_crc(&crcs) == self.layout.members[index].crc {
            return Ok(());
        }
        let parity = self.layout.pg_layout.geometry.parity();
        Err(AttemptError::Final(ReadError::Lost { missing: parity + 1, parity }))
    }

    /// Fetches `first`, replacing each failure with the next of `spare`, until `enough` have
    /// arrived.
    async fn fetch(
        &mut self,
        first: Vec<(BlockChunks, BufMut)>,
        spare: &mut Vec<BlockChunks>,
        enough: usize,
    ) {
        let (io, capability, pg, layout) = (self.io, self.capability, self.pg, self.layout);
        let get = |want: BlockChunks, sink| async move {
            let result = io.get(capability, pg, layout, &want, sink).await;
            (want, result)
        };
        let mut gets: FuturesUnordered<_> =
            first.into_iter().map(|(want, sink)| get(want, sink)).collect();
        let mut got = 0;
        while let Some((want, result)) = gets.next().await {
            match result {
                Ok(buf) => {
                    got += 1;
                    self.held.entry(want.index).or_default().push((want.chunks, buf));
                }
                Err(miss) => {
                    self.missed.insert(want.index, miss);
                    if let Some(next) = spare.pop()
                        && let Some(sink) = io.pool.try_alloc(next.bytes(layout))
                    {
                        gets.push(get(next, sink));
                    }
                }
            }
            if got == enough {
                return;
            }
        }
    }

    pub(crate) fn find(&self, index: usize, range: &Range<u16>) -> Option<Buf> {
        let held = self.held.get(&index)?;
        let covers = |have: &Range<u16>| have.start <= range.start && range.end <= have.end;
        let (have, buf) = held.iter().find(|(have, _)| covers(have))?;
        Some(self.slice_chunks(buf, have, range))
    }

    fn slice_chunks(&self, buf: &Buf, from: &Range<u16>, to: &Range<u16>) -> Buf {
        let at = |chunk: u16| usize::from(chunk - from.start) << self.layout.pg_layout.chunk_log2;
        buf.slice(at(to.start)..at(to.end))
    }

    pub(crate) fn check_final(&self) -> Result<(), AttemptError> {
        for miss in self.missed.values() {
            match miss {
                Miss::Final(failure) => {
                    return Err(AttemptError::Final(ReadError::Refused(failure.clone())));
                }
                Miss::Stale if !self.options.stale_is_missing => {
                    return Err(AttemptError::Final(ReadError::Stale));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// The outcome when too few blocks are available. It is final if more are lost than parity can
    /// reconstruct.
    fn too_few(&self) -> AttemptError {
        let lost = |miss: &&Miss| matches!(miss, Miss::Lost | Miss::Stale);
        let missing = self.missed.values().filter(lost).count();
        let parity = self.layout.pg_layout.geometry.parity();
        if missing > parity {
            return AttemptError::Final(ReadError::Lost { missing, parity });
        }
        AttemptError::Retry
    }

    /// Builds the report of a successful attempt and updates the statistics.
    fn report(&self, reconstructed: u32) -> ReadReport {
        self.io.count(|stats| stats.reconstructed += u64::from(reconstructed));
        // An offline or unresponsive member may still have its block.
        let suspects = self
            .missed
            .iter()
            .filter(|(_, miss)| matches!(miss, Miss::Lost | Miss::Stale))
            .map(|(index, _)| self.layout.members[*index].device);
        ReadReport { reconstructed, suspects: suspects.collect() }
    }
}

/// The smallest range of chunks that covers all of `wants`.
pub(crate) fn covering_range<'a>(wants: impl IntoIterator<Item = &'a BlockChunks>) -> Range<u16> {
    let mut wants = wants.into_iter().map(|want| want.chunks.clone());
    let first = wants.next().unwrap_or(0..0);
    wants.fold(first, |all, next| all.start.min(next.start)..all.end.max(next.end))
}

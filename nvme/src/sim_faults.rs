//! The faults of a simulated disk: their kinds, rates and counts.

use std::collections::{BTreeMap, VecDeque};

/// A kind of disk fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FaultKind {
    /// A crash left only some blocks of a write.
    TornWrite,
    /// A power cut lost a completed write that was not flushed.
    LostUnflushed,
    /// A write was acknowledged, even as durable, and never reached the medium.
    LostWrite,
    /// A write was acknowledged and landed at another aligned offset.
    MisdirectedWrite,
    /// A bit flipped at rest.
    BitRot,
    /// A read failed.
    ReadError,
    /// A write failed; any part of it may have landed.
    WriteError,
    /// A write failed with ENOSPC, as for a file on a full file system. Any part of it may have
    /// landed.
    NoSpace,
    /// An operation took many times as long as usual.
    Slow,
    /// An operation hung until the disk was released.
    Stall,
    /// An operation was issued to a removed disk.
    Removed,
    /// A flush failed, which fails the device.
    FailedFlush,
}

impl FaultKind {
    /// All kinds, so that a simulator can check that each has occurred.
    pub const ALL: [Self; 12] = [
        Self::TornWrite,
        Self::LostUnflushed,
        Self::LostWrite,
        Self::MisdirectedWrite,
        Self::BitRot,
        Self::ReadError,
        Self::WriteError,
        Self::NoSpace,
        Self::Slow,
        Self::Stall,
        Self::Removed,
        Self::FailedFlush,
    ];
}

/// How often each kind of fault occurred.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FaultCounts {
    counts: BTreeMap<FaultKind, u64>,
}

impl FaultCounts {
    /// How often `kind` occurred.
    pub fn get(&self, kind: FaultKind) -> u64 {
        self.counts.get(&kind).copied().unwrap_or(0)
    }

    /// Adds the counts of another disk.
    pub fn add(&mut self, other: &Self) {
        for (kind, count) in &other.counts {
            *self.counts.entry(*kind).or_default() += count;
        }
    }

    /// The kinds that occurred, with their counts, in a fixed order.
    pub fn iter(&self) -> impl Iterator<Item = (FaultKind, u64)> + '_ {
        self.counts.iter().map(|(kind, count)| (*kind, *count))
    }

    pub(crate) fn hit(&mut self, kind: FaultKind) {
        *self.counts.entry(kind).or_default() += 1;
    }
}

/// Fault probabilities per operation, in parts per million. All are zero by default. Crashes affect
/// unflushed writes regardless of these rates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FaultRates {
    /// [`FaultKind::LostWrite`], per write.
    pub lost_write_ppm: u32,
    /// [`FaultKind::MisdirectedWrite`], per write.
    pub misdirected_write_ppm: u32,
    /// [`FaultKind::BitRot`], per read: one bit in the range flips just before it is read.
    pub bit_rot_ppm: u32,
    /// [`FaultKind::ReadError`], per read.
    pub read_error_ppm: u32,
    /// [`FaultKind::WriteError`], per write.
    pub write_error_ppm: u32,
    /// [`FaultKind::Slow`], per operation.
    pub slow_ppm: u32,
    /// [`FaultKind::FailedFlush`], per flush, and per durable write.
    pub failed_flush_ppm: u32,
}

impl FaultRates {
    fn ppm(&self, kind: FaultKind) -> u32 {
        match kind {
            FaultKind::LostWrite => self.lost_write_ppm,
            FaultKind::MisdirectedWrite => self.misdirected_write_ppm,
            FaultKind::BitRot => self.bit_rot_ppm,
            FaultKind::ReadError => self.read_error_ppm,
            FaultKind::WriteError => self.write_error_ppm,
            FaultKind::Slow => self.slow_ppm,
            FaultKind::FailedFlush => self.failed_flush_ppm,
            FaultKind::TornWrite
            | FaultKind::LostUnflushed
            | FaultKind::NoSpace
            | FaultKind::Stall
            | FaultKind::Removed => 0,
        }
    }
}

struct Injection {
    kind: FaultKind,
    /// If set, only an operation that overlaps this offset and length is affected.
    range: Option<(u64, u64)>,
}

/// Rates, one-shot injections and counts of one disk.
#[derive(Default)]
pub(crate) struct Faults {
    pub(crate) rates: FaultRates,
    pub(crate) counts: FaultCounts,
    injections: VecDeque<Injection>,
}

impl Faults {
    pub(crate) fn inject(&mut self, kind: FaultKind, range: Option<(u64, u64)>) {
        self.injections.push_back(Injection { kind, range });
    }

    /// Decides whether `kind` affects an operation on `offset..offset + len`, and counts it if so.
    /// `draw` returns a random number below its argument.
    pub(crate) fn triggers(
        &mut self,
        kind: FaultKind,
        (offset, len): (u64, u64),
        draw: impl FnOnce(u64) -> u64,
    ) -> bool {
        let injected = self.injections.iter().position(|injection| {
            injection.kind == kind
                && injection
                    .range
                    .is_none_or(|(from, bytes)| offset < from + bytes && from < offset + len)
        });
        let triggered = match injected {
            Some(at) => self.injections.remove(at).is_some(),
            None => {
                let ppm = u64::from(self.rates.ppm(kind));
                ppm > 0 && draw(1_000_000) < ppm
            }
        };
        if triggered {
            self.counts.hit(kind);
        }
        triggered
    }
}

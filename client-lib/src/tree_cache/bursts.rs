//! Detects that a cache changes a cached tree more often than it reads there. Each change would wait
//! for a recall from this cache, and end the answers that the next one needs. The cache then returns the
//! tree's lease, and treats the tree like any other directory.

use std::time::Duration;

use bb_proto::meta::SignedHandle;
use bb_runtime::Instant;

use super::State;

/// A change and an open for reading weigh as much as this many lookups of files. `rm` looks up each file
/// that it removes.
const CALL: u32 = 4;
/// A burst starts at this excess. A job that writes a file for each one that it reads keeps its lease.
const START: u32 = 8 * CALL;
/// A burst ends after at most 64 reads in a row.
const EXCESS_MAX: u32 = 64 * CALL;
/// It also ends after this time without a change.
const QUIET_TIME: Duration = Duration::from_millis(500);

#[derive(Default)]
pub struct Burst {
    /// The weight of the changes, less that of the reads and lookups.
    excess: u32,
    has_started: bool,
    ends_at: Instant,
}

impl Burst {
    pub fn is_on(&self, now: Instant) -> bool {
        self.has_started && now < self.ends_at
    }

    pub fn note_change(&mut self, now: Instant) {
        if now >= self.ends_at {
            *self = Self::default();
        }
        self.ends_at = now + QUIET_TIME;
        self.excess = EXCESS_MAX.min(self.excess + CALL);
        self.has_started |= self.excess >= START;
    }

    pub const fn note_read(&mut self) {
        self.subtract(CALL);
    }

    /// Counts the lookup of a file that has needed an ordinary request.
    pub const fn note_lookup(&mut self) {
        self.subtract(1);
    }

    const fn subtract(&mut self, weight: u32) {
        self.excess = self.excess.saturating_sub(weight);
        self.has_started &= self.excess > 0;
    }
}

impl State {
    /// The burst of the cached tree that has a place.
    pub fn burst_at(&mut self, base: Option<&SignedHandle>, path: &[u8]) -> Option<&mut Burst> {
        let tree = self.route(base, path)?.tree();
        (!self.is_write_back(tree)).then(|| &mut self.leases.of(tree).burst)
    }
}

//! The primary's decisions about one user's queue: which mover gets which part, why a transfer
//! waits, and which claims have expired. It does no I/O and reads no clock.

use std::collections::{BTreeMap, BTreeSet};

use bb_partition::transfers::{Claimed, Entry, Finished, Queue, Skipped};
use bb_proto::transfer::{
    Grant, LEASE_MS, Mover, Obstacle, Outcome, Part, Policy, Progress, State, Status,
};
use bb_runtime::Instant;
use rustc_hash::FxHashMap;

use super::movers::{Movers, Venue};

/// Under [`Policy::Idle`], a transfer starts after this long even if the cluster is busy.
const PATIENCE_MS: u64 = 600_000;

/// Leases use the monotonic clock. The times in a queue are Unix times, because they outlive the
/// primary.
#[derive(Clone, Copy)]
pub(super) struct Now {
    pub instant: Instant,
    pub unix_ms: u64,
}

impl Now {
    /// A time in the future counts too, so that a clock that is set back does not stall a queue.
    const fn is_beyond(self, span_ms: u64, since_ms: u64) -> bool {
        self.unix_ms.abs_diff(since_ms) >= span_ms
    }
}

/// A part that may be claimed. The first two fields give its priority.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Ready {
    place: usize,
    part: u32,
    id: u64,
    ready_ms: u64,
    /// If the part yields to a busy cluster: the time since which its transfer has waited.
    yields_since_ms: Option<u64>,
}

/// An index of one version of a queue. A change wakes all waiting movers, and each of them must not
/// scan all parts.
#[derive(Default)]
struct Index {
    version: Option<u64>,
    positions: FxHashMap<u64, u32>,
    /// The venue of each unfinished part that is not held, with its ready parts by priority.
    venues: BTreeMap<Venue, Vec<Ready>>,
    /// The transfers that have failed or were cancelled, but have not ended.
    aborted: Vec<u64>,
}

fn yields_since_ms(queue: &Queue, entry: &Entry, part: &Part, first_stage: u32) -> Option<u64> {
    let is_exempt = entry.transfer.is_input || part.is_cleanup || part.stage > first_stage;
    (queue.policy() == Policy::Idle && !is_exempt).then_some(entry.queued_ms)
}

fn first_stage(entry: &Entry) -> u32 {
    entry.transfer.parts.iter().map(|part| part.stage).min().unwrap_or(0)
}

impl Index {
    fn update(&mut self, queue: &Queue) {
        if self.version == Some(queue.version()) {
            return;
        }
        *self = Self { version: Some(queue.version()), ..Self::default() };
        let mut position = 0;
        for (place, entry) in queue.in_order().enumerate() {
            let (id, ready_ms, first_stage) =
                (entry.transfer.id, entry.ready_ms, first_stage(entry));
            if entry.state() == State::Queued {
                position += 1;
                self.positions.insert(id, position);
            }
            if entry.is_aborted() {
                self.aborted.push(id);
            }
            for (_, part, _) in entry.parts().filter(|(.., record)| !record.state().has_ended()) {
                self.venues.entry(Venue::of(part)).or_default();
            }
            for (index, part) in entry.ready_parts() {
                let yields_since_ms = yields_since_ms(queue, entry, part, first_stage);
                let ready = Ready { place, part: index, id, ready_ms, yields_since_ms };
                self.venues.entry(Venue::of(part)).or_default().push(ready);
            }
        }
    }

    /// The venues whose parts could go to `mover`. One may appear twice.
    fn open_to(&self, mover: &Mover) -> impl Iterator<Item = (&Venue, &Vec<Ready>)> {
        Venue::served_by(mover).into_iter().flat_map(|venue| {
            let has_all_contexts = mover.adopts && venue.context == 0;
            let context = if has_all_contexts { u64::MAX } else { venue.context };
            self.venues.range(venue..=Venue { context, ..venue })
        })
    }
}

pub(super) struct Scheduler {
    pub movers: Movers,
    /// The verdict of the latest claim.
    pub is_busy: bool,
    /// The parts whose claims are being logged.
    pub reserved: BTreeSet<(u64, u32)>,
    /// The movers whose claims' expiry is being logged.
    pub expiring: BTreeSet<u64>,
    /// Until then, movers of the previous primary may be alive without being registered.
    knows_movers_at: Instant,
    index: Index,
}

impl Scheduler {
    pub fn new(knows_movers_at: Instant) -> Self {
        Self {
            movers: Movers::default(),
            is_busy: false,
            reserved: BTreeSet::new(),
            expiring: BTreeSet::new(),
            knows_movers_at,
            index: Index::default(),
        }
    }

    fn knows_movers(&self, now: Now) -> bool {
        now.instant >= self.knows_movers_at
    }

    fn is_adoptable(&self, ready_ms: u64, now: Now) -> bool {
        self.knows_movers(now) && now.is_beyond(LEASE_MS.into(), ready_ms)
    }

    /// The first part that `mover` can run.
    pub fn choose(
        &mut self,
        queue: &Queue,
        mover: &Mover,
        is_busy: bool,
        now: Now,
    ) -> Option<Claimed> {
        self.index.update(queue);
        let firsts = self.index.open_to(mover).filter_map(|(venue, parts)| {
            let is_own = venue.context == 0 || venue.context == mover.context;
            if !is_own && self.movers.serve(*venue) {
                return None;
            }
            parts.iter().find(|ready| {
                let yields = |since_ms| is_busy && !now.is_beyond(PATIENCE_MS, since_ms);
                (is_own || self.is_adoptable(ready.ready_ms, now))
                    && !ready.yields_since_ms.is_some_and(yields)
                    && !self.reserved.contains(&(ready.id, ready.part))
            })
        });
        firsts.min().map(|ready| Claimed { id: ready.id, part: ready.part, mover: mover.id })
    }

    /// Whether an unfinished part could go to `mover` later.
    pub fn has_work(&mut self, queue: &Queue, mover: &Mover) -> bool {
        self.index.update(queue);
        self.index.open_to(mover).next().is_some()
    }

    pub fn status(&mut self, queue: &Queue, entry: &Entry, now: Now) -> Status {
        self.index.update(queue);
        let (id, state) = (entry.transfer.id, entry.state());
        let lacks_mover = |venue| {
            let is_adopted = self.movers.adopt(venue) && self.is_adoptable(entry.ready_ms, now);
            self.knows_movers(now) && !self.movers.serve(venue) && !is_adopted
        };
        let unserved = entry.ready_parts().filter(|(_, part)| lacks_mover(Venue::of(part)));
        let unserved: Vec<u32> = unserved.map(|(index, _)| index).collect();
        let first_stage = first_stage(entry);
        let yields = |(_, part)| {
            yields_since_ms(queue, entry, part, first_stage)
                .is_some_and(|since_ms| !now.is_beyond(PATIENCE_MS, since_ms))
        };
        let obstacle = match state {
            State::Queued if !entry.waits.is_empty() => Obstacle::Dependency,
            _ if !unserved.is_empty() => Obstacle::NoMover,
            State::Queued if self.is_busy && entry.ready_parts().all(yields) => Obstacle::Busy,
            _ => Obstacle::None,
        };
        let waits_for = entry.waits.first().filter(|_| obstacle == Obstacle::Dependency);
        Status {
            transfer: entry.transfer.clone(),
            state: state.into(),
            position: self.index.positions.get(&id).copied().unwrap_or(0),
            obstacle: obstacle.into(),
            waits_for: waits_for.copied().unwrap_or(0),
            unserved,
            progress: self.progress(entry),
            error: entry.error.clone(),
            note: entry.note.clone(),
            submitted_ms: entry.submitted_ms,
            started_ms: entry.started_ms,
            ended_ms: entry.ended_ms,
        }
    }

    fn progress(&self, entry: &Entry) -> Progress {
        let of_parts = entry.parts().map(|(part, _, record)| match record.state() {
            State::Running => {
                let grant = Grant { id: entry.transfer.id, part, attempt: record.attempt };
                self.movers.progress(record.mover, grant)
            }
            _ => record.progress,
        });
        of_parts.fold(Progress::default(), |sum, one| Progress {
            bytes_done: sum.bytes_done.saturating_add(one.bytes_done),
            bytes_total: sum.bytes_total.saturating_add(one.bytes_total),
            files_done: sum.files_done.saturating_add(one.files_done),
            files_total: sum.files_total.saturating_add(one.files_total),
            files_skipped: sum.files_skipped.saturating_add(one.files_skipped),
            files_failed: sum.files_failed.saturating_add(one.files_failed),
        })
    }

    /// The end of an attempt whose mover sends no final report.
    pub fn end_of(&self, mover: u64, grant: Grant, outcome: Outcome) -> Finished {
        let progress = self.movers.progress(mover, grant);
        Finished { grant, mover, outcome: outcome.into(), progress, message: String::new() }
    }

    /// Drops the registrations that have expired, and returns the ends of the claims that have.
    pub fn expire(&mut self, queue: &Queue, now: Now) -> Vec<Finished> {
        let is_dead = |mover| self.knows_movers(now) && !self.movers.is_live(mover, now.instant);
        let dead = queue.claims().filter(|(mover, _)| is_dead(*mover));
        let ends = dead.map(|(mover, grant)| self.end_of(mover, grant, Outcome::Running)).collect();
        self.movers.remove_expired(now.instant);
        ends
    }

    /// The cleanup parts that keep a failed or cancelled transfer from ending, and have no mover.
    pub fn orphans(&mut self, queue: &Queue, now: Now) -> Vec<Skipped> {
        self.index.update(queue);
        let is_orphan = |part: &Part| {
            let venue = Venue::of(part);
            part.is_cleanup && !self.movers.serve(venue) && !self.movers.adopt(venue)
        };
        let of_transfer = |id: &u64| {
            let orphans = queue.get(*id)?.ready_parts().filter(|(_, part)| is_orphan(part));
            let parts: Vec<u32> = orphans.map(|(index, _)| index).collect();
            (self.knows_movers(now) && !parts.is_empty()).then_some(Skipped { id: *id, parts })
        };
        self.index.aborted.iter().filter_map(of_transfer).collect()
    }
}

//! The live movers of one user. Only the primary knows them.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use bb_proto::qos::name_hash;
use bb_proto::transfer::{Grant, LEASE_MS, Mover, Part, Progress};
use bb_runtime::Instant;

pub(super) const LEASE: Duration = Duration::from_millis(LEASE_MS as u64);

/// The movers that a part accepts. In both fields, 0 means any.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Venue {
    /// The hash of the host's name.
    pub host: u64,
    pub context: u64,
}

impl Venue {
    fn new(host: &str, context: u64) -> Self {
        Self { host: if host.is_empty() { 0 } else { name_hash(host.as_bytes()) }, context }
    }

    pub fn of(part: &Part) -> Self {
        Self::new(&part.host, part.context)
    }

    /// The venues whose parts a mover runs without adopting them.
    pub fn served_by(mover: &Mover) -> [Self; 4] {
        let own = Self::new(&mover.host, mover.context);
        [own, Self { host: 0, ..own }, Self { context: 0, ..own }, Self { host: 0, context: 0 }]
    }
}

struct Registration {
    mover: Mover,
    expires: Instant,
    /// The counters of the latest report.
    progress: (Grant, Progress),
}

#[derive(Default)]
pub(super) struct Movers {
    by_id: BTreeMap<u64, Registration>,
    /// Counts the movers of each venue. With `true`, it counts only those that adopt.
    counts: BTreeMap<(Venue, bool), u32>,
}

fn keys(mover: &Mover) -> impl Iterator<Item = (Venue, bool)> {
    let venues = Venue::served_by(mover).into_iter();
    venues.clone().map(|at| (at, false)).chain(venues.filter(|_| mover.adopts).map(|at| (at, true)))
}

impl Movers {
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    pub fn contains(&self, id: u64) -> bool {
        self.by_id.contains_key(&id)
    }

    /// Registers a mover, or renews its registration and thereby its claim.
    pub fn renew(&mut self, mover: &Mover, now: Instant) {
        let expires = now + LEASE;
        if let Some(known) = self.by_id.get_mut(&mover.id).filter(|known| known.mover == *mover) {
            known.expires = expires;
            return;
        }
        self.remove(mover.id);
        keys(mover).for_each(|key| *self.counts.entry(key).or_default() += 1);
        let new = Registration { mover: mover.clone(), expires, progress: Default::default() };
        self.by_id.insert(mover.id, new);
    }

    pub fn remove(&mut self, id: u64) {
        let Some(gone) = self.by_id.remove(&id) else { return };
        for key in keys(&gone.mover) {
            match self.counts.entry(key) {
                Entry::Occupied(mut count) if *count.get() > 1 => *count.get_mut() -= 1,
                Entry::Occupied(count) => drop(count.remove()),
                Entry::Vacant(_) => unreachable!("each mover is counted"),
            }
        }
    }

    /// Whether a mover has sent a request within the last lease.
    pub fn is_live(&self, id: u64, now: Instant) -> bool {
        self.by_id.get(&id).is_some_and(|known| known.expires > now)
    }

    pub fn remove_expired(&mut self, now: Instant) {
        let expired = self.by_id.keys().copied().filter(|id| !self.is_live(*id, now));
        expired.collect::<Vec<_>>().into_iter().for_each(|id| self.remove(id));
    }

    /// Whether a mover runs the parts of `venue` without adopting them.
    pub fn serve(&self, venue: Venue) -> bool {
        self.counts.contains_key(&(venue, false))
    }

    /// Whether a mover could adopt the parts of `venue`.
    pub fn adopt(&self, venue: Venue) -> bool {
        self.counts.contains_key(&(Venue { context: 0, ..venue }, true))
    }

    pub fn set_progress(&mut self, id: u64, grant: Grant, progress: Progress) {
        if let Some(known) = self.by_id.get_mut(&id) {
            known.progress = (grant, progress);
        }
    }

    /// The counters that a mover has last reported for `grant`.
    pub fn progress(&self, id: u64, grant: Grant) -> Progress {
        let known = self.by_id.get(&id).filter(|known| known.progress.0 == grant);
        known.map(|known| known.progress.1).unwrap_or_default()
    }
}

//! Start-time fair queueing: the share that has had the least service per weight goes next.

use std::collections::{BTreeMap, BTreeSet};

use bb_proto::qos::{Share, WEIGHT_MAX};
use bb_runtime::Instant;

/// Beyond this many, the shares without waiters are forgotten.
const IDLE_SHARES_MAX: usize = 1_024;

/// A waiter's share, and its place there.
pub(crate) type Ticket = (Share, (Instant, u64));

struct Flow<W> {
    virtual_time: u128,
    waiters: BTreeMap<(Instant, u64), W>,
}

/// Waiters by share. Those of one share are in the order of their arrival.
pub(crate) struct Shares<W> {
    flows: BTreeMap<Share, Flow<W>>,
    /// The flows that have waiters.
    ready: BTreeSet<(u128, Share)>,
    virtual_time: u128,
    arrivals: u64,
    len: usize,
}

fn duration(share: Share, amount: u64) -> u128 {
    u128::from(amount) * u128::from(WEIGHT_MAX * 1_000 / share.weight.max(1))
}

impl<W> Shares<W> {
    pub const fn new() -> Self {
        Self {
            flows: BTreeMap::new(),
            ready: BTreeSet::new(),
            virtual_time: 0,
            arrivals: 0,
            len: 0,
        }
    }

    pub const fn len(&self) -> usize {
        self.len
    }

    /// Adds a waiter. A share that had none may catch up by `credit`, because a single process
    /// has gaps between its requests.
    pub fn push(&mut self, share: Share, since: Instant, credit: u64, waiter: W) -> Ticket {
        if self.flows.len() > self.ready.len() + IDLE_SHARES_MAX {
            self.flows.retain(|_, flow| !flow.waiters.is_empty());
        }
        let flow =
            self.flows.entry(share).or_insert(Flow { virtual_time: 0, waiters: BTreeMap::new() });
        if flow.waiters.is_empty() {
            let earliest = self.virtual_time.saturating_sub(duration(share, credit));
            flow.virtual_time = flow.virtual_time.max(earliest);
            self.ready.insert((flow.virtual_time, share));
        }
        (self.arrivals, self.len) = (self.arrivals + 1, self.len + 1);
        flow.waiters.insert((since, self.arrivals), waiter);
        (share, (since, self.arrivals))
    }

    /// The waiter to serve next.
    pub fn first(&self) -> Option<(Ticket, &W)> {
        let (_, share) = self.ready.first()?;
        let (place, waiter) = self.flows[share].waiters.first_key_value()?;
        Some(((*share, *place), waiter))
    }

    /// Counts service for the share of [`Self::first`].
    pub fn charge_first(&mut self, amount: u64) {
        let (start, share) = self.ready.pop_first().expect("a waiter was served");
        let flow = self.flows.get_mut(&share).expect("a ready flow exists");
        self.virtual_time = self.virtual_time.max(start);
        flow.virtual_time = start + duration(share, amount);
        self.ready.insert((flow.virtual_time, share));
    }

    pub fn remove(&mut self, (share, place): Ticket) -> Option<W> {
        let flow = self.flows.get_mut(&share)?;
        let waiter = flow.waiters.remove(&place)?;
        self.len -= 1;
        if flow.waiters.is_empty() {
            self.ready.remove(&(flow.virtual_time, share));
        }
        Some(waiter)
    }
}

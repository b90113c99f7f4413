//! The receive budget: limits the payload that peers have in flight and the buffers that hold it.
//! See invariant 14 (no deadlock when full).
//!
//! The budget is split into one quota per lane, so that clients can never take the memory that
//! replication needs. Each connection's window is an equal share of its lane's quota, but at least
//! one frame's payload. If there are so many connections that these minimum windows exceed the
//! quota, receivers wait for quota and TCP applies backpressure. This cannot deadlock, because only
//! a connection's receiver waits for quota, never the work that releases it.
//!
//! A busy connection also gets a part of the quota that is free.
//!
//! While several users send payload, the windows and the quota are divided by user. Otherwise a
//! user with many connections would keep the others from reaching the fair queues of the devices.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_proto::PAYLOAD_BYTES_MAX;
use bb_runtime::sync::{Notify, Permit, Semaphore};
use bb_runtime::{Instant, SLAB_BYTES_MIN};

use crate::link::Lane;

/// Sixteenths of the budget for control, metadata and bulk. Control carries almost no payload.
/// Replication carries inline groups and snapshots.
const SHARES: [u64; Lane::COUNT] = [1, 3, 12];
const SHARES_TOTAL: u64 = 16;

/// The largest payload. Every quota must be able to hold one.
const FRAME: u64 = PAYLOAD_BYTES_MAX as u64;

/// A user counts as present for this long after a request.
const PRESENCE: Duration = Duration::from_secs(5);
/// Beside other users, one may hold this multiple of the free quota.
const HELD_PER_FREE: u64 = 4;
/// With a long round trip, the server holds a payload for a small part of its time in flight.
const WINDOW_PER_IN_FLIGHT: u64 = 16;

/// One reactor's share of the process's budget. The shares add up to no more than the budget,
/// provided that it is at least [`BudgetShare::bytes_min`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum BudgetShare {
    /// The whole budget, for a process with one reactor.
    #[default]
    Whole,
    /// The reactor that accepts connections and serves the control and metadata lanes.
    First {
        /// Number of other reactors, at least one.
        others: u64,
    },
    /// One of the other reactors, which serve the bulk lane.
    Other {
        /// Number of such reactors, at least one.
        others: u64,
    },
}

impl BudgetShare {
    /// The smallest budget that gives each reactor space for one frame in every lane: 16 MiB per
    /// reactor.
    pub const fn bytes_min(reactors: u64) -> u64 {
        SHARES_TOTAL * FRAME * reactors
    }

    /// This share of each lane's quota. Every reactor gets at least one frame per lane, so that a
    /// connection is still served if its handshake names a different lane than the one it was
    /// routed by.
    fn of(self, whole: [u64; Lane::COUNT]) -> [u64; Lane::COUNT] {
        let [control, metadata, bulk] = whole;
        match self {
            Self::Whole => whole,
            Self::First { others } => {
                let rest = |quota: u64| quota.saturating_sub(others * FRAME);
                [rest(control), rest(metadata), FRAME]
            }
            Self::Other { others } => [FRAME, FRAME, bulk.saturating_sub(FRAME) / others.max(1)],
        }
    }
}

struct Quota {
    bytes: u64,
    free: Semaphore,
    connections: Cell<u64>,
    /// The latest request's user and time.
    last: Cell<Option<(u32, Instant)>>,
    contended_until: Cell<Instant>,
    users: Users,
}

/// The users that have a [`Claim`].
type Users = Rc<RefCell<BTreeMap<u32, Rc<User>>>>;

struct User {
    /// The bytes of all claims, and of those that have their quota.
    wanted: Cell<u64>,
    held: Cell<u64>,
    turn: Semaphore,
    released: Notify,
}

/// Counts a request for its user until it is dropped.
struct Claim {
    users: Users,
    uid: u32,
    user: Rc<User>,
    wanted: u64,
    held: u64,
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.user.wanted.update(|sum| sum - self.wanted);
        self.user.held.update(|sum| sum - self.held);
        self.user.released.notify_all();
        if self.user.wanted.get() == 0 {
            self.users.borrow_mut().remove(&self.uid);
        }
    }
}

/// The quota of one payload.
pub(crate) struct Reservation {
    _permit: Permit,
    claim: Option<Box<Claim>>,
}

impl Quota {
    async fn reserve_for(&self, uid: u32, bytes: u64) -> Reservation {
        let new = || {
            let (wanted, held, released) = Default::default();
            Rc::new(User { wanted, held, turn: Semaphore::new(1), released })
        };
        let user = self.users.borrow_mut().entry(uid).or_insert_with(new).clone();
        user.wanted.update(|sum| sum + bytes);
        let mut claim =
            Claim { users: self.users.clone(), uid, user: user.clone(), wanted: bytes, held: 0 };
        let _turn = user.turn.acquire(1).await;
        while user.held.get() > HELD_PER_FREE * self.free.free() {
            user.released.notified().await;
        }
        let permit = self.free.acquire(bytes).await;
        claim.held = bytes;
        user.held.update(|sum| sum + bytes);
        Reservation { _permit: permit, claim: Some(claim.into()) }
    }
}

pub(crate) struct Budget {
    quotas: [Quota; Lane::COUNT],
    window_max: u32,
}

impl Budget {
    pub(crate) fn new(bytes: u64, part: BudgetShare, window_max: u32) -> Self {
        let quotas = part.of(SHARES.map(|share| bytes / SHARES_TOTAL * share)).map(|bytes| {
            // A smaller quota could never receive a full frame.
            let bytes = bytes.max(FRAME);
            let (connections, last, contended_until, users) = Default::default();
            Quota { bytes, free: Semaphore::new(bytes), connections, last, contended_until, users }
        });
        Self { quotas, window_max: window_max.max(PAYLOAD_BYTES_MAX) }
    }

    /// The window to grant to a connection on `lane` now.
    pub(crate) fn window(&self, lane: Lane) -> u32 {
        let quota = &self.quotas[lane as usize];
        let share = quota.bytes / quota.connections.get().max(1);
        u32::try_from(share).unwrap_or(u32::MAX).clamp(PAYLOAD_BYTES_MAX, self.window_max)
    }

    /// A larger window for a connection with `in_flight_bytes`, from the quota that idle ones leave
    /// free. It ends with the connection's last request. Under contention it is 0.
    pub(crate) fn busy_window(&self, lane: Lane, in_flight_bytes: u64, now: Instant) -> u32 {
        let quota = &self.quotas[lane as usize];
        if now < quota.contended_until.get() {
            return 0;
        }
        let wanted = (WINDOW_PER_IN_FLIGHT * in_flight_bytes).min(quota.free.free() / 3);
        u32::try_from(wanted).unwrap_or(u32::MAX).min(self.window_max)
    }

    pub(crate) fn opened(&self, lane: Lane) {
        let count = &self.quotas[lane as usize].connections;
        count.set(count.get() + 1);
    }

    pub(crate) fn closed(&self, lane: Lane) {
        let count = &self.quotas[lane as usize].connections;
        count.set(count.get() - 1);
    }

    /// Reserves quota for a payload, waiting if necessary. Sizes are rounded up to whole slabs, as
    /// the pool allocates them.
    pub(crate) async fn reserve(
        &self,
        lane: Lane,
        (uid, now): (u32, Instant),
        payload_len: u32,
    ) -> Reservation {
        let slab = u64::from(payload_len).next_power_of_two().max(SLAB_BYTES_MIN as u64);
        let quota = &self.quotas[lane as usize];
        if let Some((_, at)) = quota.last.replace(Some((uid, now))).filter(|last| last.0 != uid) {
            quota.contended_until.set(at + PRESENCE);
        }
        if now < quota.contended_until.get() {
            return Box::pin(quota.reserve_for(uid, slab)).await;
        }
        Reservation { _permit: quota.free.acquire(slab).await, claim: None }
    }

    /// Under contention, a connection's part of its user's window. Otherwise 0.
    pub(crate) fn user_window(&self, lane: Lane, of: &Reservation, in_flight_bytes: u64) -> u32 {
        let Some(claim) = &of.claim else { return 0 };
        let of_user = self.quotas[lane as usize].bytes / claim.users.borrow().len() as u64;
        let part = of_user * in_flight_bytes / claim.user.wanted.get().max(in_flight_bytes);
        u32::try_from(part).unwrap_or(u32::MAX).min(self.window_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quotas(bytes: u64, part: BudgetShare) -> [u64; Lane::COUNT] {
        Budget::new(bytes, part, PAYLOAD_BYTES_MAX).quotas.map(|quota| quota.bytes)
    }

    #[test]
    fn invariant_14_reactor_shares_fit_in_the_budget() {
        for reactors in 2..=64 {
            let others = reactors - 1;
            for bytes in [1, 2, 3].map(|times| BudgetShare::bytes_min(reactors) * times) {
                let first = quotas(bytes, BudgetShare::First { others });
                let other = quotas(bytes, BudgetShare::Other { others });
                let all: u64 = first.iter().sum::<u64>() + others * other.iter().sum::<u64>();
                assert!(all <= bytes, "{reactors} reactors: {all} of {bytes}");
                assert!(first.iter().chain(&other).all(|quota| *quota >= FRAME));
                // Almost none of the budget is left unused.
                assert!(all + others * 16 > bytes, "{reactors} reactors: {all} of {bytes}");
            }
        }
    }

    #[test]
    fn first_reactor_gets_control_and_metadata_others_get_bulk() {
        let mib = [1, 3, 12].map(|share| share << 22);
        assert_eq!(quotas(64 << 20, BudgetShare::Whole), mib);
        assert_eq!(
            quotas(64 << 20, BudgetShare::First { others: 1 }),
            [3 << 20, 11 << 20, 1 << 20]
        );
        assert_eq!(
            quotas(64 << 20, BudgetShare::Other { others: 1 }),
            [1 << 20, 1 << 20, 47 << 20]
        );
    }
}

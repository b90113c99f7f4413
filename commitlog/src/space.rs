//! Ring space reservation by priority class. See invariant 14 (no deadlock when full).
//!
//! Each class maps to a rank. Each rank has a floor: the space that must remain free after its
//! reservation. The floor is the sum of the reserves of all higher ranks. Only checkpoints advance
//! the tail, so they have the highest rank. They share it with the few startup records, which must
//! be written before any checkpoint can run. Waiters are served by rank, then in arrival order.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::task::Waker;

use crate::ids::Class;

/// One rank for checkpoints and startup records, and one for each of the five other classes.
pub(crate) const RANKS: usize = 6;
/// The rank of checkpoints, retirements and startup records.
pub(crate) const CHECKPOINT_RANK: usize = 0;

pub(crate) const fn rank(class: Class) -> usize {
    match class {
        Class::Start => CHECKPOINT_RANK,
        Class::Control => 1,
        Class::Replication => 2,
        Class::Reclaim => 3,
        Class::Client => 4,
        Class::Rebuild => 5,
    }
}

/// Ring space set aside for each priority class, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reserves {
    /// For checkpoints and startup records. It must hold the snapshots of all streams that together
    /// pin the tail. The sum of all snapshots is always enough.
    pub checkpoint_bytes: u64,
    /// For [`Class::Control`] and checkpoints.
    pub control_bytes: u64,
    /// For [`Class::Replication`] and higher classes.
    pub replication_bytes: u64,
    /// For [`Class::Reclaim`] and higher classes.
    pub reclaim_bytes: u64,
    /// For [`Class::Client`] and higher classes. Rebuild cannot use it.
    pub client_bytes: u64,
}

impl Reserves {
    /// The default reserves: 1/4 of the ring for checkpoints, 1/32 for control, 1/16 each for
    /// replication and reclaim, and 1/8 for clients. Clients can fill a little more than half of
    /// the ring.
    pub fn for_ring(ring_bytes: u64) -> Self {
        Self {
            checkpoint_bytes: ring_bytes / 4,
            control_bytes: ring_bytes / 32,
            replication_bytes: ring_bytes / 16,
            reclaim_bytes: ring_bytes / 16,
            client_bytes: ring_bytes / 8,
        }
    }

    fn floors(&self) -> [u64; RANKS] {
        let mut floors = [0; RANKS];
        let parts = [
            self.checkpoint_bytes,
            self.control_bytes,
            self.replication_bytes,
            self.reclaim_bytes,
            self.client_bytes,
        ];
        for (index, part) in parts.into_iter().enumerate() {
            floors[index + 1] = floors[index] + part;
        }
        floors
    }
}

pub(crate) struct Waiter {
    cost: u64,
    pub(crate) granted: Cell<bool>,
    pub(crate) cancelled: Cell<bool>,
    pub(crate) waker: RefCell<Option<Waker>>,
}

/// Space accounting for the ring.
pub(crate) struct RingSpace {
    /// Ring size less the slack for the end of a lap and for restarts.
    usable: u64,
    floors: [u64; RANKS],
    /// The tail, as recorded in the superblock.
    trim: u64,
    /// The end of the space assigned to groups.
    head: u64,
    reserved: u64,
    queues: [VecDeque<Rc<Waiter>>; RANKS],
}

impl RingSpace {
    pub(crate) fn new(ring_bytes: u64, slack: u64, reserves: &Reserves) -> Self {
        Self {
            usable: ring_bytes - slack,
            floors: reserves.floors(),
            trim: 0,
            head: 0,
            reserved: 0,
            queues: Default::default(),
        }
    }

    /// The largest request of a rank that an empty ring could satisfy.
    pub(crate) fn largest(&self, rank: usize) -> u64 {
        self.usable.saturating_sub(self.floors[rank])
    }

    pub(crate) fn free(&self) -> u64 {
        self.usable.saturating_sub(self.head - self.trim + self.reserved)
    }

    pub(crate) fn used(&self) -> u64 {
        self.head - self.trim
    }

    pub(crate) fn reserved(&self) -> u64 {
        self.reserved
    }

    pub(crate) fn trim(&self) -> u64 {
        self.trim
    }

    fn fits(&self, rank: usize, cost: u64) -> bool {
        self.free() >= cost.saturating_add(self.floors[rank])
    }

    pub(crate) fn waiting(&self) -> bool {
        self.queues.iter().any(|queue| !queue.is_empty())
    }

    /// Reserves `cost` if it fits and no request of the same or a higher rank is waiting.
    pub(crate) fn try_take(&mut self, rank: usize, cost: u64) -> bool {
        let others = self.queues[..=rank].iter().any(|queue| !queue.is_empty());
        let fits = !others && self.fits(rank, cost);
        if fits {
            self.reserved += cost;
        }
        fits
    }

    /// Reserves `cost` if it fits, bypassing the waiters. For small records that cannot wait.
    pub(crate) fn take_urgent(&mut self, rank: usize, cost: u64) -> bool {
        let fits = self.fits(rank, cost);
        if fits {
            self.reserved += cost;
        }
        fits
    }

    pub(crate) fn enqueue(&mut self, rank: usize, cost: u64) -> Rc<Waiter> {
        let waiter = Rc::new(Waiter {
            cost,
            granted: Cell::new(false),
            cancelled: Cell::new(false),
            waker: RefCell::new(None),
        });
        self.queues[rank].push_back(waiter.clone());
        waiter
    }

    /// Releases unused reserved space.
    pub(crate) fn release(&mut self, cost: u64) {
        self.reserved -= cost;
    }

    /// Converts a reservation of `cost` into used space.
    pub(crate) fn consume(&mut self, cost: u64, head: u64) {
        self.reserved -= cost;
        self.set_head(head);
    }

    pub(crate) fn set_head(&mut self, head: u64) {
        self.head = head;
    }

    pub(crate) fn set_trim(&mut self, trim: u64) {
        self.trim = trim;
    }

    /// Grants space to waiters for as long as they fit. The caller must release its borrow of
    /// `RingSpace` before it calls the returned wakers.
    #[must_use]
    pub(crate) fn grant(&mut self) -> Vec<Waker> {
        let mut wakers = Vec::new();
        for rank in 0..RANKS {
            while let Some(waiter) = self.queues[rank].front() {
                if !waiter.cancelled.get() {
                    // A smaller request of a lower rank must not starve this one.
                    if !self.fits(rank, waiter.cost) {
                        return wakers;
                    }
                    self.reserved += waiter.cost;
                    waiter.granted.set(true);
                    wakers.extend(waiter.waker.borrow_mut().take());
                }
                self.queues[rank].pop_front();
            }
        }
        wakers
    }

    /// Dequeues all waiters after the log has failed, and returns their wakers.
    pub(crate) fn abandon(&mut self) -> Vec<Waker> {
        let queues = std::mem::take(&mut self.queues);
        queues.iter().flatten().filter_map(|waiter| waiter.waker.borrow_mut().take()).collect()
    }
}

//! The tokens of one limit, for the whole cluster.
//!
//! Unlike [`bb_runtime::limiter::TokenBucket`], it reserves no future tokens. A killed job thus
//! leaves no debt, a new rate applies at once, and the waiters can be ordered by share.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bb_proto::qos::{Class, Share};
use bb_runtime::limiter::Rate;
use bb_runtime::sync::Notify;
use bb_runtime::{Instant, Rt};

use crate::shares::Shares;

/// Unused tokens add up for this long. It covers the time between one process's draws.
const BURST: Duration = Duration::from_millis(250);
/// A draw returns after this time with the tokens that it has.
pub(crate) const HOLD_MAX: Duration = Duration::from_millis(500);
const TICK_MIN: Duration = Duration::from_millis(1);
const TICK_MAX: Duration = Duration::from_millis(25);
/// Clients learn of a new rate within this time, even across a failover. Their traffic until then
/// is no evidence against them.
const LEARNING_TIME: Duration = Duration::from_secs(15);
/// The served traffic may run ahead of the limit by this time.
const EXCESS_TOLERATED: Duration = Duration::from_secs(10);
/// More excess is forgotten. At the limit, it takes ten times as long to drain.
const EXCESS_MAX: Duration = Duration::from_secs(300);

struct Waiter {
    missing: Cell<u64>,
    filled: Notify,
}

/// A token bucket whose waiters share it by weight.
pub struct Bucket {
    rt: Rt,
    rate: Cell<u64>,
    rate_since: Cell<Instant>,
    /// The bucket has the tokens of the time since.
    empty_at: Cell<Instant>,
    waiters: RefCell<Shares<Rc<Waiter>>>,
    waiters_max: Cell<usize>,
    has_timer: Cell<bool>,
    /// When the served traffic would end if it flowed at the limit.
    served_until: Cell<Instant>,
}

impl Bucket {
    /// Creates a full bucket that gains `rate` tokens per second.
    pub fn new(rt: &Rt, rate: u64) -> Rc<Self> {
        Rc::new(Self {
            rt: rt.clone(),
            rate: Cell::new(rate),
            rate_since: Cell::new(rt.now()),
            empty_at: Cell::default(),
            waiters: RefCell::new(Shares::new()),
            waiters_max: Cell::new(0),
            has_timer: Cell::new(false),
            served_until: Cell::default(),
        })
    }

    /// Changes the rate, if it differs.
    pub fn set_rate(&self, rate: u64) {
        if self.rate.replace(rate) != rate {
            self.rate_since.set(self.rt.now());
            self.served_until.take();
        }
    }

    fn pace(&self) -> Rate {
        Rate::per_second(self.rate.get())
    }

    /// Takes up to `amount` tokens for a caller that has already `waited`. If the draw must wait,
    /// it holds the result of `on_wait` meanwhile.
    pub async fn draw<T>(
        self: &Rc<Self>,
        share: Share,
        amount: u64,
        waited: Duration,
        on_wait: impl FnOnce() -> T,
    ) -> u64 {
        let waiter = Rc::new(Waiter { missing: Cell::new(amount), filled: Notify::new() });
        let (since, credit) = (earlier(self.rt.now(), waited), self.pace().units_in(BURST));
        let ticket = self.waiters.borrow_mut().push(share, since, credit, waiter.clone());
        self.distribute();
        if waiter.missing.get() > 0 {
            let _wait = on_wait();
            self.waiters_max.update(|most| most.max(self.waiters.borrow().len()));
            if !self.has_timer.replace(true) {
                self.rt.spawn(self.clone().serve_waiters());
            }
            let _ = self.rt.timeout(HOLD_MAX, waiter.filled.notified()).await;
        }
        self.waiters.borrow_mut().remove(ticket);
        amount - waiter.missing.get()
    }

    async fn serve_waiters(self: Rc<Self>) {
        while let Some(missing) = self.distribute() {
            self.rt.sleep(self.pace().cost(missing).clamp(TICK_MIN, TICK_MAX)).await;
        }
        self.has_timer.set(false);
    }

    /// Hands out the tokens. Returns the number that the next waiter lacks.
    fn distribute(&self) -> Option<u64> {
        let (now, pace, mut waiters) = (self.rt.now(), self.pace(), self.waiters.borrow_mut());
        self.empty_at.update(|at| at.max(earlier(now, BURST + pace.cost(1))));
        loop {
            let (ticket, waiter) = waiters.first().map(|(ticket, one)| (ticket, one.clone()))?;
            let amount = waiter.missing.get().min(pace.units_in(now.since(self.empty_at.get())));
            self.empty_at.update(|at| at + pace.cost(amount));
            waiters.charge_first(amount);
            waiter.missing.update(|missing| missing - amount);
            if waiter.missing.get() > 0 {
                return Some(waiter.missing.get());
            }
            waiters.remove(ticket);
            waiter.filled.notify_all();
        }
    }

    /// Counts traffic for which clients claim to have drawn tokens. Returns true if it has exceeded
    /// the limit by more than their buffers and retries explain.
    pub fn audit(&self, class: Class, served: u64) -> bool {
        let now = self.rt.now();
        if now.since(self.rate_since.get()) < LEARNING_TIME {
            return false;
        }
        let per_client = if class == Class::Operations { 64 } else { 4 << 20 };
        let buffered = (self.waiters_max.get() as u64 + 16) * per_client;
        let tolerated = now + EXCESS_TOLERATED + self.pace().cost(buffered);
        let until = self.served_until.get().max(now) + self.pace().cost(served) / 10 * 9;
        self.served_until.set(until.min(tolerated + EXCESS_MAX));
        until > tolerated
    }
}

fn earlier(time: Instant, by: Duration) -> Instant {
    Instant::ZERO + time.since(Instant::ZERO + by)
}

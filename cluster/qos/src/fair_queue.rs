//! Divides a resource among shares by weight.
//!
//! While several shares use the resource, the queue limits the work in flight. The backlog then
//! forms here, where it can be reordered. Otherwise work bypasses the queue.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bb_proto::qos::Share;
use bb_runtime::{Instant, Rt};
use futures_channel::oneshot;

use crate::shares::Shares;

/// A share counts as present for this long. An occasional request then finds no deep backlog.
const PRESENCE: Duration = Duration::from_secs(5);
/// Work counts as in flight for one to two such periods. Work that hangs, or that waits for other
/// work in this queue, therefore cannot block it.
const PERIOD: Duration = Duration::from_millis(250);
/// The windows by which a share may catch up.
const CREDIT_WINDOWS: u64 = 8;

/// A weighted fair queue in front of a resource. Cheap to clone.
#[derive(Clone)]
pub struct FairQueue(Rc<Inner>);

struct Inner {
    rt: Rt,
    window: u64,
    /// The latest share, and the time of its last request.
    last: Cell<Option<(Share, Instant)>>,
    contended_until: Cell<Instant>,
    waiters: RefCell<Shares<(u64, oneshot::Sender<FairTurn>)>>,
    period: Cell<u64>,
    /// The cost in flight, by the parity of the period in which it started.
    in_flight: [Cell<u64>; 2],
    has_timer: Cell<bool>,
}

/// Counts work as in flight until it is dropped.
pub struct FairTurn {
    queue: Rc<Inner>,
    period: u64,
    cost: u64,
}

impl FairQueue {
    /// Under contention, work starts while its cost in flight is below `window`.
    pub fn new(rt: &Rt, window: u64) -> Self {
        Self(Rc::new(Inner {
            rt: rt.clone(),
            window,
            last: Cell::new(None),
            contended_until: Cell::default(),
            waiters: RefCell::new(Shares::new()),
            period: Cell::new(0),
            in_flight: Default::default(),
            has_timer: Cell::new(false),
        }))
    }

    /// Notes a request, and returns true if it must [wait for its turn](Self::turn).
    #[inline]
    pub fn is_contended(&self, share: Share, now: Instant) -> bool {
        if let Some((last, at)) = self.0.last.replace(Some((share, now)))
            && last != share
        {
            self.0.contended_until.set(at + PRESENCE);
        }
        now < self.0.contended_until.get()
    }

    /// Waits for a turn. After `wait_max` the caller proceeds without one, so that a small share
    /// causes no timeout.
    pub async fn turn(&self, share: Share, cost: u64, wait_max: Duration) -> Option<FairTurn> {
        let (queue, (sender, mut receiver)) = (&self.0, oneshot::channel());
        let (now, credit) = (queue.rt.cached_now(), CREDIT_WINDOWS * queue.window);
        let ticket = queue.waiters.borrow_mut().push(share, now, credit, (cost, sender));
        queue.dispatch();
        if !queue.has_timer.replace(true) {
            queue.rt.spawn(queue.clone().count_periods());
        }
        if let Ok(turn @ Some(_)) = receiver.try_recv() {
            return turn;
        }
        let turn = queue.rt.timeout(wait_max, receiver).await;
        queue.waiters.borrow_mut().remove(ticket);
        turn.ok()?.ok()
    }

    /// [`Self::is_contended`] and [`Self::turn`] together.
    pub async fn enter(&self, share: Share, cost: u64, wait_max: Duration) -> Option<FairTurn> {
        if !self.is_contended(share, self.0.rt.cached_now()) {
            return None;
        }
        Box::pin(self.turn(share, cost, wait_max)).await
    }
}

impl Inner {
    fn started_in(&self, period: u64) -> &Cell<u64> {
        &self.in_flight[usize::from(period % 2 == 1)]
    }

    fn cost_in_flight(&self) -> u64 {
        self.in_flight.iter().map(Cell::get).sum()
    }

    fn dispatch(self: &Rc<Self>) {
        let mut waiters = self.waiters.borrow_mut();
        while self.cost_in_flight() < self.window
            && let Some((ticket, &(cost, _))) = waiters.first()
        {
            waiters.charge_first(cost);
            let (_, waiter) = waiters.remove(ticket).expect("the first waiter is queued");
            if !waiter.is_canceled() {
                let period = self.period.get();
                self.started_in(period).update(|sum| sum + cost);
                let sent = waiter.send(FairTurn { queue: self.clone(), period, cost });
                assert!(sent.is_ok(), "the waiter is on this thread");
            }
        }
    }

    async fn count_periods(self: Rc<Self>) {
        loop {
            self.rt.sleep(PERIOD).await;
            self.period.update(|period| period + 1);
            self.started_in(self.period.get()).set(0);
            self.dispatch();
            if self.cost_in_flight() == 0 {
                return self.has_timer.set(false);
            }
        }
    }
}

impl Drop for FairTurn {
    fn drop(&mut self) {
        if self.queue.period.get() <= self.period + 1 {
            self.queue.started_in(self.period).update(|sum| sum - self.cost);
            self.queue.dispatch();
        }
    }
}

//! The tokens of one limit that a client or a shard has drawn for one payer.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{ClusterMap, bucket_coordinator};
use bb_proto::meta::{decode, encode};
use bb_proto::qos::{Class, Draw, Grant, Limit};
use bb_proto::{Kind, ServiceClass};
use bb_runtime::limiter::Rate;
use bb_runtime::sync::{Notify, Semaphore};
use bb_runtime::{Instant, Rt};
use bb_transport::{Address, CallFuture, Outgoing};

use crate::bucket::HOLD_MAX;

const DRAW_TIMEOUT: Duration = HOLD_MAX.saturating_add(Duration::from_millis(700));
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The recent grants cover about this time.
const HISTORY: Duration = Duration::from_secs(8);
/// A draw adds this part of the recent grants. That bounds the tokens that an exit wastes.
const BATCH_DIVISOR: u64 = 16;
/// A batch keeps the bucket from other callers for at most this time.
const BATCH_TIME_MAX: Duration = Duration::from_millis(100);
/// Without a coordinator, a caller has at least this part of the limit.
const FALLBACK_DIVISOR: u64 = 256;
/// After an outage of this length, a caller has the whole limit. Calls must reach the point at
/// which they fail if the cluster is down.
const OUTAGE_MAX: Duration = Duration::from_secs(30);
/// The most by which requests may lead their calls, as with readahead, and lag them, as with
/// write-back, without being charged twice.
const LEAD_MAX: i64 = 4 << 20;
const LAG_MAX: i64 = 1 << 30;

/// The connection to the coordinators.
pub trait Link {
    /// The runtime.
    fn rt(&self) -> &Rt;
    /// The cluster map.
    fn map(&self) -> Rc<ClusterMap>;
    /// Sends a request.
    fn send(&self, to: &Address, request: Outgoing) -> CallFuture;
    /// Learns that a draw has failed, so that the map may be outdated.
    fn draw_failed(&self) {}
    /// Learns that a call has been waiting for a limit.
    fn waiting(&self, _limit: &Limit, _since: Instant) {}
}

/// Sends a draw to its coordinator, once.
pub async fn send_draw(link: &dyn Link, draw: &Draw) -> Option<Grant> {
    let to = Address::from(bucket_coordinator(&link.map(), draw.bucket)?.address.as_str());
    let request = Outgoing::new(Kind::QosDraw, ServiceClass::Client, DRAW_TIMEOUT, encode(draw));
    decode(&link.send(&to, request).await.ok()?.body).ok()
}

pub(crate) struct Allowance {
    pub limit: Limit,
    pub class: Class,
    /// The current rate, or 0 once the limit no longer applies.
    pub rate: Cell<u64>,
    request: Draw,
    /// Negative after requests that cost more than their calls.
    tokens: Cell<i64>,
    /// The cost of the calls minus that of their requests. The larger of the two is paid.
    lag: Cell<i64>,
    turn: Semaphore,
    is_drawing: Cell<bool>,
    drawn: Notify,
    recent: Cell<Recent>,
    failing_since: Cell<Option<Instant>>,
}

/// The grants in the `span` before `until`.
#[derive(Clone, Copy, Default)]
struct Recent {
    tokens: u64,
    span: Duration,
    until: Option<Instant>,
}

impl Recent {
    fn rate(self) -> Rate {
        let span_ms = u64::try_from(self.span.as_millis()).unwrap_or(u64::MAX).max(1_000);
        Rate::per_second(self.tokens.saturating_mul(1_000)).divided_by(span_ms)
    }

    fn with(self, tokens: u64, now: Instant) -> Self {
        let span = self.span + now.since(self.until.unwrap_or(now));
        let sum = Self { tokens: self.tokens.saturating_add(tokens), span, until: Some(now) };
        // Halving at intervals rounds less than scaling at each grant.
        match span > HISTORY {
            true => Self { tokens: sum.rate().units_in(HISTORY / 2), span: HISTORY / 2, ..sum },
            false => sum,
        }
    }
}

fn signed(amount: u64) -> i64 {
    amount.min(1 << 48).cast_signed()
}

impl Allowance {
    pub fn new(limit: Limit, request: Draw) -> Rc<Self> {
        Rc::new(Self {
            class: limit.class(),
            rate: Cell::new(limit.rate),
            request: Draw { bucket: limit.bucket, ..request },
            limit,
            tokens: Cell::new(0),
            lag: Cell::new(0),
            turn: Semaphore::new(1),
            is_drawing: Cell::new(false),
            drawn: Notify::new(),
            recent: Cell::default(),
            failing_since: Cell::new(None),
        })
    }

    /// The tokens that are drawn in advance.
    pub fn batch(&self) -> u64 {
        let most = Rate::per_second(self.rate.get()).units_in(BATCH_TIME_MAX);
        most.min(self.recent.get().tokens / BATCH_DIVISOR)
    }

    /// The tokens that are missing for a call. Requests may already have paid for a part of it.
    fn shortfall(&self, amount: u64) -> u64 {
        let missing = self.unpaid(amount) - self.tokens.get();
        if self.rate.get() == 0 { 0 } else { missing.max(0).unsigned_abs() }
    }

    fn unpaid(&self, amount: u64) -> i64 {
        (signed(amount) + self.lag.get().min(0)).max(0)
    }

    /// Whether a call could pay without a wait.
    pub fn has(&self, amount: u64) -> bool {
        amount == 0 || self.turn.free() > 0 && self.shortfall(amount) == 0
    }

    pub fn pay(&self, amount: u64) {
        self.tokens.set(self.tokens.get() - self.unpaid(amount));
        self.lag.update(|lag| (lag + signed(amount)).min(LAG_MAX));
    }

    /// Counts a request, and pays for the part that its calls have not covered.
    pub fn settle(&self, amount: u64) {
        let excess = (signed(amount) - self.lag.get().max(0)).max(0);
        self.tokens.update(|tokens| tokens - excess);
        self.lag.update(|lag| (lag - signed(amount)).max(-LEAD_MAX));
    }

    /// Waits for the tokens of a call, and pays. A cancelled wait leaves them to the next call.
    pub async fn take(self: &Rc<Self>, link: &Rc<dyn Link>, amount: u64) {
        let since = link.rt().now();
        let _turn = self.turn.acquire(1).await;
        while let missing @ 1.. = self.shortfall(amount) {
            if !self.is_drawing.replace(true) {
                link.rt().spawn(self.clone().draw(link.clone(), missing, since));
            }
            link.waiting(&self.limit, since);
            self.drawn.notified().await;
        }
        self.pay(amount);
    }

    async fn draw(self: Rc<Self>, link: Rc<dyn Link>, missing: u64, since: Instant) {
        let (rt, began) = (link.rt(), link.rt().now());
        if self.failing_since.get().is_none() {
            self.recent.update(|recent| recent.with(0, began));
        }
        let waited_ms = u64::try_from(began.since(since).as_millis()).unwrap_or(u64::MAX);
        let draw = Draw { amount: missing.max(self.batch()), waited_ms, ..self.request.clone() };
        let granted = if let Some(grant) = send_draw(&*link, &draw).await {
            self.failing_since.set(None);
            self.rate.set(grant.rate);
            self.recent.update(|recent| recent.with(grant.amount, rt.now()));
            grant.amount
        } else {
            link.draw_failed();
            rt.sleep_until(began + RETRY_INTERVAL).await;
            self.estimate(began, rt.now())
        };
        self.tokens.update(|tokens| tokens + signed(granted));
        self.is_drawing.set(false);
        self.drawn.notify_all();
    }

    /// The tokens for the time of a failed draw. Each caller keeps its recent rate, so their sum
    /// stays within the limit.
    fn estimate(&self, began: Instant, now: Instant) -> u64 {
        let since = self.failing_since.get().unwrap_or(began);
        self.failing_since.set(Some(since));
        let divisor = if now.since(since) < OUTAGE_MAX { FALLBACK_DIVISOR } else { 1 };
        let limit = Rate::per_second(self.rate.get());
        let tokens =
            |rate: Rate| rate.units_in(now.since(since)) - rate.units_in(began.since(since));
        tokens(self.recent.get().rate()).max(tokens(limit.divided_by(divisor)))
    }
}

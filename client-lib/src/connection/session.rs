//! The client's session: opens and renews it, replaces it if it is lost, and assigns sequence
//! numbers to operations.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_proto::accounting::UsageDelta;
use bb_proto::meta::{self, SessionOpen, SessionOpenReply, SessionRenew, SessionRenewReply};
use bb_proto::qos::Stamp;
use bb_proto::{
    Code, Kind, PartitionId, PgId, SessionId, Tick, partition_of_session, session_of_key,
};
use bb_runtime::Instant;
use bb_transport::CallError;

use super::identity::Identity;
use super::rpc::{Request, Rpc};
use crate::accounting::usage::Meters;
use crate::error::Result;
use crate::options::ClientOptions;
use crate::waiting::Wait;

/// Enough to find a partition that is served, even if only one in a hundred is.
const KEY_DRAWS_MAX: usize = 1_000;

/// The longest time for which a client holds back its usage. A killed process loses that much.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a close retries. It covers the handover of a partition, and delays a program's exit.
const CLOSE_RETRY_PERIOD: Duration = Duration::from_secs(3);

/// Why the servers refuse a session.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SessionEnd {
    Expired,
    /// The servers have another key or authentication method.
    Revoked,
}

/// A session and its sequence numbers.
pub(crate) struct Session {
    pub rpc: Rpc,
    options: Rc<ClientOptions>,
    id: Cell<SessionId>,
    /// The number of earlier sessions that have expired, and whose locks have thus lapsed.
    expiries: Cell<u32>,
    lease: Cell<Duration>,
    next: Cell<u64>,
    in_flight: RefCell<BTreeSet<u64>>,
    next_pg: Cell<u32>,
    /// The mount point of the backing file system, as the server reported it.
    pub mount_point: RefCell<String>,
    pub identity: Identity,
    /// The digest of the active trees, as the server last reported it.
    pub trees: Cell<u64>,
    /// The last scratch directory in which an operation has run, or 0.
    pub scratch_tree: Cell<u64>,
    /// The usage outlives a lost session, and is reported in the next one.
    pub meters: Meters,
    is_reporting: Cell<bool>,
}

/// The sequence number of an operation in flight. Once it is dropped, the server may discard the
/// operation's result.
pub(crate) struct SequenceGuard {
    session: Rc<Session>,
    pub id: SessionId,
    pub sequence: u64,
}

impl Drop for SequenceGuard {
    fn drop(&mut self) {
        if self.session.id.get() == self.id {
            self.session.in_flight.borrow_mut().remove(&self.sequence);
        }
    }
}

impl Session {
    pub async fn open(rpc: Rpc, options: Rc<ClientOptions>) -> Result<Rc<Self>> {
        let session = Rc::new(Self {
            rpc,
            options,
            id: Cell::default(),
            expiries: Cell::new(0),
            lease: Cell::default(),
            next: Cell::new(1),
            in_flight: RefCell::default(),
            next_pg: Cell::new(1),
            mount_point: RefCell::default(),
            identity: Identity::default(),
            trees: Cell::new(0),
            scratch_tree: Cell::new(0),
            meters: Meters::default(),
            is_reporting: Cell::new(false),
        });
        session.open_now().await?;
        let rt = session.rpc.rt().clone();
        rt.spawn(renew(Rc::downgrade(&session), rt.clone()));
        Ok(session)
    }

    /// Draws a random key. It prefers one whose partition is not down.
    fn draw_key(&self) -> Vec<u8> {
        let rt = self.rpc.rt();
        let map = self.rpc.map();
        let draw = || [rt.random_u64().to_le_bytes(), rt.random_u64().to_le_bytes()].concat();
        let is_served = |key: &Vec<u8>| {
            let partition = partition_of_session(session_of_key(key), map.partition_count());
            map.partition(partition).is_some_and(|entry| map.is_active(entry.primary))
        };
        std::iter::repeat_with(draw).take(KEY_DRAWS_MAX).find(is_served).unwrap_or_else(draw)
    }

    async fn open_now(&self) -> Result<()> {
        let rt = self.rpc.rt();
        // Use a new key for each attempt: this key's partition may be down while another's is up.
        let body = || {
            meta::encode(&SessionOpen {
                key: self.draw_key(),
                host: self.options.host.clone(),
                pid: self.options.pid,
                job: self.options.job,
                owner: None,
            })
        };
        let response = self.rpc.call_any(Kind::SessionOpen, body).await?;
        let reply: SessionOpenReply = meta::decode(&response.body)?;
        self.rpc.observe_tick(Tick(reply.tick));
        self.in_flight.borrow_mut().clear();
        self.next.set(1);
        self.lease.set(Duration::from_millis(u64::from(reply.lease_ms.max(300))));
        self.id.set(SessionId(reply.session));
        self.trees.set(reply.trees);
        self.rpc.payers().note_stamp(Stamp(reply.rules), rt.now());
        self.identity.authenticated.set(reply.uid.zip(reply.gid));
        if !reply.mount_point.is_empty() {
            self.mount_point.replace(reply.mount_point);
        }
        Ok(())
    }

    /// How long the session lives without a renewal.
    pub fn lease(&self) -> Duration {
        self.lease.get()
    }

    pub fn id(&self) -> SessionId {
        self.id.get()
    }

    /// The number of this client's sessions that have expired.
    pub fn expiries(&self) -> u32 {
        self.expiries.get()
    }

    /// The partition that owns the session.
    pub fn partition(&self) -> PartitionId {
        partition_of_session(self.id.get(), self.rpc.map().partition_count())
    }

    /// Opens a new session in place of `lost`, unless that has been done. Calls must be serialized.
    /// Returns true if this call opened it, in which case the caller must reopen the files.
    pub async fn replace(&self, lost: SessionId, end: SessionEnd) -> Result<bool> {
        if self.id.get() != lost {
            return Ok(false);
        }
        match end {
            SessionEnd::Expired => {
                tracing::warn!("session {lost} expired or was lost; opening a new one");
                self.expiries.set(self.expiries.get().wrapping_add(1));
            }
            SessionEnd::Revoked => {
                tracing::info!("the servers' key or authentication has changed; reopening files");
            }
        }
        self.open_now().await?;
        Ok(true)
    }

    /// Allocates a sequence number, which stays in flight until it is dropped.
    pub fn next_sequence(self: &Rc<Self>) -> SequenceGuard {
        let sequence = self.next.get();
        self.next.set(sequence + 1);
        self.in_flight.borrow_mut().insert(sequence);
        SequenceGuard { session: self.clone(), id: self.id.get(), sequence }
    }

    /// The highest sequence number up to which all replies have arrived.
    pub fn acknowledged(&self) -> u64 {
        self.in_flight.borrow().first().copied().unwrap_or_else(|| self.next.get()) - 1
    }

    /// Allocates a parity group id. Its slot is one tick before the latest known tick.
    ///
    /// Servers learn the tick from their leases, up to half a second apart, and reject a slot that
    /// is ahead of their tick. With the latest tick, a quarter of all blocks would be sent twice.
    /// The only cost of the older slot is that the window of invariant 1 (orphan blocks) is one
    /// tick shorter.
    pub fn next_pg_id(&self, home: PartitionId) -> PgId {
        let sequence = self.next_pg.get();
        // Wraps after nearly 2^32 groups. The slot has changed by then.
        self.next_pg.set((sequence + 1) % PgId::APPEND_SEQUENCES);
        let newest = self.rpc.tick().0;
        // The first tick has no predecessor.
        let slot = Tick(newest.saturating_sub(1).max(newest.min(1)));
        PgId { slot, session: self.id.get(), sequence, home }
    }

    /// Reports the usage and closes the session. If its partition is unavailable, the session
    /// expires with its lease.
    pub async fn close(&self) {
        let wait = Wait::new(self.rt().now(), self.options.request_timeout);
        let retry_until = self.rt().now() + CLOSE_RETRY_PERIOD;
        self.meters.begin_report();
        let (usage, number) = self.meters.unconfirmed();
        self.meters.confirm(number);
        // A close can fail after it has counted the usage, which the next primary would count again.
        let report = (!usage.is_empty()).then(|| self.renewal(Kind::SessionRenew, usage));
        for request in report.into_iter().chain([self.renewal(Kind::SessionClose, Vec::new())]) {
            if !self.send_last(&request, wait, retry_until).await {
                return;
            }
        }
    }

    /// Sends a request of an exiting program, and returns true if it succeeded. It follows a
    /// partition that has moved, but does not wait for a server that is down.
    async fn send_last(&self, request: &Request, wait: Wait, retry_until: Instant) -> bool {
        for attempt in 0.. {
            match self.rpc.attempt(self.partition(), request.clone(), wait).await {
                Ok(_) => return true,
                Err(CallError::Refused(failure, _))
                    if matches!(failure.kind(), Code::Busy | Code::Fenced) => {}
                Err(CallError::TimedOut | CallError::Disconnected { .. }) if attempt == 0 => {}
                Err(_) => break,
            }
            let pause = async {
                self.rpc.back_off(attempt).await;
                self.rpc.refresh_map().await;
            };
            if self.rt().timeout(retry_until.since(self.rt().now()), pause).await.is_err() {
                break;
            }
        }
        false
    }

    pub fn rt(&self) -> &bb_runtime::Rt {
        self.rpc.rt()
    }

    /// Starts the task that reports usage. An idle client has none, and so needs no timer.
    pub fn schedule_report(self: &Rc<Self>) {
        if !self.is_reporting.replace(true) {
            // The reply brings the QoS rules, which an idle client may have missed.
            let due = self.rpc.payers().confirmed_at.get() + REPORT_INTERVAL;
            let pause = due.since(self.rt().now());
            self.rt().spawn(report(Rc::downgrade(self), self.rt().clone(), pause));
        }
    }

    /// Reports the usage so far, and waits briefly for the reply.
    pub async fn report_now(&self) {
        self.meters.begin_report();
        if self.meters.has_unconfirmed() {
            let _ = self.rt().timeout(REPORT_INTERVAL, self.send_reports()).await;
        }
    }

    async fn send_reports(&self) -> Result<()> {
        let (usage, number) = self.meters.unconfirmed();
        let reply =
            self.rpc.call(self.partition(), &self.renewal(Kind::SessionRenew, usage)).await?;
        self.apply_renewal(&reply.body);
        self.meters.confirm(number);
        Ok(())
    }

    fn apply_renewal(&self, body: &[u8]) -> Option<SessionRenewReply> {
        meta::decode::<SessionRenewReply>(body).ok().inspect(|reply| {
            self.trees.set(reply.trees);
            self.rpc.payers().note_stamp(Stamp(reply.rules), self.rt().now());
        })
    }

    fn renewal(&self, kind: Kind, usage: Vec<UsageDelta>) -> Request {
        let (session, acknowledged) = (self.id.get().0, self.acknowledged());
        Request::new(kind, meta::encode(&SessionRenew { session, acknowledged, usage }))
    }
}

/// Reports the usage at intervals, until none is left.
async fn report(session: Weak<Session>, rt: bb_runtime::Rt, mut pause: Duration) {
    loop {
        rt.sleep(pause).await;
        let Some(session) = session.upgrade() else { return };
        // While the cluster is unavailable, the usage adds up in the meters and not in a queue.
        if !session.meters.has_unconfirmed() {
            session.meters.begin_report();
        }
        let began = rt.now();
        pause = if session.meters.has_unconfirmed() && session.send_reports().await.is_err() {
            session.lease() / 3
        } else {
            REPORT_INTERVAL.saturating_sub(rt.now().since(began))
        };
        if !session.meters.has_unreported() {
            return session.is_reporting.set(false);
        }
    }
}

/// Renews the session three times per lease, for as long as it is in use.
async fn renew(session: Weak<Session>, rt: bb_runtime::Rt) {
    loop {
        let Some(wait) = session.upgrade().map(|s| s.lease.get() / 3) else { return };
        rt.sleep(wait).await;
        // Done here, so that the counts of suppressed warnings need no timer of their own.
        bb_runtime::log_limit::report_due();
        let Some(session) = session.upgrade() else { return };
        let rpc = &session.rpc;
        match rpc.call(session.partition(), &session.renewal(Kind::SessionRenew, Vec::new())).await
        {
            // A new geometry or a new node fails no request, so nothing else would reveal it.
            Ok(reply) => {
                let reply = session.apply_renewal(&reply.body);
                if reply.is_some_and(|reply| reply.epoch > rpc.map().epoch) {
                    // A slow fetch must not delay the next renewal.
                    let rpc = rpc.clone();
                    rt.spawn(async move { rpc.refresh_map().await });
                }
            }
            // The next call that needs a lost session replaces it. Nothing depends on it until then.
            Err(error) if error.is(Code::NoSession) => {}
            Err(error) => tracing::warn!(%error, "failed to renew the session; will retry"),
        }
    }
}

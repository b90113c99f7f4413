//! Connecting: attempts, backoff, and falling back from one tier of routes to the next.

use std::rc::Rc;
use std::time::Duration;

use bb_proto::Failure;
use bb_runtime::Instant;

use super::Inner;
use super::probe::LARGE_PING_BYTES;
use super::routes::{Attempt, Connected, RouteSlot, Routes, SlotState};
use crate::client_conn::Conn;
use crate::handshake::{self, Dialing, HandshakeError, Identity};
use crate::link::{Lane, LinkError};
use crate::rails::{Route, fallback_forbidden};
use crate::verbs::AtLimit;
use crate::{Address, CallError, LoadReport, Role};

/// How long control and metadata wait for a tier before they try the next one too: leases must
/// not expire over a dead rail. Bulk waits for the whole attempt, to keep payload on the best rail.
const URGENT_TIER_WAIT: Duration = Duration::from_millis(250);
/// A route that fails while another works is retried this many times less often.
const STANDBY_BACKOFF_FACTOR: u32 = 8;

/// After a full server has refused a queue pair, the route rests for one to two times this long.
const REFUSED_BACKOFF: Duration = Duration::from_secs(2);

/// A client doubles its timeout after a slow handshake, up to this many times. A server with a long
/// queue would otherwise greet only clients that have given up, and never catch up.
const HANDSHAKE_DOUBLINGS_MAX: u32 = 4;

const NOT_CONNECTED: CallError = CallError::Disconnected { maybe_sent: false };

fn timed_out() -> (CallError, String) {
    (NOT_CONNECTED, "connecting timed out".to_owned())
}

impl Inner {
    /// A working connection, if there is one. Routes that should share its load or replace it
    /// are connected in the background. File data waits for a better route that has not failed.
    pub(super) fn established(
        self: &Rc<Self>,
        routes: &Rc<Routes>,
        is_data: bool,
    ) -> Option<Rc<Conn>> {
        let (tier, slot, conn) = routes.pick(is_data)?;
        if routes.has_alternatives() {
            self.monitor(routes, slot, &conn);
            let wanted = if routes.lane == Lane::Bulk { tier + 1 } else { tier };
            for slot in routes.tiers[..wanted].iter().flatten() {
                if slot.live().is_none()
                    && slot.state.borrow().retry_at <= self.rt.cached_now()
                    && self.may_dial(routes, slot, is_data)
                {
                    self.start_attempt(routes, slot);
                }
            }
            if is_data && routes.expects_better(tier) {
                return None;
            }
        }
        Some(conn)
    }

    /// Like [`Self::connected`], with a timeout. A call that a limit held back never reports a
    /// timeout, which its caller would blame on the server.
    pub(super) async fn connected_within(
        self: &Rc<Self>,
        routes: Rc<Routes>,
        is_data: bool,
        limit: Duration,
    ) -> Connected {
        let began = self.rt.now();
        let mut connected = std::pin::pin!(self.clone().connected(routes.clone(), is_data));
        // Such a call ends early, because a late connection would leave no time for the reply.
        if let Ok(result) = self.rt.timeout(limit / 2, &mut connected).await {
            return result;
        }
        if let Some(error) = routes.held_back(began) {
            return Err(error);
        }
        let result = self.rt.timeout(limit - limit / 2, connected).await;
        result.map_err(|_| routes.held_back(began).unwrap_or(CallError::TimedOut))?
    }

    /// Connects over the best route that works. If none does, the error is the main address's.
    async fn connected(self: Rc<Self>, routes: Rc<Routes>, is_data: bool) -> Connected {
        let wait =
            if routes.lane == Lane::Bulk { self.config.connect_limit } else { URGENT_TIER_WAIT };
        // Shared by all calls, so that calls with short deadlines reach the later tiers as well.
        let mut next_tier_at = routes.down_since.get().unwrap_or_else(|| self.rt.now());
        routes.down_since.set(Some(next_tier_at));
        let mut tiers = routes.tiers.iter().peekable();
        let mut attempts: Vec<Attempt> = Vec::new();
        loop {
            let changed = routes.changed.notified();
            if let Some(conn) = self.established(&routes, is_data) {
                return Ok(conn);
            }
            if self.closed.is_set() {
                return Err(NOT_CONNECTED);
            }
            let all_ended = attempts.iter().all(|attempt| attempt.borrow().is_some());
            if let Some(tier) = tiers.next_if(|_| all_ended || self.rt.now() >= next_tier_at) {
                let down = tier.iter().filter(|slot| slot.live().is_none());
                let allowed = down.filter(|slot| self.may_dial(&routes, slot, is_data));
                attempts.extend(allowed.map(|slot| self.start_attempt(&routes, slot)));
                next_tier_at = next_tier_at + wait;
            } else if tiers.peek().is_some() {
                // Either an attempt ends or the next tier is due.
                let _ = self.rt.timeout(next_tier_at.since(self.rt.now()), changed).await;
            } else if all_ended && !(is_data && routes.expects_better(routes.tiers.len())) {
                if is_data && routes.forbids_fallback() {
                    return Err(self.no_rail(&routes));
                }
                let last = attempts.last().and_then(|attempt| attempt.borrow().clone());
                return last.unwrap_or(Err(NOT_CONNECTED));
            } else {
                changed.await;
            }
        }
    }

    /// The error for file data that has no rail, and must not use the main address.
    fn no_rail(&self, routes: &Routes) -> CallError {
        routes.held_back(self.rt.now()).unwrap_or_else(|| {
            if routes.slots().any(|slot| self.is_limited(&slot.route) && !slot.has_failed()) {
                return CallError::connection_wait("this process has no free queue pair");
            }
            CallError::Refused(fallback_forbidden(), LoadReport::default())
        })
    }

    /// Returns the connection attempt of a route that is down, starting one unless one is in
    /// flight.
    pub(super) fn start_attempt(
        self: &Rc<Self>,
        routes: &Rc<Routes>,
        slot: &Rc<RouteSlot>,
    ) -> Attempt {
        let mut state = slot.state.borrow_mut();
        if let Some(attempt) = &state.attempt {
            return attempt.clone();
        }
        // A connection that lived only for a moment counts as a failed attempt: a server that
        // accepts and closes at once must not be dialled in a tight loop.
        if let Some(lost) = state.conn.take() {
            state.has_failed = !lost.is_released();
            if state.has_failed && lost.age() < self.config.backoff_max {
                self.back_off(&mut state);
            } else {
                state.failures = 0;
            }
        }
        let attempt = Attempt::default();
        state.attempt = Some(attempt.clone());
        state.paced_until = self.reserve(slot).unwrap_or_default();
        let (inner, not_before) = (self.clone(), state.not_before.max(state.paced_until));
        let (routes, slot, result) = (routes.clone(), slot.clone(), attempt.clone());
        self.rt.spawn(async move {
            let connected = inner.attempt(&routes, &slot, not_before).await;
            *result.borrow_mut() = Some(connected);
            routes.changed.notify_all();
        });
        attempt
    }

    /// Makes one connection attempt, after the backoff from earlier failures.
    async fn attempt(&self, routes: &Routes, slot: &RouteSlot, not_before: Instant) -> Connected {
        let witness = routes.slots().find_map(|other| other.live());
        let dial = async {
            self.rt.sleep_until(not_before).await;
            self.count(|stats| stats.attempts += 1);
            self.dial(&routes.peer, slot, routes.lane).await
        };
        let mut result = self.closed.or(dial).await.unwrap_or_else(|| Err(timed_out()));
        // The handshake also succeeds on a rail that drops only large packets.
        let must_verify = witness.is_some() && slot.state.borrow().silences > 0;
        if must_verify
            && let Ok((conn, _)) = &result
            && !self.carries_large(conn, routes.lane).await
        {
            conn.close(&LinkError::Closed);
            result = Err((NOT_CONNECTED, "large packets are lost".to_owned()));
        }
        let mut state = slot.state.borrow_mut();
        state.attempt = None;
        (state.has_failed, state.limit_reached) = (result.is_err(), None);
        match result {
            Ok((conn, _)) if state.is_retired => {
                conn.close(&LinkError::Closed);
                Err(NOT_CONNECTED)
            }
            // The cluster was pinned during the handshake.
            Ok((conn, cluster)) if !self.accepts_cluster(&cluster) => {
                conn.close(&LinkError::Closed);
                Err(CallError::Rejected(handshake::OTHER_CLUSTER.to_owned()))
            }
            Ok((conn, cluster)) => {
                state.cluster = cluster;
                self.outages.ended(&slot.route);
                self.connect_errors.borrow_mut().remove(&routes.peer);
                (state.conn, state.is_monitored) = (Some(conn.clone()), false);
                Ok(conn)
            }
            Err((error, why)) => {
                self.back_off(&mut state);
                // A caller that has dropped its call, such as a hedged read, sees no error.
                if witness.is_none() {
                    self.failed_peers.borrow_mut().insert(routes.peer.clone());
                }
                if error.is_connection_wait() {
                    if self.is_limited(&slot.route) {
                        state.retry_at =
                            self.rt.now() + REFUSED_BACKOFF + self.random_part(REFUSED_BACKOFF);
                    }
                    state.limit_reached = Some(error.clone());
                    self.connect_errors.borrow_mut().remove(&routes.peer);
                    return Err(error);
                }
                if matches!(error, CallError::Refused(..)) {
                    // A local shortage. The next call must not wait to learn whether it is over.
                    state.not_before = self.rt.now();
                    return Err(error);
                }
                // Another route worked throughout, so the rail is down and the server is not.
                if witness.is_some_and(|conn| !conn.is_closed()) {
                    self.outages.began(&slot.route, &why, self.rt.now());
                } else if slot.route.address == routes.peer {
                    self.connect_errors.borrow_mut().insert(routes.peer.clone(), why);
                }
                Err(error)
            }
        }
    }

    pub(super) async fn carries_large(&self, conn: &Rc<Conn>, lane: Lane) -> bool {
        let ping = conn.ping(lane, LARGE_PING_BYTES);
        self.rt.timeout(self.config.connect_limit, ping).await.unwrap_or(false)
    }

    fn back_off(&self, state: &mut SlotState) {
        self.count(|stats| stats.failures += 1);
        let doublings = state.failures.min(16);
        state.failures = state.failures.saturating_add(1);
        let delay = self.config.backoff_min.saturating_mul(1 << doublings);
        let delay = delay.min(self.config.backoff_max);
        // Half of the delay is jitter, so that the clients of a restarted server do not all
        // reconnect at once.
        let delay = delay / 2 + self.random_part(delay / 2);
        state.not_before = self.rt.now() + delay;
        state.retry_at = self.rt.now() + delay * STANDBY_BACKOFF_FACTOR;
    }

    /// Connects and runs the handshake. Returns the connection and the peer's cluster. An error
    /// includes its cause for the log.
    pub(super) async fn dial(
        &self,
        peer: &Address,
        slot: &RouteSlot,
        lane: Lane,
    ) -> Result<(Rc<Conn>, Vec<u8>), (CallError, String)> {
        let (route, began, limit) = (&slot.route, self.rt.now(), self.config.connect_limit);
        slot.state.borrow_mut().was_reached = false;
        let connected = self.rt.timeout(limit, self.network.connect_route(route, lane)).await;
        let mut link = connected.map_err(|_| timed_out())?.map_err(|error| {
            tracing::debug!(%route, %error, "cannot connect");
            let call_error = match AtLimit::of(&error) {
                Some(limit) => CallError::connection_wait(limit.to_string()),
                None => self.shortage(error.shortage_errno(), route).unwrap_or(NOT_CONNECTED),
            };
            (call_error, error.to_string())
        })?;
        slot.state.borrow_mut().was_reached = true;
        let identity = Identity {
            cluster: self.cluster.borrow().clone(),
            auth: self.trust.method(),
            ..self.config.identity.clone()
        };
        let dialing = Dialing {
            is_admin: self.config.is_admin,
            minimum: self.trust.minimum(peer),
            workers: self.workers.borrow().clone(),
        };
        let doublings = std::mem::take(&mut slot.state.borrow_mut().slow_handshakes);
        let left = (began + limit.saturating_mul(1 << doublings)).since(self.rt.now());
        let greeting = handshake::initiate(&mut link, lane, &identity, dialing);
        let greeted = self.rt.timeout(left, greeting).await;
        let Ok(greeted) = greeted else {
            if identity.role == Role::Client {
                slot.state.borrow_mut().slow_handshakes =
                    (doublings + 1).min(HANDSHAKE_DOUBLINGS_MAX);
            }
            return Err(timed_out());
        };
        let error = match greeted {
            Ok(agreed) => {
                tracing::debug!(%route, host = %agreed.host, ?lane, "connected");
                self.trust.accepted(peer, &agreed);
                let conn = Conn::start(&self.rt, link, &agreed, self.config.clone());
                return Ok((conn, agreed.cluster));
            }
            Err(error) => error,
        };
        link.send.close();
        match &error {
            HandshakeError::Link(error) => tracing::debug!(%route, %error, "handshake failed"),
            HandshakeError::PeerUnavailable(why) if why.contains("the server is starting") => {
                tracing::debug!(%route, %error, "handshake failed");
            }
            HandshakeError::Full(why) => {
                return Err((CallError::connection_wait(why.clone()), why.clone()));
            }
            _ => self.log_limiter.log_closed(&self.rt, &route.address.0, &error),
        }
        let why = error.to_string();
        let errno = match &error {
            HandshakeError::Link(error) => error.shortage_errno(),
            // libmunge does not report why it could not reach munged.
            HandshakeError::LocalUnavailable(_) => self.network.probe_shortage(),
            _ => None,
        };
        if let Some(shortage) = self.shortage(errno, route) {
            return Err((shortage, why));
        }
        Err((self.trust.failed(error), why))
    }

    /// The error for a local shortage of descriptors or memory. A client reports it to the program,
    /// which alone can end it. A server retries instead.
    fn shortage(&self, errno: Option<i32>, route: &Route) -> Option<CallError> {
        let errno = errno.filter(|_| self.config.identity.role == Role::Client)?;
        let failure = Failure::errno(errno, format!("cannot connect over {route}"));
        Some(CallError::Refused(failure, LoadReport::default()))
    }
}

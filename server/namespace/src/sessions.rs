//! Session handlers and lease expiry. Every namespace request enters here.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_context::authorize;
use bb_context::payer::{TURN_WAIT_MAX, share_of};
use bb_files::throttle::Throttle;
use bb_files::{FileContext, FileService};
use bb_partition::session::{SessionChange, SessionMutation, SessionOutcome};
use bb_partition::{Mutation, Partition};
use bb_proto::meta::{
    Done, Namespace as Request, SessionClient, SessionOpen, SessionOpenReply, SessionRenew,
    SessionRenewReply, decode, encode,
};
use bb_proto::session_of_key;
use bb_proto::{Code, Failure, Kind, PartitionId, ServiceClass, SessionId, partition_of_session};
use bb_runtime::{Instant, boxed};
use bb_transport::{Incoming, Peer, Response, Role};
use futures_util::future::LocalBoxFuture;

use super::NamespaceService;
use super::limits::Limits;
use crate::accounting::Ledger;
use crate::duplicates::no_session;

/// Valid key lengths. A key has at least 128 random bits, so that no two clients pick the same one.
const KEY_BYTES: std::ops::RangeInclusive<usize> = 16..=64;

/// How often sessions are checked for expiry.
const CHECKS_PER_LEASE: u32 = 4;

/// In an instance, clients are told this lease, and so renew their sessions every 1.5 s.
const JOB_LEASE: Duration = Duration::from_millis(4_500);
const JOB_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// In a full instance, a session without a connection ends after this silence. A killed program would
/// otherwise hold the space of its removed files for a whole lease.
const JOB_SILENCE_WHEN_FULL: Duration = Duration::from_secs(2);

/// Finds a partition of this node.
pub type FindPartition = Rc<dyn Fn(PartitionId) -> Option<Rc<Partition>>>;

/// A connection that the server has closed never tells that its client has left.
const CONNECTION_AGE_MAX: Duration = Duration::from_hours(7 * 24);

/// The connection that a session has used last.
struct Connection {
    peer: Peer,
    /// Lives as long as the connection, but only if this shard has accepted it. The request of another
    /// shard's connection has a copy of the peer.
    local: Weak<Peer>,
    used_at: Instant,
}

impl Connection {
    /// True if the client is running, or only stopped.
    fn has_client(&self, now: Instant) -> bool {
        self.peer.presence.absence(now).is_none() && now.since(self.used_at) < CONNECTION_AGE_MAX
    }
}

/// Serves the sessions of this node's partitions.
pub struct SessionService {
    ctx: FileContext,
    find: FindPartition,
    namespace: Rc<dyn NamespaceService>,
    files: Rc<FileService>,
    lease: Duration,
    /// The expiry checks since each session's last request. Unlike the clock, this count stands
    /// still while the server is frozen and cannot receive renewals.
    silence: RefCell<BTreeMap<SessionId, u32>>,
    /// The connection of each session's last request. A stopped program renews nothing, but its
    /// connection stays open.
    connections: RefCell<BTreeMap<SessionId, Connection>>,
    /// True in an instance, where a stopped program keeps its session: it holds up no other user.
    follows_connections: Cell<bool>,
    ledger: Ledger,
    limits: Limits,
}

fn is_known(partition: &Partition, session: SessionId) -> bool {
    partition.state().sessions.get(session).is_some()
}

impl SessionService {
    /// Creates the service. A session expires if its client sends nothing for `lease`. The job
    /// statistics take a part of the shard's `metadata_bytes_max`.
    pub fn new(
        ctx: FileContext,
        find: FindPartition,
        namespace: Rc<dyn NamespaceService>,
        files: Rc<FileService>,
        lease: Duration,
        metadata_bytes_max: u64,
    ) -> Rc<Self> {
        let ledger = Ledger::new(ctx.rt.clone(), ctx.shared.clone(), metadata_bytes_max);
        let limits = Limits::new(&ctx);
        Rc::new(Self {
            ctx,
            find,
            namespace,
            files,
            lease,
            silence: RefCell::default(),
            connections: RefCell::default(),
            follows_connections: Cell::new(false),
            ledger,
            limits,
        })
    }

    /// The usage that the sessions of this shard have reported.
    pub const fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// Handles `SessionOpen`. The request names no partition, so this node forwards it if
    /// necessary.
    ///
    /// # Errors
    /// [`Code::Invalid`] for an unusable key, [`Code::Busy`] if the session's partition has no
    /// serving primary yet, or a log error.
    #[inline(never)]
    pub fn open<'a>(
        &'a self,
        request: &'a Incoming,
    ) -> LocalBoxFuture<'a, Result<Response, Failure>> {
        boxed(|| async move {
            let mut open: SessionOpen = decode(&request.body)?;
            // A request forwarded by a server already carries its owner.
            if request.peer.role == Role::Client {
                open.owner = authorize::owner(&self.ctx.shared, &request.peer)?;
            }
            if !KEY_BYTES.contains(&open.key.len()) {
                return Err(Failure::new(Code::Invalid, "a session key must have 16 to 64 bytes"));
            }
            let client = request.peer.proven.filter(|_| request.peer.role == Role::Client);
            let (uid, gid) = client.map(|user| (user.uid, user.gid)).unzip();
            let session = session_of_key(&open.key);
            let id = partition_of_session(session, self.ctx.shared.map().partition_count());
            let Some(partition) = (self.find)(id) else {
                // Forward at most once. The map may name this process while it is still taking over,
                // and two servers with different maps would bounce the request between them.
                if request.peer.role == Role::Server {
                    return Err(Failure::new(
                        Code::Busy,
                        "the session's partition has no serving primary yet",
                    ));
                }
                let reply: SessionOpenReply = self.ctx.call(Kind::SessionOpen, id, &open).await?;
                return Ok(Response::body(encode(&SessionOpenReply { uid, gid, ..reply })));
            };
            match self.log(&partition, session, SessionChange::Open(open)).await? {
                SessionOutcome::Done => {}
                _ => {
                    return Err(Failure::new(
                        Code::Invalid,
                        "the session key was already used; generate a new one",
                    ));
                }
            }
            self.renew_lease(session);
            let lease = if self.follows_connections.get() { JOB_LEASE } else { self.lease };
            let reply = SessionOpenReply {
                session: session.0,
                tick: self.ctx.shared.tick().0,
                lease_ms: u32::try_from(lease.as_millis()).unwrap_or(u32::MAX),
                mount_point: self.ctx.bfs.mount_point().unwrap_or_default().to_owned(),
                uid,
                gid,
                trees: self.ctx.shared.annex().tree_digest(),
                rules: self.ctx.shared.rules_stamp().0,
            };
            Ok(Response::body(encode(&reply)))
        })
    }

    /// Handles a request addressed to `partition`.
    ///
    /// # Errors
    /// The handler's error.
    #[inline(never)]
    pub fn handle(
        self: Rc<Self>,
        partition: Rc<Partition>,
        request: Incoming,
    ) -> LocalBoxFuture<'static, Result<Response, Failure>> {
        boxed(|| async move {
            match request.header.kind {
                Kind::Namespace => {
                    let mut message: Request = decode(&request.body)?;
                    let session = SessionId(message.session);
                    message.owner = self.authorize(&partition, session, &request.peer)?;
                    self.renew_lease(session);
                    self.note_connection(session, &request.peer);
                    let shared = &self.ctx.shared;
                    let claimed = message.credentials.groups.clone();
                    message.credentials = authorize::effective_credentials(
                        shared,
                        message.credentials,
                        &request.peer,
                    )
                    .await?;
                    let ignored = authorize::IgnoredGroups::new(claimed, &message.credentials);
                    let stamp = shared.rules_stamp();
                    if stamp.has_rules() && Throttle::concerns(&request) {
                        Box::pin(self.limits.admit(
                            (&self.namespace, &partition),
                            &request,
                            &message,
                        ))
                        .await?;
                    }
                    super::limits::charge_publishing(&request, &mut message);
                    let share = share_of(shared, &request, message.credentials.uid);
                    let _turn = self.limits.queue.enter(share, 1, TURN_WAIT_MAX).await;
                    let reply = self.namespace.clone().perform(partition, message).await;
                    let mut reply = reply.map_err(|failure| ignored.explain(failure))?;
                    reply.rules = stamp.0;
                    Ok(Response::body(encode(&reply)))
                }
                Kind::SessionRenew => {
                    let message: SessionRenew = decode(&request.body)?;
                    let session = SessionId(message.session);
                    self.authorize(&partition, session, &request.peer)?;
                    self.renew_lease(session);
                    self.note_connection(session, &request.peer);
                    Box::pin(self.ledger.record(&partition, session, message.usage)).await?;
                    let (epoch, rules) =
                        (self.ctx.shared.map().epoch, self.ctx.shared.rules_stamp().0);
                    Ok(Response::body(encode(&SessionRenewReply {
                        epoch,
                        trees: self.ctx.shared.annex().tree_digest(),
                        rules,
                    })))
                }
                Kind::SessionClient => {
                    let message: SessionRenew = decode(&request.body)?;
                    let description = self.describe_client(&partition, SessionId(message.session));
                    Ok(Response::body(encode(&SessionClient { description })))
                }
                // From a server, this ends the session's opens in one partition.
                Kind::SessionClose if request.peer.role == Role::Server => {
                    self.files.clone().handle(partition, request).await
                }
                Kind::SessionClose => {
                    let message: SessionRenew = decode(&request.body)?;
                    let session = SessionId(message.session);
                    if is_known(&partition, session) {
                        self.authorize(&partition, session, &request.peer)?;
                        Box::pin(self.ledger.record(&partition, session, message.usage)).await?;
                    }
                    self.close(&partition, session).await?;
                    Ok(Response::body(encode(&Done {})))
                }
                kind => Err(Failure::unhandled(kind)),
            }
        })
    }

    /// Checks that the session exists and that `peer` may use it. Returns its owner.
    fn authorize(
        &self,
        partition: &Partition,
        session: SessionId,
        peer: &Peer,
    ) -> Result<Option<u32>, Failure> {
        let state = partition.state();
        let owner = state.sessions.get(session).ok_or_else(no_session)?.open.owner;
        authorize::check_session(&self.ctx.shared, owner, peer)?;
        Ok(owner)
    }

    fn renew_lease(&self, session: SessionId) {
        self.silence.borrow_mut().insert(session, 0);
    }

    async fn log(
        &self,
        partition: &Rc<Partition>,
        session: SessionId,
        change: SessionChange,
    ) -> Result<SessionOutcome, Failure> {
        let mutation = Mutation::Session(SessionMutation { session, change });
        partition.submit(ServiceClass::Client, mutation).await?.session()
    }

    /// Ends a session. Its opens are ended first, so that after a crash in between, the session
    /// still exists and is ended again.
    async fn close(&self, partition: &Rc<Partition>, session: SessionId) -> Result<(), Failure> {
        if !is_known(partition, session) {
            return Ok(());
        }
        let end = SessionRenew { session: session.0, ..SessionRenew::default() };
        self.ctx.broadcast(Kind::SessionClose, &end).await?;
        self.log(partition, session, SessionChange::Close).await?;
        self.silence.borrow_mut().remove(&session);
        self.ledger.session_ended(session);
        self.namespace.session_ended(session);
        Ok(())
    }

    /// Applies the rules of an ad hoc instance: a session lasts while its connection is open.
    pub fn follow_connections(&self) {
        self.follows_connections.set(true);
    }

    fn note_connection(&self, session: SessionId, peer: &Rc<Peer>) {
        let used_at = self.ctx.rt.cached_now();
        let mut connections = self.connections.borrow_mut();
        match connections.get_mut(&session) {
            Some(known) if known.peer.connection == peer.connection => known.used_at = used_at,
            _ => {
                let local = Rc::downgrade(peer);
                connections.insert(session, Connection { peer: Peer::clone(peer), local, used_at });
            }
        }
    }

    /// See [`SessionClient::description`].
    fn describe_client(&self, partition: &Partition, session: SessionId) -> Option<String> {
        let connections = self.connections.borrow();
        let connection = connections.get(&session);
        if connection.is_some_and(|connection| !connection.has_client(self.ctx.rt.now())) {
            return None;
        }
        let state = partition.state();
        let open =
            state.sessions.get(session).filter(|known| !known.closed).map(|known| &known.open);
        let process =
            open.map(|open| format!("process {} on host {}", open.pid, open.host.escape_debug()));
        process.or_else(|| Some(connection?.peer.describe()))
    }

    fn check_interval(&self) -> Duration {
        if self.follows_connections.get() {
            JOB_CHECK_INTERVAL
        } else {
            self.lease / CHECKS_PER_LEASE
        }
    }

    /// Gives each session of a newly served partition a full lease.
    pub fn begin_lease(&self, partition: &Partition) {
        self.silence.borrow_mut().extend(partition.state().sessions.iter().map(|(id, _)| (id, 0)));
    }

    /// Counts one expiry check of a session, and returns true if it has expired.
    fn check_expiry(&self, partition: &Partition, session: SessionId, is_full: bool) -> bool {
        // Without a node lease, another primary may be receiving the renewals. The log would refuse
        // the close, but only after the broadcast has ended the session's opens.
        let shared = &self.ctx.shared;
        let is_primary = partition.serves() && shared.lease.is_valid(shared.map().epoch);
        if !is_primary || !is_known(partition, session) {
            return false;
        }
        let mut silence = self.silence.borrow_mut();
        let checks = silence.entry(session).or_default();
        *checks += 1;
        let peer = self.connections.borrow().get(&session).map(|known| known.local.clone());
        let limit = match peer.filter(|_| self.follows_connections.get()) {
            Some(peer) if peer.strong_count() > 0 => {
                *checks = 0;
                return false;
            }
            Some(_) if is_full => JOB_SILENCE_WHEN_FULL,
            _ => self.lease,
        };
        self.check_interval() * *checks > limit
    }

    /// Ends the expired sessions of the served partitions, in an endless loop. After a restart
    /// every session gets a full lease.
    #[inline(never)]
    pub fn expire(
        self: Rc<Self>,
        served: Box<dyn Fn() -> Vec<Rc<Partition>>>,
        is_full: Box<dyn Fn() -> bool>,
    ) -> LocalBoxFuture<'static, ()> {
        boxed(|| async move {
            loop {
                self.ctx.rt.sleep(self.check_interval()).await;
                // A stopped program's claims outlive its session.
                self.connections.borrow_mut().retain(|id, connection| {
                    connection.has_client(self.ctx.rt.now())
                        || self.silence.borrow().contains_key(id)
                });
                for partition in &served() {
                    let open: Vec<SessionId> = {
                        let state = partition.state();
                        let open = state.sessions.iter().filter(|(_, session)| !session.closed);
                        open.map(|(id, _)| id).collect()
                    };
                    // A close can take long, so each session is checked only when its turn comes.
                    for session in
                        open.into_iter().filter(|id| self.check_expiry(partition, *id, is_full()))
                    {
                        tracing::info!(session = session.0, "session lease expired");
                        if let Err(failure) = self.close(partition, session).await {
                            tracing::warn!(
                                session = session.0,
                                %failure,
                                "failed to close expired session; will retry"
                            );
                        }
                    }
                }
            }
        })
    }
}

//! The handshake. It negotiates the protocol version, checks the cluster, authenticates the peers
//! and grants the initial payload window.
//!
//! The connecting side sends Hello, and the accepting side replies with Hello. While its
//! authentication method needs more steps, the accepting side's frames lack the reply flag, and the
//! connecting side follows each with an Auth frame. A frame with the reply flag completes the
//! handshake. A frame with the error flag rejects the connection and gives the reason.
//!
//! If both Hello messages say so, a TLS handshake follows them, and all later frames are encrypted.

use std::rc::{Rc, Weak};

use bb_proto::meta::Hello;
use bb_proto::{Code, FLAG_ERROR, FLAG_REPLY, Failure, Header, Kind, meta};

use crate::Role;
use crate::api::CONNECTION_LIMIT;
use crate::auth::{self, AuthError, Method, NoAuth, Proven, Received, Step};
use crate::encryption::{
    Carrier, Choice, Encryption, Offer, Policy, ServerKey, Side, TlsRequest, TlsSession, Workers,
};
use crate::link::{Frame, Lane, Limits, Link, LinkError};

/// Oldest protocol version that this build supports, that of release 0.5.
pub const VERSION_MIN: u32 = 21;
/// Newest protocol version that this build supports.
pub const VERSION_MAX: u32 = 22;
/// The first protocol version whose servers encrypt by default.
const VERSION_ENCRYPTED: u32 = 22;
/// The remedy for peers without a common protocol version.
const VERSION_REMEDY: &str = "clients and servers need Burstbay release 0.5 or later";

// A kind from a version above `VERSION_MAX` could never be sent.
const _: () = {
    let mut at = 0;
    while at < Kind::ALL.len() {
        assert!(Kind::ALL[at].first_version() <= VERSION_MAX, "a new kind needs a new VERSION_MAX");
        at += 1;
    }
};

/// Limit on authentication steps, which stops an exchange that never ends.
const AUTH_STEPS_MAX: usize = 16;

/// The identity that a process presents in the handshake.
#[derive(Clone)]
pub struct Identity {
    /// Client or server.
    pub role: Role,
    /// Host name, for display.
    pub host: Rc<str>,
    /// UUID of its cluster; empty for a client that has not learned it yet.
    pub cluster: Vec<u8>,
    /// A server's incarnation, or 0 for a client.
    pub incarnation: u64,
    /// The authentication method.
    pub auth: Rc<dyn Method>,
}

/// The reason for rejecting a peer of another cluster. [`crate::server_list`] recognizes it.
pub(crate) const OTHER_CLUSTER: &str = "the server belongs to another cluster; check its address";

const NEEDS_AUTHENTICATION: &str = "required encryption needs authentication";
const WRONG_SERVER_KEY: &str = "the server does not have the cluster key that this client expects; \
                                if that key was changed, write the output of `bbd public-key` to \
                                the client's server.pub or `server_key_file`";

/// The result of a successful handshake.
#[derive(Debug)]
pub(crate) struct Negotiated {
    pub(crate) role: Role,
    pub(crate) host: Rc<str>,
    /// UUID of the peer's cluster; empty for a client that has not learned it yet.
    pub(crate) cluster: Vec<u8>,
    pub(crate) lane: Lane,
    /// The peer's identity, if the authentication method establishes one.
    pub(crate) proven: Option<Proven>,
    /// Window granted to the connecting side.
    pub(crate) credit_bytes: u32,
    /// The protocol version.
    pub(crate) version: u32,
    /// The connecting side is an administrator's tool.
    pub(crate) is_admin: bool,
    /// The accepting side takes no file data on this connection.
    pub(crate) refuses_data: bool,
    pub(crate) is_encrypted: bool,
}

/// The security that earlier connections have had.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Minimum {
    pub(crate) is_authenticated: bool,
    pub(crate) is_encrypted: bool,
}

/// The options of the connecting side.
#[derive(Default)]
pub(crate) struct Dialing {
    /// The caller is an administrator's tool.
    pub(crate) is_admin: bool,
    pub(crate) minimum: Minimum,
    pub(crate) workers: Option<Weak<dyn Workers>>,
}

/// What the accepting side grants to a connection.
pub(crate) struct Terms {
    pub(crate) credit_bytes: u32,
    pub(crate) refuses_data: bool,
}

/// Why a handshake failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    #[error(transparent)]
    Link(#[from] LinkError),
    /// One side rejected the other. Retrying does not help.
    #[error("{0}")]
    Rejected(String),
    /// The accepting side cannot authenticate peers at the moment. A retry may succeed.
    #[error("{0}")]
    PeerUnavailable(String),
    /// The accepting side has reached its limit on connections.
    #[error("{0}")]
    Full(String),
    /// The local authentication service is unavailable. A retry may succeed if it has worked
    /// before. Otherwise something is missing on this machine.
    #[error("{0}")]
    LocalUnavailable(String),
}

impl From<AuthError> for HandshakeError {
    fn from(error: AuthError) -> Self {
        match error {
            AuthError::Refused(why) => Self::Rejected(why),
            AuthError::NotNow(why) => Self::LocalUnavailable(why),
        }
    }
}

fn rejected(why: impl Into<String>) -> HandshakeError {
    HandshakeError::Rejected(why.into())
}

fn frame(kind: Kind, flags: u8, lane: Lane, body: Vec<u8>) -> Result<Frame, LinkError> {
    let mut header = Header::request(kind, lane.class());
    header.flags = flags;
    if body.len() > Limits::HANDSHAKE.body_bytes as usize {
        return Err(LinkError::Protocol("authentication message exceeds the handshake size limit"));
    }
    Frame::new(header, body, Vec::new())
        .ok_or(LinkError::Protocol("handshake frame exceeds the size limit"))
}

fn hello(identity: &Identity, version: (u32, u32), auth: Vec<u8>, credit_bytes: u32) -> Hello {
    let mut host: String = identity.host.to_string();
    let end = (0..=host.len().min(255)).rev().find(|at| host.is_char_boundary(*at)).unwrap_or(0);
    host.truncate(end);
    Hello {
        version_min: version.0,
        version_max: version.1,
        role: match identity.role {
            Role::Client => 1,
            Role::Server => 2,
        },
        cluster: identity.cluster.clone(),
        host,
        auth_method: identity.auth.name().to_owned(),
        auth,
        credit_bytes,
        incarnation: identity.incarnation,
        is_admin: false,
        refuses_data: false,
        encrypts: false,
    }
}

fn read_hello(body: &[u8]) -> Result<(Hello, Role), LinkError> {
    let hello: Hello =
        meta::decode(body).map_err(|_| LinkError::Protocol("malformed Hello message"))?;
    let role = match hello.role {
        1 => Role::Client,
        2 => Role::Server,
        _ => return Err(LinkError::Protocol("Hello message has an unknown role")),
    };
    Ok((hello, role))
}

fn carrier_of(link: &Link) -> Carrier {
    match link.send.local_address() {
        _ if link.send.is_one_sided() => Carrier::Verbs,
        Some(_) => Carrier::Socket,
        None => Carrier::Other,
    }
}

/// Starts TLS. The binding covers the lane and both Hello bodies, which were sent unprotected.
async fn encrypt(
    link: &mut Link,
    identity: &Identity,
    side: Side,
    (lane, request, reply): (Lane, &[u8], &[u8]),
    workers: Option<Weak<dyn Workers>>,
) -> Result<TlsSession, LinkError> {
    let protection = identity.auth.protection().ok_or(LinkError::Protocol("encryption is off"))?;
    let context =
        [&[lane as u8][..], &(request.len() as u64).to_le_bytes(), request, reply].concat();
    link.recv.encrypt(TlsRequest { keys: &protection.keys, side, context: &context, workers }).await
}

/// Runs the handshake as the connecting side.
pub(crate) async fn initiate(
    link: &mut Link,
    lane: Lane,
    identity: &Identity,
    dialing: Dialing,
) -> Result<Negotiated, HandshakeError> {
    let Dialing { is_admin, minimum, workers } = dialing;
    let mut exchange = identity.auth.initiate();
    let role = identity.role;
    let mut method = identity.auth.name().to_owned();
    let mut cluster = Vec::new();
    let none = Received { bytes: &[], method: &method, cluster: &cluster, role };
    let (Step::Continue(first) | Step::Done(first)) = exchange.step(none).await?;
    let request = hello(identity, (VERSION_MIN, VERSION_MAX), first, 0);
    let policy = Policy::of(&*identity.auth);
    let request = meta::encode(&Hello { is_admin, encrypts: policy.offers(), ..request });
    link.send.send(vec![frame(Kind::Hello, 0, lane, request.clone())?]).await?;
    let mut negotiated = None;
    for _ in 0..AUTH_STEPS_MAX {
        let (header, body) = link.recv.head(Limits::HANDSHAKE).await?;
        if header.flags & FLAG_ERROR != 0 {
            let failure: Failure = meta::decode(&body)
                .map_err(|_| LinkError::Protocol("malformed handshake rejection"))?;
            return Err(match failure.kind() {
                Code::Busy if failure.value == CONNECTION_LIMIT => {
                    HandshakeError::Full(failure.detail)
                }
                Code::Busy => HandshakeError::PeerUnavailable(failure.to_string()),
                // Servers use this code for every refusal, also for that of a wrong key.
                Code::Unsupported => rejected(failure.detail),
                _ => rejected(failure.to_string()),
            });
        }
        let bytes = match (header.kind, &negotiated) {
            (Kind::Hello, None) => {
                let (reply, role) = read_hello(&body)?;
                check_reply(&reply, identity)?;
                check_security(&reply, identity, minimum, carrier_of(link))?;
                if reply.encrypts {
                    let hellos = (lane, request.as_slice(), body.as_slice());
                    let session =
                        encrypt(link, identity, Side::Connecting, hellos, workers.clone()).await?;
                    let required = required_key(&reply, identity);
                    if required.is_some() && required != session.server_key {
                        return Err(rejected(WRONG_SERVER_KEY));
                    }
                    exchange.bind(session.binding);
                }
                (method, cluster) = (reply.auth_method, reply.cluster);
                negotiated = Some(Negotiated {
                    role,
                    host: reply.host.into(),
                    cluster: cluster.clone(),
                    lane,
                    proven: None,
                    credit_bytes: reply.credit_bytes,
                    version: reply.version_max,
                    is_admin,
                    refuses_data: reply.refuses_data,
                    is_encrypted: reply.encrypts,
                });
                reply.auth
            }
            (Kind::Auth, Some(_)) => body,
            _ => return Err(LinkError::Protocol("handshake out of order").into()),
        };
        let received = Received { bytes: &bytes, method: &method, cluster: &cluster, role };
        let step = exchange.step(received).await?;
        match (header.is_reply(), step) {
            (true, Step::Done(rest)) if rest.is_empty() => {
                let negotiated =
                    negotiated.ok_or_else(|| rejected("the server sent no Hello message"))?;
                let proven = exchange.proven();
                if policy.mode.is_required() && proven.is_none() {
                    return Err(rejected(NEEDS_AUTHENTICATION));
                }
                return Ok(Negotiated { proven, ..negotiated });
            }
            (true, _) => return Err(rejected("the server ended authentication early")),
            (false, Step::Continue(bytes) | Step::Done(bytes)) => {
                link.send.send(vec![frame(Kind::Auth, 0, lane, bytes)?]).await?;
            }
        }
    }
    Err(rejected("authentication did not complete within the step limit"))
}

fn check_reply(reply: &Hello, identity: &Identity) -> Result<(), HandshakeError> {
    if !(VERSION_MIN..=VERSION_MAX).contains(&reply.version_max) {
        return Err(rejected(format!(
            "the server chose protocol version {}, but this program supports {VERSION_MIN} to \
             {VERSION_MAX}; {VERSION_REMEDY}",
            reply.version_max
        )));
    }
    if !identity.cluster.is_empty() && identity.cluster != reply.cluster {
        return Err(rejected(OTHER_CLUSTER));
    }
    if !identity.auth.accepts(&reply.auth_method) {
        if identity.role == Role::Client && reply.auth_method == NoAuth.name() {
            return Err(rejected(
                "the server does not authenticate; to trust it anyway, write method = \"none\" under \
                 [auth] in the client's bb.conf, or set BB_AUTH=none",
            ));
        }
        let (theirs, ours) = (&reply.auth_method, identity.auth.name());
        return Err(rejected(format!(
            "the server uses authentication method {theirs:?}, but this side is configured for \
             {ours:?}"
        )));
    }
    Ok(())
}

/// The TLS key that the server must present. The method `key` proves the cluster key by itself.
fn required_key(reply: &Hello, identity: &Identity) -> Option<ServerKey> {
    let key = identity.auth.protection()?.server_key;
    key.filter(|_| reply.auth_method != auth::OwnerKey::METHOD)
}

/// Checks the server's choices against the settings, and against the earlier connections.
fn check_security(
    reply: &Hello,
    identity: &Identity,
    minimum: Minimum,
    carrier: Carrier,
) -> Result<(), HandshakeError> {
    if minimum.is_authenticated && reply.auth_method == NoAuth.name() {
        return Err(rejected(
            "the server no longer authenticates; a running client does not accept that",
        ));
    }
    if minimum.is_encrypted && carrier == Carrier::Socket && !reply.encrypts {
        return Err(rejected(
            "the server no longer encrypts; a running client does not accept that",
        ));
    }
    let mut policy = Policy::of(&*identity.auth);
    if required_key(reply, identity).is_some() {
        policy.mode = Encryption::Required;
    }
    policy.check(carrier, reply.encrypts, &reply.auth_method, &reply.auth).map_err(rejected)
}

/// Runs the handshake as the accepting side. `admit` is called once the peer is authenticated, and
/// its error tells the peer which limit is reached. A TLS handshake first waits for `pace`.
pub(crate) async fn respond<T>(
    link: &mut Link,
    identity: &Identity,
    terms: impl FnOnce(Lane, Role) -> Terms,
    admit: impl FnOnce(&Negotiated) -> Result<T, String>,
    pace: impl AsyncFn(),
) -> Result<(Negotiated, T), HandshakeError> {
    let (header, greeting) = link.recv.head(Limits::HANDSHAKE).await?;
    if header.kind != Kind::Hello || header.flags != 0 {
        return Err(LinkError::Protocol("connection does not begin with Hello").into());
    }
    let lane = Lane::of(header.class);
    let (request, role) = read_hello(&greeting)?;
    let version = match check_request(&request, role, identity) {
        Ok(version) => version,
        Err(why) => return reject(link, lane, why).await,
    };
    let (mut exchange, policy) = (identity.auth.respond(), Policy::of(&*identity.auth));
    let offer = match role {
        _ if request.encrypts => Offer::Tls,
        Role::Server if version < VERSION_ENCRYPTED => Offer::NoneBeforeUpgrade,
        Role::Server | Role::Client => Offer::None,
    };
    let encrypts = match policy.choose(carrier_of(link), offer) {
        Ok(Choice::Encrypt) => true,
        Ok(Choice::Plain(mark)) => {
            exchange.mark(mark);
            false
        }
        Err(why) => return reject(link, lane, why.to_owned()).await,
    };
    let Terms { credit_bytes, refuses_data } = terms(lane, role);
    let negotiated = Negotiated {
        role,
        host: request.host.into(),
        cluster: request.cluster,
        lane,
        proven: None,
        credit_bytes,
        version,
        is_admin: request.is_admin,
        refuses_data,
        is_encrypted: encrypts,
    };
    let mut bytes = request.auth;
    let mut kind = Kind::Hello;
    for _ in 0..AUTH_STEPS_MAX {
        let (method, cluster) = (identity.auth.name(), identity.cluster.as_slice());
        let step = exchange.step(Received { bytes: &bytes, method, cluster, role }).await;
        let (done, step) = match step {
            Ok(Step::Done(bytes)) => (true, bytes),
            Ok(Step::Continue(bytes)) => (false, bytes),
            Err(AuthError::Refused(why)) => return reject(link, lane, why).await,
            Err(AuthError::NotNow(why)) => return reject_with(link, lane, Code::Busy, why).await,
        };
        let body = match kind {
            Kind::Hello => {
                let reply = hello(identity, (VERSION_MIN, version), step, credit_bytes);
                meta::encode(&Hello { refuses_data, encrypts, ..reply })
            }
            _ => step,
        };
        let starts_tls = encrypts && kind == Kind::Hello;
        if done && !starts_tls {
            if policy.mode.is_required() && exchange.proven().is_none() {
                return reject(link, lane, NEEDS_AUTHENTICATION.to_owned()).await;
            }
            let admitted = match admit(&negotiated) {
                Ok(admitted) => admitted,
                Err(why) => {
                    let failure = Failure::new(Code::Busy, why).with_value(CONNECTION_LIMIT);
                    send_failure(link, lane, &failure).await?;
                    return Err(HandshakeError::Full(failure.detail));
                }
            };
            link.send.send(vec![frame(kind, FLAG_REPLY, lane, body)?]).await?;
            return Ok((Negotiated { proven: exchange.proven(), ..negotiated }, admitted));
        }
        link.send.send(vec![frame(kind, 0, lane, body.clone())?]).await?;
        if starts_tls {
            pace().await;
            let hellos = (lane, greeting.as_slice(), body.as_slice());
            exchange.bind(encrypt(link, identity, Side::Accepting, hellos, None).await?.binding);
        }
        let (header, body) = link.recv.head(Limits::HANDSHAKE).await?;
        if header.kind != Kind::Auth || header.flags != 0 {
            return Err(LinkError::Protocol("handshake out of order").into());
        }
        bytes = body;
        kind = Kind::Auth;
    }
    reject(link, lane, "authentication did not complete within the step limit".into()).await
}

fn check_request(request: &Hello, role: Role, identity: &Identity) -> Result<u32, String> {
    let version = request.version_max.min(VERSION_MAX);
    if version < VERSION_MIN || version < request.version_min {
        return Err(format!(
            "the server supports protocol versions {VERSION_MIN} to {VERSION_MAX}, but the \
             connecting side offers {} to {}; {VERSION_REMEDY}",
            request.version_min, request.version_max
        ));
    }
    let other_cluster = request.cluster != identity.cluster;
    if other_cluster && (role == Role::Server || !request.cluster.is_empty()) {
        return Err(OTHER_CLUSTER.into());
    }
    if identity.auth.name() == auth::OwnerKey::METHOD && request.auth_method != identity.auth.name()
    {
        return Err("only the cluster's owner can connect, with BB_INSTANCE or BB_KEY_FILE".into());
    }
    // A client with a key may accept munge too.
    let server_chooses = role == Role::Client
        && [auth::AUTO, auth::OwnerKey::METHOD].contains(&request.auth_method.as_str());
    if request.auth_method != identity.auth.name() && !server_chooses {
        return Err(format!(
            "the server uses authentication method {:?}; configure the same method on both sides",
            identity.auth.name()
        ));
    }
    Ok(version)
}

async fn reject<T>(link: &Link, lane: Lane, why: String) -> Result<T, HandshakeError> {
    reject_with(link, lane, Code::Unsupported, why).await
}

async fn reject_with<T>(
    link: &Link,
    lane: Lane,
    code: Code,
    why: String,
) -> Result<T, HandshakeError> {
    send_failure(link, lane, &Failure::new(code, why.clone())).await?;
    Err(HandshakeError::Rejected(why))
}

async fn send_failure(link: &Link, lane: Lane, failure: &Failure) -> Result<(), LinkError> {
    let body = meta::encode(failure);
    link.send.send(vec![frame(Kind::Hello, FLAG_REPLY | FLAG_ERROR, lane, body)?]).await
}

#[cfg(test)]
mod fuzz_tests {
    use super::*;

    use futures_util::FutureExt;

    use crate::link::{LinkRecv, LinkSend, LocalFuture};

    /// A peer that sends a Hello with the first body, Auth frames with the others, and reads nothing.
    struct Script(std::vec::IntoIter<Vec<u8>>, Kind);

    impl LinkRecv for Script {
        fn head(&mut self, _: Limits) -> LocalFuture<'_, Result<(Header, Vec<u8>), LinkError>> {
            let header =
                Header::request(std::mem::replace(&mut self.1, Kind::Auth), Lane::Bulk.class());
            Box::pin(async move { Ok((header, self.0.next().ok_or(LinkError::Closed)?)) })
        }

        fn payload(
            &mut self,
            _: bb_runtime::BufMut,
        ) -> LocalFuture<'_, Result<bb_runtime::BufMut, LinkError>> {
            unreachable!("a handshake has no payload")
        }

        fn skip_payload(&mut self) -> LocalFuture<'_, Result<(), LinkError>> {
            unreachable!("a handshake has no payload")
        }
    }

    impl LinkSend for () {
        fn send(&self, _: Vec<Frame>) -> LocalFuture<'_, Result<(), LinkError>> {
            Box::pin(async { Ok(()) })
        }

        fn close(&self) {}
    }

    fn identity() -> Identity {
        let auth = auth::OwnerKey::new(&auth::ClusterKey::new([1; 32])).method();
        Identity {
            role: Role::Client,
            host: "a".into(),
            cluster: vec![1; 16],
            incarnation: 0,
            auth,
        }
    }

    fn seed(first_step: Vec<u8>) -> Vec<u8> {
        [meta::encode(&hello(&identity(), (VERSION_MIN, VERSION_MAX), first_step, 0)), vec![7; 140]]
            .join(&b'|')
    }

    bb_fuzz::parser!(fuzz_handshakes, [seed(Vec::new()), seed(vec![1; 32])], |bytes: bytes| {
        let link = || {
            let bodies: Vec<_> = bytes.split(|byte| *byte == b'|').map(<[u8]>::to_vec).collect();
            Link {
                recv: Box::new(Script(bodies.into_iter(), Kind::Hello)),
                send: Rc::new(()),
                remote: "a".into(),
            }
        };
        let terms = |_, _| Terms { credit_bytes: 0, refuses_data: false };
        let accepted =
            respond(&mut link(), &identity(), terms, |_| Ok(()), async || ()).now_or_never();
        let connected =
            initiate(&mut link(), Lane::Bulk, &identity(), Dialing::default()).now_or_never();
        assert!(
            matches!((accepted, connected), (Some(Err(_)), Some(Err(_)))),
            "the peer has no key"
        );
        true
    });
}

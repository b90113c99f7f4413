//! Method `munge`: mutual authentication through each machine's munged.
//!
//! ```text
//! connecting                                      accepting
//! Hello (empty)                              ->
//!                                            <-   Hello: nonce A, 32 bytes
//! Auth: nonce C, credential over (C, A, ...) ->   learns the peer's uid and gid
//!                                            <-   final Auth: credential over (A, C, ...)
//! learns the server's uid
//! ```
//!
//! A credential is encrypted and signed with the key that all munged instances of a site share, and
//! identifies the process that created it. Its payload holds both nonces, the cluster, the side and
//! the role, so it is valid for one connection only. munged rejects expired and replayed
//! credentials.
//!
//! On an encrypted connection, the payload also holds the binding of the TLS session, so that a
//! relay with a session to each side cannot use it.
//!
//! Between servers, the payload also proves possession of the cluster key. A key mismatch is thus
//! reported during the handshake, and not later as invalid signatures.
//!
//! A client's nonce ends with a request for a [`RootTicket`], or with the proof that it has one. The
//! ticket takes the place of the key proof in the server's credential.

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;

use super::key::ClusterKey;
use super::root_ticket::{self, RootTicket, TICKET_BYTES};
use super::{AuthError, Binding, Exchange, Mark, Method, Proven, Received, Step, StepFuture};
use crate::Role;

/// Prefix of a credential's payload: its purpose and version.
const MAGIC: [u8; 8] = *b"BBMUNGE1";
/// The prefix with a binding. Without it, a binding could pass for the end of a cluster's UUID.
const MAGIC_BOUND: [u8; 8] = *b"BBMUNGE2";
const CONNECTING: u8 = b'C';
const ACCEPTING: u8 = b'A';
const NONCE_BYTES: usize = 32;
const PROOF_BYTES: usize = 16;

/// Why a munge call failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum MungeError {
    /// The credential is invalid.
    #[error("{0}")]
    Rejected(String),
    /// munge is unavailable on this machine, or its clock differs from the peer's. Both can pass.
    #[error("{0}")]
    Unavailable(String),
}

impl From<MungeError> for AuthError {
    fn from(error: MungeError) -> Self {
        match error {
            MungeError::Rejected(why) => Self::Refused(why),
            MungeError::Unavailable(why) => Self::NotNow(why),
        }
    }
}

/// The contents of a credential.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Decoded {
    /// The signed payload.
    pub payload: Vec<u8>,
    /// User id of the process that requested the credential.
    pub uid: u32,
    /// Group id of that process.
    pub gid: u32,
}

/// The future of a call.
pub type MungeFuture<T> = Pin<Box<dyn Future<Output = Result<T, MungeError>>>>;

/// The interface to the local munged. Tests provide a fake.
pub trait Munged {
    /// Creates a credential over `payload` for this process.
    fn encode(&self, payload: Vec<u8>) -> MungeFuture<Vec<u8>>;

    /// Verifies a credential and returns its contents. Each credential can be decoded only once.
    fn decode(&self, credential: Vec<u8>) -> MungeFuture<Decoded>;

    /// Returns an unpredictable, unique nonce.
    ///
    /// # Errors
    /// [`MungeError::Unavailable`].
    fn nonce(&self) -> Result<[u8; NONCE_BYTES], MungeError>;
}

/// The `munge` authentication method.
pub struct Munge {
    name: &'static str,
    inner: Rc<Inner>,
}

struct Inner {
    munged: Rc<dyn Munged>,
    /// The uids that servers may run as.
    server_uids: Vec<u32>,
    /// The cluster key. Only servers have it.
    key: Option<ClusterKey>,
    /// A client's ticket, from its last encrypted handshake.
    ticket: Cell<Option<RootTicket>>,
}

impl Munge {
    /// The method's name in a Hello.
    pub const METHOD: &str = "munge";

    /// For a client. Servers must run as one of `server_uids`.
    pub fn client(munged: Rc<dyn Munged>, server_uids: Vec<u32>) -> Self {
        Self::new(munged, server_uids, None)
    }

    /// For a server. Other servers must run as the same user and have the same key.
    pub fn server(munged: Rc<dyn Munged>, own_uid: u32, key: ClusterKey) -> Self {
        Self::new(munged, vec![own_uid], Some(key))
    }

    fn new(munged: Rc<dyn Munged>, server_uids: Vec<u32>, key: Option<ClusterKey>) -> Self {
        let inner = Inner { munged, server_uids, key, ticket: Cell::new(None) };
        Self { name: Self::METHOD, inner: Rc::new(inner) }
    }

    /// Renames the method, for another source of credentials.
    pub(super) fn named(self, name: &'static str) -> Self {
        Self { name, ..self }
    }

    fn exchange(&self, accepts: bool) -> Box<dyn Exchange> {
        let inner = self.inner.clone();
        Box::new(MungeExchange {
            inner,
            accepts,
            own: None,
            peer: None,
            binding: None,
            mark: None,
            proven: None,
        })
    }
}

impl Method for Munge {
    fn name(&self) -> &'static str {
        self.name
    }
    fn initiate(&self) -> Box<dyn Exchange> {
        self.exchange(false)
    }
    fn respond(&self) -> Box<dyn Exchange> {
        self.exchange(true)
    }
}

type Nonce = [u8; NONCE_BYTES];
type Proof = [u8; PROOF_BYTES];

struct MungeExchange {
    inner: Rc<Inner>,
    accepts: bool,
    own: Option<Nonce>,
    peer: Option<Nonce>,
    binding: Option<Binding>,
    mark: Option<Mark>,
    proven: Option<Proven>,
}

impl Exchange for MungeExchange {
    fn step<'a>(&'a mut self, received: Received<'a>) -> StepFuture<'a> {
        Box::pin(async move {
            if self.accepts { self.accept(received).await } else { self.connect(received).await }
        })
    }

    fn bind(&mut self, binding: Binding) {
        self.binding = Some(binding);
    }

    fn mark(&mut self, mark: Mark) {
        self.mark = Some(mark);
    }

    fn proven(&self) -> Option<Proven> {
        self.proven
    }
}

fn rejected(why: impl Into<String>) -> AuthError {
    AuthError::Refused(why.into())
}

impl MungeExchange {
    async fn accept(&mut self, received: Received<'_>) -> Result<Step, AuthError> {
        let Some(own) = self.own else {
            if !received.bytes.is_empty() {
                return Err(rejected("munge: the first handshake message must be empty"));
            }
            let mut own = self.inner.munged.nonce()?;
            if let Some(mark) = self.mark {
                own[NONCE_BYTES - mark.len()..].copy_from_slice(&mark);
            }
            self.own = Some(own);
            return Ok(Step::Continue(own.to_vec()));
        };
        let Some((peer, credential)) = received.bytes.split_first_chunk::<NONCE_BYTES>() else {
            return Err(rejected("munge: the peer sent no credential"));
        };
        let transcript =
            Transcript { accepting: own, connecting: *peer, binding: self.binding, received };
        let decoded = self.inner.munged.decode(credential.to_vec()).await?;
        let proof = transcript.check(CONNECTING, &decoded)?;
        self.inner.check_key_proof(&transcript, CONNECTING, &proof)?;
        if received.role == Role::Server && !self.inner.server_uids.contains(&decoded.uid) {
            let why = format!(
                "the peer connects as a server but runs as user {}; all servers must run as the \
                 same user",
                decoded.uid
            );
            return Err(rejected(why));
        }
        let mut proven = Proven { uid: decoded.uid, gid: decoded.gid };
        let mut proof = self.inner.key_proof(&transcript, ACCEPTING);
        if let Some(ticket) = self.inner.ticket_of(&transcript, decoded.uid) {
            proven.uid = 0;
            // Any munged of the site decodes a credential that is sent in clear text.
            if self.binding.is_some() {
                proof = ticket.to_bytes();
            }
        }
        self.proven = Some(proven);
        let statement = transcript.payload(ACCEPTING, proof);
        Ok(Step::Done(self.inner.munged.encode(statement).await?))
    }

    async fn connect(&mut self, received: Received<'_>) -> Result<Step, AuthError> {
        if let (Some(own), Some(peer)) = (self.own, self.peer) {
            let transcript =
                Transcript { accepting: peer, connecting: own, binding: self.binding, received };
            let decoded = self.inner.munged.decode(received.bytes.to_vec()).await?;
            let proof = transcript.check(ACCEPTING, &decoded)?;
            if !self.inner.server_uids.contains(&decoded.uid) {
                let why = format!(
                    "the server runs as user {}, which is not trusted; if that is its account, \
                     set BB_SERVER_UID or `server_uid` on the client",
                    decoded.uid
                );
                return Err(rejected(why));
            }
            if received.role == Role::Client && self.binding.is_some() {
                self.inner.ticket.set(RootTicket::from_bytes(proof));
            } else {
                self.inner.check_key_proof(&transcript, ACCEPTING, &proof)?;
            }
            self.proven = Some(Proven { uid: decoded.uid, gid: decoded.gid });
            return Ok(Step::Done(Vec::new()));
        }
        if received.bytes.is_empty() {
            return Ok(Step::Continue(Vec::new()));
        }
        let peer = Nonce::try_from(received.bytes)
            .map_err(|_| rejected("munge: the server sent a malformed nonce"))?;
        let own = self.inner.munged.nonce()?;
        let mut transcript =
            Transcript { accepting: peer, connecting: own, binding: self.binding, received };
        if received.role == Role::Client {
            transcript.present(self.inner.ticket.get());
        }
        self.own = Some(transcript.connecting);
        self.peer = Some(peer);
        let payload = transcript.payload(CONNECTING, self.inner.key_proof(&transcript, CONNECTING));
        let credential = self.inner.munged.encode(payload).await?;
        let mut bytes = transcript.connecting.to_vec();
        bytes.extend(credential);
        Ok(Step::Continue(bytes))
    }
}

/// The handshake values that both sides have seen.
#[derive(Clone, Copy)]
struct Transcript<'a> {
    accepting: Nonce,
    connecting: Nonce,
    binding: Option<Binding>,
    received: Received<'a>,
}

impl Transcript<'_> {
    /// The payload of one side's credential, without the key proof.
    fn statement(&self, side: u8) -> Vec<u8> {
        let role = match self.received.role {
            Role::Client => 1,
            Role::Server => 2,
        };
        let mut out = if self.binding.is_some() { MAGIC_BOUND } else { MAGIC }.to_vec();
        out.extend([side, role]);
        out.extend(self.accepting);
        out.extend(self.connecting);
        out.extend(self.binding.iter().flatten());
        out.extend(self.received.cluster);
        out
    }

    /// The complete payload of one side's credential.
    fn payload(&self, side: u8, proof: Proof) -> Vec<u8> {
        let mut out = self.statement(side);
        out.extend(proof);
        out
    }

    /// Verifies the statement in one side's credential, and returns the bytes that follow it.
    fn check(&self, side: u8, decoded: &Decoded) -> Result<Proof, AuthError> {
        let Some((signed, proof)) = decoded.payload.split_last_chunk() else {
            return Err(rejected("munge: the credential's payload is too short"));
        };
        if signed != self.statement(side) {
            return Err(rejected(
                "munge: the credential was issued for another connection, cluster or role; a proxy \
                 in between must not change the traffic",
            ));
        }
        Ok(*proof)
    }

    /// Ends the client's nonce with the proof of its ticket, or with the request for one.
    fn present(&mut self, ticket: Option<RootTicket>) {
        let end = match ticket {
            Some(ticket) => ticket.key().sign(&self.ticket_statement()),
            None => root_ticket::REQUEST,
        };
        self.connecting[NONCE_BYTES - TICKET_BYTES..].copy_from_slice(&end);
    }

    /// The bytes that a ticket signs: the client's statement, as if it had asked for a ticket.
    fn ticket_statement(mut self) -> Vec<u8> {
        self.present(None);
        self.statement(CONNECTING)
    }
}

impl Inner {
    /// Servers prove to each other that they have the cluster's key.
    fn key_proof(&self, transcript: &Transcript<'_>, side: u8) -> Proof {
        match &self.key {
            Some(key) if transcript.received.role == Role::Server => key
                .sub_key("connection", transcript.received.cluster)
                .sign(&transcript.statement(side)),
            _ => Proof::default(),
        }
    }

    fn check_key_proof(
        &self,
        transcript: &Transcript<'_>,
        side: u8,
        proof: &Proof,
    ) -> Result<(), AuthError> {
        if *proof != self.key_proof(transcript, side) {
            return Err(rejected(
                "the servers' cluster keys differ: `key` under [auth] must name a copy of the \
                 same file on each",
            ));
        }
        Ok(())
    }

    /// Returns root's ticket if the client has proved that it has it, or asks for it as root.
    fn ticket_of(&self, transcript: &Transcript<'_>, uid: u32) -> Option<RootTicket> {
        let key = self.key.as_ref().filter(|_| transcript.received.role == Role::Client)?;
        let ticket = RootTicket::issue(key, transcript.received.cluster);
        let end = transcript.connecting.last_chunk()?;
        let is_entitled = (uid == 0 && *end == root_ticket::REQUEST)
            || ticket.key().verify(&transcript.ticket_statement(), end);
        is_entitled.then_some(ticket)
    }
}

#[cfg(test)]
#[path = "munge_tests.rs"]
mod tests;

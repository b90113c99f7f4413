//! Peer authentication. The methods are `none`, which trusts every peer, `munge` and `key`.

mod choice;
mod key;
mod libmunge;
mod munge;
mod owner_key;
mod root_ticket;

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;

use crate::Role;
use crate::encryption::Protection;

pub use choice::{AUTO, Choice, ClientKeys, Mode};
pub(crate) use key::random;
pub use key::{ClusterKey, KEY_BYTES, KEY_FILE_NAME, KeyError, SubKey};
pub use libmunge::LibMunge;
pub use munge::{Decoded, Munge, MungeError, MungeFuture, Munged};
pub use owner_key::OwnerKey;

/// The next action in an authentication exchange.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Send these bytes, then wait for the peer's.
    Continue(Vec<u8>),
    /// This side has finished. The bytes, which may be empty, are still sent to the peer.
    Done(Vec<u8>),
}

/// The peer's authenticated identity.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Proven {
    /// User id.
    pub uid: u32,
    /// Group id at the time of connecting.
    pub gid: u32,
}

/// The input to one step of an exchange.
#[derive(Clone, Copy, Debug)]
pub struct Received<'a> {
    /// The peer's message. Empty at the initiator's first step.
    pub bytes: &'a [u8],
    /// The method that the accepting side announced. At the initiator's first step, its own method.
    pub method: &'a str,
    /// The accepting side's cluster UUID. Empty at the initiator's first step.
    pub cluster: &'a [u8],
    /// The role that the connecting side claims.
    pub role: Role,
}

/// Why authentication failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AuthError {
    /// The peer's credentials were rejected. Retrying will not help.
    #[error("{0}")]
    Refused(String),
    /// The local authentication service is unavailable, or the clocks differ. A retry may succeed.
    #[error("{0}")]
    NotNow(String),
}

/// The future of a step. Steps are asynchronous because they may call another process.
pub type StepFuture<'a> = Pin<Box<dyn Future<Output = Result<Step, AuthError>> + 'a>>;

/// A secret that only the two ends of one TLS session have.
pub type Binding = [u8; 32];

/// A statement of the accepting side, which travels as a part of its nonce.
pub type Mark = [u8; 8];

/// One side of one exchange.
pub trait Exchange {
    /// Processes the peer's message and returns the next step. Fails if the peer cannot be
    /// authenticated.
    fn step<'a>(&'a mut self, received: Received<'a>) -> StepFuture<'a>;

    /// Makes the proofs of the remaining steps valid only in this TLS session.
    fn bind(&mut self, _binding: Binding) {}

    /// Ends the accepting side's first step with `mark`, which the exchange then authenticates.
    fn mark(&mut self, _mark: Mark) {}

    /// The peer's identity after the exchange, if the method establishes one.
    fn proven(&self) -> Option<Proven> {
        None
    }
}

/// An authentication method.
pub trait Method {
    /// The method's name in a Hello.
    fn name(&self) -> &str;

    /// Whether the connecting side agrees to the method that the accepting side announces.
    fn accepts(&self, method: &str) -> bool {
        method == self.name()
    }

    /// Starts an exchange as the connecting side.
    fn initiate(&self) -> Box<dyn Exchange>;

    /// Starts an exchange as the accepting side.
    fn respond(&self) -> Box<dyn Exchange>;

    /// The encryption of the connections, if any. See [`crate::encryption::Encryption`].
    fn protection(&self) -> Option<&Protection> {
        None
    }
}

/// No authentication: every peer is trusted.
pub struct NoAuth;

impl NoAuth {
    /// Returns the method as the shared handle that configurations hold.
    pub fn shared() -> Rc<dyn Method> {
        Rc::new(Self)
    }
}

impl Method for NoAuth {
    fn name(&self) -> &'static str {
        "none"
    }
    fn initiate(&self) -> Box<dyn Exchange> {
        Box::new(NoAuthExchange)
    }
    fn respond(&self) -> Box<dyn Exchange> {
        Box::new(NoAuthExchange)
    }
}

struct NoAuthExchange;

impl Exchange for NoAuthExchange {
    fn step<'a>(&'a mut self, received: Received<'a>) -> StepFuture<'a> {
        let step = if received.bytes.is_empty() {
            Ok(Step::Done(Vec::new()))
        } else {
            let why = "authentication method \"none\" takes no data";
            Err(AuthError::Refused(why.to_owned()))
        };
        Box::pin(std::future::ready(step))
    }
}

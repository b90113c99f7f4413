//! The encryption of connections. See decision 64.

mod policy;
mod provider;
pub(crate) mod records;
mod server_key;
mod tls;

use std::rc::{Rc, Weak};

pub(crate) use self::policy::{Carrier, Choice, Offer, Policy};
pub use self::records::Workers;
pub use self::server_key::{InvalidServerKey, ServerKey};
pub(crate) use self::tls::Handshake;
pub use self::tls::Keys;
use crate::auth::{Binding, ClusterKey, Exchange, Method};

/// The setting `encryption`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Encryption {
    /// No connection is encrypted.
    Off,
    /// A TCP connection is encrypted unless the peer declines.
    Preferred,
    /// A peer that does not encrypt and authenticate is refused, except on a trusted verbs rail.
    Required,
    /// The setting is absent. This is `Required`, except that a server of release 0.5 need only
    /// authenticate, so that its cluster can be upgraded one server at a time.
    #[default]
    Unset,
}

impl Encryption {
    /// The values of the setting.
    pub const NAMES: [&str; 3] = ["off", "preferred", "required"];

    /// Its name in configuration files.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Preferred => "preferred",
            Self::Required | Self::Unset => "required",
        }
    }

    /// Parses a name, ignoring case.
    pub fn from_name(name: &str) -> Option<Self> {
        let all = [Self::Off, Self::Preferred, Self::Required];
        all.into_iter().find(|mode| mode.name().eq_ignore_ascii_case(name))
    }

    /// Whether unencrypted TCP and untrusted verbs rails are refused.
    pub const fn is_required(self) -> bool {
        matches!(self, Self::Required | Self::Unset)
    }

    /// Adds this setting to a server's authentication method. `trusts_verbs` is true if all its verbs
    /// rails are marked as trusted. Without a cluster key, its TLS key is random.
    pub fn for_server(
        self,
        method: Rc<dyn Method>,
        key: Option<ClusterKey>,
        trusts_verbs: bool,
    ) -> Rc<dyn Method> {
        let policy = Policy { mode: self, trusts_verbs };
        let protection = Protection { policy, keys: Keys::new(key), server_key: None };
        Rc::new(Protected { method, protection })
    }

    /// Adds this setting to a client's authentication method. With `server_key`, munge alone does not
    /// identify a server.
    pub fn for_client(
        self,
        method: Rc<dyn Method>,
        server_key: Option<ServerKey>,
    ) -> Rc<dyn Method> {
        let policy = Policy { mode: self, trusts_verbs: false };
        let protection = Protection { policy, keys: Keys::new(None), server_key };
        Rc::new(Protected { method, protection })
    }
}

/// A process's setting, and its TLS keys.
pub struct Protection {
    pub(crate) policy: Policy,
    pub(crate) keys: Keys,
    /// The key that servers must have.
    pub(crate) server_key: Option<ServerKey>,
}

struct Protected {
    method: Rc<dyn Method>,
    protection: Protection,
}

impl Method for Protected {
    fn name(&self) -> &str {
        self.method.name()
    }

    fn accepts(&self, method: &str) -> bool {
        self.method.accepts(method)
    }

    fn initiate(&self) -> Box<dyn Exchange> {
        self.method.initiate()
    }

    fn respond(&self) -> Box<dyn Exchange> {
        self.method.respond()
    }

    fn protection(&self) -> Option<&Protection> {
        Some(&self.protection)
    }
}

/// The side of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Side {
    /// The TLS client.
    Connecting,
    /// The TLS server.
    Accepting,
}

/// The arguments of [`crate::link::LinkRecv::encrypt`].
pub struct TlsRequest<'a> {
    /// This thread's configurations.
    pub keys: &'a Keys,
    /// This end.
    pub side: Side,
    /// The unprotected messages that the binding must cover.
    pub context: &'a [u8],
    /// The threads that share the cipher's work, for as long as they exist.
    pub workers: Option<Weak<dyn Workers>>,
}

/// The result of a TLS handshake.
#[derive(Clone, Copy, Debug)]
pub struct TlsSession {
    /// Depends on the session and on the request's context.
    pub binding: Binding,
    /// On the connecting side, the key that has signed the handshake.
    pub server_key: Option<ServerKey>,
}

/// The future of [`crate::link::LinkRecv::encrypt`].
pub type TlsFuture<'a> = crate::link::LocalFuture<'a, Result<TlsSession, crate::link::LinkError>>;

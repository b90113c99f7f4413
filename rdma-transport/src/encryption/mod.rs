//! Decides whether a connection is encrypted. See decision 64.

mod tls;

use std::rc::Rc;

pub use self::tls::Keys;
pub(crate) use self::tls::Session;
use crate::auth::{Binding, Exchange, Mark, Method, NoAuth};

/// Ends the nonce of a server that would have encrypted. The nonce is signed, so a client that has
/// offered TLS learns that its offer was removed in transit.
const MARK_NOT_OFFERED: Mark = *b"BBNOTLS1";
/// Ends the nonce of a server whose verbs rails are all trusted.
const MARK_TRUSTED_RAIL: Mark = *b"BBTRUST1";

/// The setting `encryption`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Encryption {
    /// No connection is encrypted.
    #[default]
    Off,
    /// A TCP connection is encrypted unless the peer declines.
    Preferred,
    /// A peer that does not encrypt and authenticate is refused, except on a trusted verbs rail.
    Required,
}

impl Encryption {
    /// The names, in the order of the variants.
    pub const NAMES: [&str; 3] = ["off", "preferred", "required"];

    /// Its name in configuration files.
    pub const fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }

    /// Parses a name, ignoring case.
    pub fn from_name(name: &str) -> Option<Self> {
        let all = [Self::Off, Self::Preferred, Self::Required];
        all.into_iter().find(|it| it.name().eq_ignore_ascii_case(name))
    }

    /// Adds this setting to an authentication method. `trusts_verbs` is true for a server whose
    /// verbs rails are all marked as trusted.
    pub fn with(self, method: Rc<dyn Method>, trusts_verbs: bool) -> Rc<dyn Method> {
        let policy = Policy { mode: self, trusts_verbs };
        Rc::new(Protected { method, protection: Protection { policy, keys: Keys::default() } })
    }
}

/// A process's setting, and its TLS keys.
pub struct Protection {
    pub(crate) policy: Policy,
    pub(crate) keys: Keys,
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

/// What carries a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Carrier {
    /// It can be encrypted.
    Socket,
    Verbs,
    /// The simulator's TCP.
    Other,
}

/// The accepting side's decision.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Choice {
    Encrypt,
    Plain(Option<Mark>),
}

#[derive(Clone, Copy, Default)]
pub(crate) struct Policy {
    pub mode: Encryption,
    trusts_verbs: bool,
}

impl Policy {
    pub fn of(method: &dyn Method) -> Self {
        method.protection().map(|it| it.policy).unwrap_or_default()
    }

    /// Whether the connecting side offers TLS.
    pub fn offers(self) -> bool {
        self.mode != Encryption::Off
    }

    /// Decides for the accepting side. The error is the reason for the peer.
    pub fn choose(self, carrier: Carrier, is_offered: bool) -> Result<Choice, &'static str> {
        match (self.mode, carrier) {
            (Encryption::Required, _) if !is_offered => {
                Err("the server requires encryption; the connecting program has `encryption` or \
                 BB_ENCRYPTION set to \"off\", or is of a release without encryption")
            }
            (_, Carrier::Verbs) if self.trusts_verbs => Ok(Choice::Plain(Some(MARK_TRUSTED_RAIL))),
            (Encryption::Required, Carrier::Verbs | Carrier::Other) => {
                Err("the server requires encryption, which this rail cannot provide")
            }
            (Encryption::Off, _) | (_, Carrier::Verbs | Carrier::Other) => Ok(Choice::Plain(None)),
            (_, Carrier::Socket) if is_offered => Ok(Choice::Encrypt),
            (_, Carrier::Socket) => Ok(Choice::Plain(Some(MARK_NOT_OFFERED))),
        }
    }

    /// Checks the accepting side's decision. `nonce` is the first step of its `method`, which the
    /// rest of the handshake authenticates.
    pub fn check(
        self,
        carrier: Carrier,
        encrypts: bool,
        (method, nonce): (&str, &[u8]),
    ) -> Result<(), &'static str> {
        let is_required = self.mode == Encryption::Required;
        Err(match carrier {
            _ if encrypts && !(self.offers() && carrier == Carrier::Socket) => {
                "the server chose encryption, which this side has not offered"
            }
            _ if is_required && method == NoAuth.name() => {
                "`encryption` is \"required\" here, but the server does not authenticate"
            }
            _ if encrypts || !self.offers() => return Ok(()),
            _ if nonce.ends_with(&MARK_NOT_OFFERED) => {
                "the offer of encryption was removed on its way to the server"
            }
            _ if !is_required => return Ok(()),
            Carrier::Verbs if nonce.ends_with(&MARK_TRUSTED_RAIL) => return Ok(()),
            Carrier::Verbs => {
                "`encryption` is \"required\" here, but the server's verbs rails are not trusted"
            }
            Carrier::Socket | Carrier::Other => {
                "`encryption` is \"required\" here, but the server does not encrypt; set \
                 `encryption` under [auth] there"
            }
        })
    }
}

/// The future of [`crate::link::LinkRecv::encrypt`].
pub type BindingFuture<'a> = crate::link::LocalFuture<'a, Result<Binding, crate::link::LinkError>>;

#[cfg(test)]
mod tests {
    use Encryption::{Off, Preferred, Required};

    use super::*;

    /// Whether the connection is encrypted, or `None` if one side refuses it.
    fn connect(
        client: Encryption,
        server: Policy,
        carrier: Carrier,
        is_stripped: bool,
    ) -> Option<bool> {
        let client = Policy { mode: client, trusts_verbs: false };
        let (encrypts, mark) = match server.choose(carrier, client.offers() && !is_stripped).ok()? {
            Choice::Encrypt => (true, None),
            Choice::Plain(mark) => (false, mark),
        };
        client
            .check(carrier, encrypts, ("munge", &mark.unwrap_or_default()))
            .ok()
            .map(|()| encrypts)
    }

    fn table(carrier: Carrier, trusts_verbs: bool, is_stripped: bool) -> [[Option<bool>; 3]; 3] {
        let all = [Off, Preferred, Required];
        all.map(|client| {
            all.map(|mode| connect(client, Policy { mode, trusts_verbs }, carrier, is_stripped))
        })
    }

    #[test]
    fn each_pair_of_settings_has_the_documented_result() {
        let (plain, tls) = (Some(false), Some(true));
        assert_eq!(
            table(Carrier::Socket, true, false),
            [[plain, plain, None], [plain, tls, tls], [None, tls, tls]]
        );
        assert_eq!(
            table(Carrier::Socket, true, true),
            [[plain, plain, None], [plain, None, None], [None; 3]]
        );
        assert_eq!(
            table(Carrier::Verbs, true, false),
            [[plain, plain, None], [plain; 3], [plain; 3]]
        );
        assert_eq!(
            table(Carrier::Verbs, false, false),
            [[plain, plain, None], [plain, plain, None], [None; 3]]
        );
    }
}

//! Decides whether a connection is encrypted.

use super::Encryption;
use crate::auth::{Mark, Method, NoAuth};

/// Ends the nonce of a server that would have encrypted. The nonce is signed, so a client that has
/// offered TLS learns that its offer was removed in transit.
const MARK_NOT_OFFERED: Mark = *b"BBNOTLS1";
/// Ends the nonce of a server whose verbs rails are all trusted.
const MARK_TRUSTED_RAIL: Mark = *b"BBTRUST1";
/// Ends the nonce on any other unencrypted connection. Only a server of release 0.5 sends no mark.
const MARK_DECLINED: Mark = *b"BBPLAIN1";

/// What carries a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Carrier {
    /// It can be encrypted.
    Socket,
    Verbs,
    /// The simulator's TCP.
    Other,
}

/// What the connecting side says about encryption.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Offer {
    Tls,
    None,
    /// No offer, by a server of release 0.5.
    NoneBeforeUpgrade,
}

/// The accepting side's decision.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Choice {
    Encrypt,
    Plain(Mark),
}

#[derive(Clone, Copy)]
pub(crate) struct Policy {
    pub mode: Encryption,
    pub trusts_verbs: bool,
}

impl Policy {
    pub fn of(method: &dyn Method) -> Self {
        let unprotected = Self { mode: Encryption::Off, trusts_verbs: false };
        method.protection().map_or(unprotected, |protection| protection.policy)
    }

    /// Whether the connecting side offers TLS.
    pub fn offers(self) -> bool {
        self.mode != Encryption::Off
    }

    /// Decides for the accepting side. The error is the reason for the peer.
    pub fn choose(self, carrier: Carrier, offer: Offer) -> Result<Choice, &'static str> {
        let is_upgrading = self.mode == Encryption::Unset && offer == Offer::NoneBeforeUpgrade;
        let is_required = self.mode.is_required() && !is_upgrading;
        match carrier {
            _ if is_required && offer != Offer::Tls => {
                Err("the server requires encryption; the connecting program has `encryption` or \
                 BB_ENCRYPTION set to \"off\", or is of a release without encryption")
            }
            Carrier::Verbs if self.trusts_verbs => Ok(Choice::Plain(MARK_TRUSTED_RAIL)),
            Carrier::Verbs | Carrier::Other if is_required => {
                Err("the server requires encryption, which this rail cannot provide")
            }
            Carrier::Socket if self.offers() && offer == Offer::Tls => Ok(Choice::Encrypt),
            Carrier::Socket if self.offers() => Ok(Choice::Plain(MARK_NOT_OFFERED)),
            Carrier::Socket | Carrier::Verbs | Carrier::Other => Ok(Choice::Plain(MARK_DECLINED)),
        }
    }

    /// Checks the accepting side's decision. `nonce` is the first step of its `method`, which the
    /// rest of the handshake authenticates.
    pub fn check(
        self,
        carrier: Carrier,
        encrypts: bool,
        method: &str,
        nonce: &[u8],
    ) -> Result<(), &'static str> {
        if encrypts && !(self.offers() && carrier == Carrier::Socket) {
            return Err("the server chose encryption, which this side has not offered");
        }
        if self.mode.is_required() && method == NoAuth.name() {
            return Err("encryption is required here, but the server does not authenticate");
        }
        if encrypts || !self.offers() {
            return Ok(());
        }
        match (nonce.last_chunk().copied().unwrap_or_default(), carrier) {
            (MARK_NOT_OFFERED, _) => {
                Err("the offer of encryption was removed on its way to the server")
            }
            _ if !self.mode.is_required() => Ok(()),
            (MARK_TRUSTED_RAIL, Carrier::Verbs) => Ok(()),
            (mark, _)
                if self.mode == Encryption::Unset
                    && ![MARK_DECLINED, MARK_TRUSTED_RAIL].contains(&mark) =>
            {
                Ok(())
            }
            (_, Carrier::Verbs) => {
                Err("encryption is required here, but the server's verbs rails are not trusted")
            }
            (_, Carrier::Socket | Carrier::Other) => {
                Err("encryption is required here, but the server does not encrypt; see \
                 `encryption` under [auth] there")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use Encryption::{Off, Preferred, Required, Unset};

    use super::*;

    const PLAIN: Option<bool> = Some(false);
    const TLS: Option<bool> = Some(true);

    fn policy(mode: Encryption) -> Policy {
        Policy { mode, trusts_verbs: false }
    }

    /// Whether the connection is encrypted, or `None` if one side refuses it.
    fn connect(client: Policy, server: Policy, carrier: Carrier, offer: Offer) -> Option<bool> {
        let offer = if client.offers() { offer } else { Offer::None };
        let (encrypts, nonce) = match server.choose(carrier, offer).ok()? {
            Choice::Encrypt => (true, Mark::default()),
            Choice::Plain(mark) => (false, mark),
        };
        client.check(carrier, encrypts, "munge", &nonce).ok()?;
        Some(encrypts)
    }

    fn table(carrier: Carrier, trusts_verbs: bool, offer: Offer) -> [[Option<bool>; 3]; 3] {
        let tables = [Required, Unset].map(|strict| {
            let all = [Off, Preferred, strict];
            all.map(|client| {
                all.map(|mode| {
                    connect(policy(client), Policy { mode, trusts_verbs }, carrier, offer)
                })
            })
        });
        assert_eq!(tables[0], tables[1], "an absent setting means required");
        tables[0]
    }

    #[test]
    fn each_pair_of_settings_has_the_documented_result() {
        assert_eq!(
            table(Carrier::Socket, true, Offer::Tls),
            [[PLAIN, PLAIN, None], [PLAIN, TLS, TLS], [None, TLS, TLS]]
        );
        assert_eq!(
            table(Carrier::Socket, true, Offer::None),
            [[PLAIN, PLAIN, None], [PLAIN, None, None], [None; 3]]
        );
        assert_eq!(
            table(Carrier::Verbs, true, Offer::Tls),
            [[PLAIN, PLAIN, None], [PLAIN; 3], [PLAIN; 3]]
        );
        assert_eq!(
            table(Carrier::Verbs, false, Offer::Tls),
            [[PLAIN, PLAIN, None], [PLAIN, PLAIN, None], [None; 3]]
        );
    }

    #[test]
    fn only_an_absent_setting_accepts_a_plain_server_of_the_last_release() {
        let unmarked = [7; 32];
        for (mode, is_accepted) in [(Unset, true), (Required, false)] {
            let incoming = policy(mode).choose(Carrier::Socket, Offer::NoneBeforeUpgrade);
            let outgoing = policy(mode).check(Carrier::Socket, false, "munge", &unmarked);
            assert_eq!((incoming.is_ok(), outgoing.is_ok()), (is_accepted, is_accepted));
        }
        assert!(policy(Unset).check(Carrier::Socket, false, "none", &[]).is_err());
    }

    #[test]
    fn upgraded_peers_cannot_be_disguised_as_old_ones() {
        let disguised = Offer::NoneBeforeUpgrade;
        assert_eq!(connect(policy(Unset), policy(Unset), Carrier::Socket, disguised), None);
        let from_verbs = policy(Unset).check(Carrier::Socket, false, "munge", &MARK_TRUSTED_RAIL);
        assert!(from_verbs.is_err());
    }
}

//! The key with which servers sign their TLS handshakes.
//!
//! It is derived from the cluster key, so all servers of a cluster have the same one, and nothing
//! else is stored. A client that knows its public half accepts no other server.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use aws_lc_rs::signature::Ed25519KeyPair;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::crypto::aws_lc_rs::sign::any_eddsa_type;
use rustls::sign::SigningKey;

use crate::auth::ClusterKey;

/// The size of an Ed25519 key as a SubjectPublicKeyInfo, which is its form in a handshake.
const ENCODED_BYTES: usize = 44;

/// The public half. Its text form is one line of Base64.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ServerKey([u8; ENCODED_BYTES]);

/// A text is not a [`ServerKey`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the text is not the output of `bbd public-key`")]
#[non_exhaustive]
pub struct InvalidServerKey;

/// The private half.
pub(super) fn signing_key(key: &ClusterKey) -> Arc<dyn SigningKey> {
    let pair = Ed25519KeyPair::from_seed_unchecked(&key.seed("tls")).expect("a seed of 32 bytes");
    let encoded = pair.to_pkcs8v1().expect("a valid key can be encoded");
    any_eddsa_type(&encoded.as_ref().into()).expect("rustls supports Ed25519")
}

impl ServerKey {
    /// The key of the servers that have this cluster key.
    pub fn of(key: &ClusterKey) -> Self {
        let private = signing_key(key);
        let public = private.public_key().and_then(|encoded| Self::decode(&encoded));
        public.expect("an Ed25519 key has a public half")
    }

    pub(super) fn decode(encoded: &[u8]) -> Option<Self> {
        encoded.try_into().ok().map(Self)
    }
}

impl fmt::Display for ServerKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&STANDARD.encode(self.0))
    }
}

impl FromStr for ServerKey {
    type Err = InvalidServerKey;

    fn from_str(text: &str) -> Result<Self, InvalidServerKey> {
        let encoded = STANDARD.decode(text.trim()).map_err(|_| InvalidServerKey)?;
        Self::decode(&encoded).ok_or(InvalidServerKey)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients store this text, so the derivation must never change.
    #[test]
    fn derivation_is_stable_and_depends_on_the_cluster_key() {
        let key = ServerKey::of(&ClusterKey::new([1; 32]));
        assert_eq!(key.to_string(), "MCowBQYDK2VwAyEAnHxd8fcS6jdx38TBTYpxvvW3X+XcgZV2E9sep+Xzlqg=");
        assert_ne!(key, ServerKey::of(&ClusterKey::new([2; 32])));
        assert_eq!(format!(" {key}\r\n").parse(), Ok(key));
        for text in ["", "AAAA", &key.to_string()[4..], &format!("{key}\n{key}")] {
            assert_eq!(text.parse::<ServerKey>(), Err(InvalidServerKey), "{text}");
        }
    }
}

//! The algorithms of the TLS handshake.
//!
//! All random bytes come from the kernel. AWS-LC destroys its own generator when the process exits,
//! and aborts if it is used afterwards. A client may still connect then, to send its last writes.

use std::sync::Arc;

use aws_lc_rs::agreement::{self, PrivateKey, PublicKey, UnparsedPublicKey, X25519};
use rustls::crypto::aws_lc_rs::{cipher_suite, default_provider};
use rustls::crypto::{
    ActiveKeyExchange, CryptoProvider, GetRandomFailed, SecureRandom, SharedSecret,
    SupportedKxGroup,
};
use rustls::{Error, NamedGroup, PeerMisbehaved};

pub(super) fn provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        // The record layer implements this suite.
        cipher_suites: vec![cipher_suite::TLS13_AES_128_GCM_SHA256],
        kx_groups: vec![&X25519Group],
        secure_random: &KernelRandom,
        ..default_provider()
    })
}

#[derive(Debug)]
struct KernelRandom;

impl SecureRandom for KernelRandom {
    fn fill(&self, bytes: &mut [u8]) -> Result<(), GetRandomFailed> {
        for chunk in bytes.chunks_mut(32) {
            let random = crate::auth::random().map_err(|_| GetRandomFailed)?;
            chunk.copy_from_slice(&random[..chunk.len()]);
        }
        Ok(())
    }
}

#[derive(Debug)]
struct X25519Group;

impl SupportedKxGroup for X25519Group {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let mut secret = [0; 32];
        KernelRandom.fill(&mut secret)?;
        let failed = || Error::General("cannot create an X25519 key".to_owned());
        let private = PrivateKey::from_private_key(&X25519, &secret).map_err(|_| failed())?;
        let public = private.compute_public_key().map_err(|_| failed())?;
        Ok(Box::new(X25519Exchange { private, public }))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::X25519
    }
}

struct X25519Exchange {
    private: PrivateKey,
    public: PublicKey,
}

impl ActiveKeyExchange for X25519Exchange {
    fn complete(self: Box<Self>, peer: &[u8]) -> Result<SharedSecret, Error> {
        let invalid = Error::from(PeerMisbehaved::InvalidKeyShare);
        let peer = UnparsedPublicKey::new(&X25519, peer);
        agreement::agree(&self.private, peer, invalid, |secret| Ok(secret.into()))
    }

    fn pub_key(&self) -> &[u8] {
        self.public.as_ref()
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::X25519
    }
}

#[cfg(test)]
mod tests {
    use rustls::crypto::aws_lc_rs::kx_group;

    use super::*;

    #[test]
    fn exchange_agrees_with_that_of_rustls_and_rejects_a_weak_share() {
        let own = X25519Group.start().unwrap();
        let peer = kx_group::X25519.start_and_complete(own.pub_key()).unwrap();
        assert_ne!(own.pub_key(), X25519Group.start().unwrap().pub_key());
        let secret = own.complete(&peer.pub_key).unwrap();
        assert_eq!(secret.secret_bytes(), peer.secret.secret_bytes());
        assert!(X25519Group.start().unwrap().complete(&[0; 32]).is_err());
    }
}

//! The TLS 1.3 handshake by rustls, without any I/O.
//!
//! The handshake accepts any server key. Both sides then sign a value that is exported from the
//! session into their authentication, which identifies them. A client may also require a certain key.

use std::cell::OnceCell;
use std::net::Ipv4Addr;
use std::sync::{Arc, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ClientConfig, ClientConnection, Resumption};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::{
    AlwaysResolvesServerRawPublicKeys, NoServerSessionStorage, ServerConfig, ServerConnection,
};
use rustls::sign::CertifiedKey;
use rustls::{Connection, DigitallySignedStruct, Error, KeyLog, SignatureScheme};

use super::provider::provider;
use super::records::{self, FORGED, Opener, Sealer, Secret, UNEXPECTED};
use super::server_key::signing_key;
use super::{ServerKey, Side, TlsSession};
use crate::auth::ClusterKey;
use crate::link::LinkError;

const EXPORTER_LABEL: &[u8] = b"EXPORTER-Burstbay-Authentication";

/// The TLS configurations of one thread, made on first use. No session is resumed, so they hold no
/// state of a connection.
pub struct Keys {
    cluster_key: Option<ClusterKey>,
    client: OnceCell<Result<ClientConfig, Error>>,
    server: OnceCell<Result<ServerConfig, Error>>,
}

impl Keys {
    /// The accepting side signs with the key that follows from `cluster_key`, or with a random one.
    pub const fn new(cluster_key: Option<ClusterKey>) -> Self {
        Self { cluster_key, client: OnceCell::new(), server: OnceCell::new() }
    }
}

fn client_config() -> Result<ClientConfig, Error> {
    let provider = provider();
    let verifier = Arc::new(AnyKey(provider.signature_verification_algorithms));
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    (config.resumption, config.enable_sni) = (Resumption::disabled(), false);
    Ok(config)
}

fn server_config(cluster_key: Option<&ClusterKey>) -> Result<ServerConfig, Error> {
    let key = match cluster_key {
        Some(cluster_key) => signing_key(cluster_key),
        None => signing_key(&ClusterKey::random().map_err(|_| Error::FailedToGetRandomBytes)?),
    };
    let public = key.public_key().ok_or(Error::General("the key has no public part".to_owned()))?;
    let certified = CertifiedKey::new(vec![public.to_vec().into()], key.clone());
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(Arc::new(certified))));
    (config.session_storage, config.send_tls13_tickets) = (Arc::new(NoServerSessionStorage {}), 0);
    Ok(config)
}

/// Accepts any raw public key whose holder has signed the handshake.
#[derive(Debug)]
struct AnyKey(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyKey {
    fn verify_server_cert(
        &self,
        _key: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _key: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(rustls::PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(message, &key.as_ref().into(), signed, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

/// Receives the traffic secrets of one connection. rustls's other ways to hand a session over lack
/// either the exporter or key updates.
#[derive(Default)]
struct Secrets {
    client: OnceLock<Secret>,
    server: OnceLock<Secret>,
}

impl std::fmt::Debug for Secrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secrets(..)")
    }
}

impl KeyLog for Secrets {
    fn log(&self, label: &str, _client_random: &[u8], secret: &[u8]) {
        let slot = match label {
            "CLIENT_TRAFFIC_SECRET_0" => &self.client,
            "SERVER_TRAFFIC_SECRET_0" => &self.server,
            _ => return,
        };
        if let Ok(secret) = secret.try_into() {
            slot.get_or_init(|| secret);
        }
    }
}

/// One side of a handshake.
pub(crate) struct Handshake {
    connection: Connection,
    secrets: Arc<Secrets>,
}

fn local_failure(error: &Error) -> LinkError {
    std::io::Error::other(format!("cannot start TLS: {error}")).into()
}

fn connection(keys: &Keys, side: Side, secrets: Arc<Secrets>) -> Result<Connection, Error> {
    match side {
        Side::Connecting => {
            let mut config = keys.client.get_or_init(client_config).clone()?;
            config.key_log = secrets;
            let name = ServerName::from(Ipv4Addr::UNSPECIFIED);
            Ok(ClientConnection::new(Arc::new(config), name)?.into())
        }
        Side::Accepting => {
            let shared = keys.server.get_or_init(|| server_config(keys.cluster_key.as_ref()));
            let mut config = shared.clone()?;
            config.key_log = secrets;
            Ok(ServerConnection::new(Arc::new(config))?.into())
        }
    }
}

impl Handshake {
    pub fn new(keys: &Keys, side: Side) -> Result<Self, LinkError> {
        let secrets = Arc::new(Secrets::default());
        let connection =
            connection(keys, side, secrets.clone()).map_err(|error| local_failure(&error))?;
        Ok(Self { connection, secrets })
    }

    pub fn is_complete(&self) -> bool {
        !self.connection.is_handshaking()
    }

    /// The records that are due to be sent.
    pub fn output(&mut self) -> Result<Vec<u8>, LinkError> {
        let mut wire = Vec::new();
        while self.connection.wants_write() {
            self.connection.write_tls(&mut wire)?;
        }
        Ok(wire)
    }

    /// Processes the peer's records.
    pub fn feed(&mut self, mut wire: &[u8]) -> Result<(), LinkError> {
        while !wire.is_empty() {
            let read = self.connection.read_tls(&mut wire);
            if read.map_err(|_| LinkError::Protocol("a TLS message is too long"))? == 0 {
                return Err(LinkError::Closed);
            }
            self.connection.process_new_packets().map_err(|error| match error {
                Error::DecryptError => FORGED,
                _ => UNEXPECTED,
            })?;
        }
        Ok(())
    }

    /// Describes the completed session. Only its two ends have the binding, and only if they agree on
    /// `context`.
    pub fn session(&self, context: &[u8]) -> Result<TlsSession, LinkError> {
        let exported =
            self.connection.export_keying_material([0; 32], EXPORTER_LABEL, Some(context));
        let presented = self.connection.peer_certificates().and_then(<[_]>::first);
        Ok(TlsSession {
            binding: exported.map_err(|error| local_failure(&error))?,
            server_key: presented.and_then(|key| ServerKey::decode(key)),
        })
    }

    /// Hands the session to the record layer. rustls has not used the traffic keys, because it sends
    /// no tickets.
    pub fn finish(self) -> Result<(Sealer, Opener), LinkError> {
        assert!(self.is_complete() && !self.connection.wants_write());
        let (Some(client), Some(server)) = (self.secrets.client.get(), self.secrets.server.get())
        else {
            return Err(local_failure(&Error::HandshakeNotComplete));
        };
        Ok(match self.connection {
            Connection::Client(_) => records::directions(*client, *server),
            Connection::Server(_) => records::directions(*server, *client),
        })
    }

    #[cfg(test)]
    pub fn into_rustls(self) -> Connection {
        self.connection
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first message of a client.
    fn client_hello() -> Vec<u8> {
        let handshake = Handshake::new(&Keys::new(None), Side::Connecting);
        handshake.and_then(|mut handshake| handshake.output()).expect("a handshake")
    }

    thread_local!(static KEYS: Keys = const { Keys::new(None) });

    bb_fuzz::parser!(fuzz_tls_records, [client_hello()], |bytes: bytes| {
        let handshake = KEYS.with(|keys| Handshake::new(keys, Side::Accepting));
        let mut handshake = handshake.expect("a handshake");
        handshake.feed(bytes).is_ok() && !handshake.is_complete()
    });
}

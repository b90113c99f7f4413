//! The HTTP agent: its pool, timeouts and trusted certificates.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ureq::Agent;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

use crate::Error;

/// Limits each read and write instead of the request, so that a slow transfer does not fail.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
const IDLE_CONNECTIONS: usize = 64;

pub(crate) fn agent(
    is_https: bool,
    ca_bundle: Option<&Path>,
    stall_timeout: Duration,
) -> Result<Agent, Error> {
    let roots = if is_https { certificates(ca_bundle)? } else { Vec::new() };
    #[expect(deprecated, reason = "ring lacks post-quantum key exchange, but builds much faster")]
    let provider = rustls::crypto::ring::default_provider();
    let tls = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(Arc::new(provider))
        .root_certs(RootCerts::Specific(Arc::new(roots)));
    let config = Agent::config_builder()
        // Either would send data and signatures to a host that the user did not configure.
        .proxy(None)
        .max_redirects(0)
        .http_status_as_error(false)
        .tls_config(tls.build())
        .user_agent(concat!("burstbay/", env!("CARGO_PKG_VERSION")))
        .accept_encoding("identity")
        .max_idle_connections(IDLE_CONNECTIONS)
        .max_idle_connections_per_host(IDLE_CONNECTIONS)
        .timeout_resolve(Some(CONNECT_TIMEOUT))
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .timeout_per_read(Some(stall_timeout))
        .timeout_per_write(Some(stall_timeout));
    Ok(config.build().new_agent())
}

fn certificates(ca_bundle: Option<&Path>) -> Result<Vec<Certificate<'static>>, Error> {
    let found = match ca_bundle {
        Some(_) => rustls_native_certs::load_certs_from_paths(ca_bundle, None),
        None => rustls_native_certs::load_native_certs(),
    };
    if found.certs.is_empty() {
        let cause = found.errors.first().map(|error| format!(" ({error})")).unwrap_or_default();
        return Err(Error::invalid(match ca_bundle {
            Some(path) => format!("the CA bundle {} has no PEM certificate{cause}", path.display()),
            None => format!(
                "this host has no trusted certificates{cause}; install ca-certificates, or set \
                 AWS_CA_BUNDLE"
            ),
        }));
    }
    Ok(found.certs.iter().map(|der| Certificate::from_der(der).to_owned()).collect())
}

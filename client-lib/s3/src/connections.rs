//! The HTTP agent: its pool, timeouts and trusted certificates.

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use ureq::Agent;
use ureq::config::Config;
use ureq::http::Uri;
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{DefaultConnector, NextTimeout};

use crate::Error;

/// Limits each read and write instead of the request, so that a slow transfer does not fail.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
const IDLE_CONNECTIONS: usize = 64;
const ADDRESS_LIFETIME: Duration = Duration::from_secs(5);

pub(crate) fn agent(
    is_https: bool,
    ca_bundle: Option<&Path>,
    stall_timeout: Duration,
) -> Result<Agent, Error> {
    let roots = if is_https { certificates(ca_bundle)? } else { Vec::new() };
    let provider = rustls::crypto::aws_lc_rs::default_provider();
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
    Ok(Agent::with_parts(config.build(), DefaultConnector::new(), CachedAddresses::default()))
}

/// The addresses of the agent's only host. ureq would otherwise start a thread and query DNS for
/// every request, even on a pooled connection.
#[derive(Debug, Default)]
struct CachedAddresses(Mutex<Option<(Instant, ResolvedSocketAddrs)>>);

impl Resolver for CachedAddresses {
    #[expect(clippy::disallowed_methods, reason = "the S3 client never runs in simulation")]
    fn resolve(
        &self,
        uri: &Uri,
        config: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let cache = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let cached = cache().clone().filter(|(time, _)| time.elapsed() < ADDRESS_LIFETIME);
        if let Some((_, addresses)) = cached {
            return Ok(addresses);
        }
        let addresses = DefaultResolver::default().resolve(uri, config, timeout)?;
        *cache() = Some((Instant::now(), addresses.clone()));
        Ok(addresses)
    }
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

//! Sets up a client on the host's real networks.

use std::rc::Rc;

use bb_runtime::uring::{self, Uring, UringOptions};
use bb_runtime::{BufPool, Executor};
use bb_transport::rails::Interface;
use bb_transport::{Address, ClientConfig, Identity, Role, SystemNetwork};

use crate::client::Client;
use crate::error::{Error, Result};
use crate::options::ClientOptions;

/// Creates an executor with an `io_uring` for this thread.
///
/// # Errors
/// The kernel has no usable `io_uring`.
pub fn executor() -> Result<(Executor, Uring)> {
    let failed = |error: uring::UringError| Error::errno_of(libc::ENOSYS, error.to_string());
    uring::executor(&UringOptions::for_library()).map_err(failed)
}

/// Creates the client's transport, over TCP and verbs.
pub(crate) fn transport(
    executor: &Executor,
    ring: &Uring,
    pool: &BufPool,
    options: &ClientOptions,
) -> Result<bb_transport::Client> {
    let identity = Identity {
        role: Role::Client,
        host: options.host.as_str().into(),
        cluster: Vec::new(),
        incarnation: 0,
        auth: options.auth.method(),
    };
    let mut config = ClientConfig::new(identity, pool.clone());
    config.account.uid = options.credentials.uid;
    config.account.job = options.job;
    config.interfaces = Interface::find_all(&options.interfaces)
        .map_err(|error| Error::errno_of(libc::ENODEV, error.to_string()))?;
    let rt = executor.rt();
    Ok(bb_transport::Client::new(&rt, SystemNetwork::new(&rt, ring, pool), config))
}

impl Client {
    /// Connects to a cluster, with `pool_bytes` of buffers. `addresses` must name at least one of
    /// its servers. `executor` runs the client's tasks. The first cluster map is fetched over TCP.
    /// After that the client uses the rails that [`ClientOptions::interfaces`] selects.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn connect_tcp(
        executor: &Executor,
        ring: &Uring,
        addresses: &[String],
        options: ClientOptions,
        pool_bytes: usize,
    ) -> Result<Self> {
        let failed = |error: std::io::Error| Error::errno_of(libc::ENOMEM, error.to_string());
        let pool = BufPool::new(pool_bytes, true).map_err(failed)?;
        let (rt, caller) = (executor.rt(), transport(executor, ring, &pool, &options)?);
        let addresses = addresses.iter().map(|a| Address::from(a.as_str())).collect();
        Self::connect(rt, pool, Rc::new(caller), addresses, options).await
    }
}

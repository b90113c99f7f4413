//! Sets up a client on the host's real networks.

use std::rc::Rc;
use std::time::Duration;

use bb_runtime::uring::{self, IoDriver, Uring, UringOptions};
use bb_runtime::{BufPool, Executor};
use bb_transport::rails::{Interface, InterfaceError, link_states};
use bb_transport::verbs::VerbsSettings;
use bb_transport::{Address, ClientConfig, Identity, Role, SystemNetwork};

use super::instance_end::UntilEnd;
use crate::client::Client;
use crate::config::NetworkSettings;
use crate::error::{Error, Result};
use crate::options::ClientOptions;

/// How often the driver looks for descriptors that the program has closed or replaced. The first
/// call after that may wait this long, because it cannot wake the thread that sleeps in the driver.
const DESCRIPTOR_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Creates an executor for this thread. It uses `io_uring` if that works, and otherwise epoll. The
/// environment variable `BB_IO_DRIVER` overrides the choice.
///
/// # Errors
/// `EINVAL` if the variable is invalid, `ENOSYS` if it requires `io_uring` and the kernel has no
/// usable one, or the errno of a shortage of descriptors or memory.
pub fn executor() -> Result<(Executor, Uring)> {
    executor_with_default(IoDriver::Auto)
}

/// Like [`executor`], with the driver to use unless `BB_IO_DRIVER` names one.
pub(crate) fn executor_with_default(default: IoDriver) -> Result<(Executor, Uring)> {
    create_executor(default, &UringOptions::for_library())
}

/// Like [`executor`], for a program that controls all its descriptors and drives the executor from
/// this thread alone. That saves a system call before each use of a descriptor.
///
/// # Errors
/// As for [`executor`].
#[doc(hidden)]
pub fn executor_for_daemon() -> Result<(Executor, Uring)> {
    let options = UringOptions { owner: uring::RingOwner::Thread, ..UringOptions::for_library() };
    create_executor(IoDriver::Auto, &options)
}

fn create_executor(default: IoDriver, options: &UringOptions) -> Result<(Executor, Uring)> {
    let driver = match IoDriver::from_environment() {
        Ok(IoDriver::Auto) => default,
        Ok(driver) => driver,
        Err(error) => return Err(Error::errno_of(libc::EINVAL, error.to_string())),
    };
    let (executor, ring) = uring::executor(&UringOptions { driver, ..*options })
        .map_err(|error| Error::errno_of(error.errno(), error.to_string()))?;
    let (rt, checked) = (executor.rt(), ring.clone());
    executor.rt().spawn(async move {
        loop {
            rt.sleep(DESCRIPTOR_CHECK_INTERVAL).await;
            checked.check_descriptors();
        }
    });
    Ok((executor, ring))
}

/// Creates a client's buffers.
pub(crate) fn buffer_pool(bytes: usize) -> Result<BufPool> {
    BufPool::new(bytes, true).map_err(|error| {
        Error::errno_of(libc::ENOMEM, format!("cannot allocate {bytes} bytes of buffers: {error}"))
    })
}

fn interface_error(error: &InterfaceError) -> Error {
    let shortage = match error {
        InterfaceError::Io(error) => bb_runtime::shortage_errno(error),
        _ => None,
    };
    Error::errno_of(shortage.unwrap_or(libc::ENODEV), error.to_string())
}

/// Creates the client's transport, over TCP and verbs.
pub(crate) fn transport(
    executor: &Executor,
    ring: &Uring,
    pool: &BufPool,
    options: &ClientOptions,
    settings: NetworkSettings,
) -> Result<Rc<dyn bb_transport::Caller>> {
    let identity = Identity {
        role: Role::Client,
        host: options.host.as_str().into(),
        cluster: Vec::new(),
        incarnation: 0,
        auth: settings.method(&options.auth),
    };
    let mut config = ClientConfig::new(identity, pool.clone());
    config.account.uid = options.credentials.uid;
    config.account.job = options.job;
    config.interfaces =
        Interface::find_all(&options.interfaces).map_err(|error| interface_error(&error))?;
    config.queue_pairs_max = settings.queue_pairs_max;
    config.connect_rate = settings.connect_rate;
    config.connect_limit = settings.connect_timeout;
    config.idle_limit = settings.idle_timeout;
    config.is_admin = settings.is_admin;
    config.renew_auth = settings.renewal(&options.auth);
    let (rt, resolve_timeout) = (executor.rt(), settings.resolve_timeout);
    let network = SystemNetwork::new(&rt, ring, pool);
    let defaults = VerbsSettings::default();
    network.verbs().configure(VerbsSettings {
        resolve_timeout,
        relaxed_ordering: settings.relaxed_ordering,
        traffic_class: settings.traffic_class,
        ack_timeout: settings.ack_timeout.unwrap_or(defaults.ack_timeout),
        ..defaults
    });
    let transport = bb_transport::Client::new(&rt, network, config);
    Ok(match settings.instance_key_file {
        Some(path) => Rc::new(UntilEnd::new(rt, transport, path)),
        None => Rc::new(transport),
    })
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
        let network = NetworkSettings::default();
        Self::connect_with(executor, ring, addresses, options, pool_bytes, network).await
    }

    /// Like [`Self::connect_tcp`], with configured limits and timeouts for the connections.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn connect_with(
        executor: &Executor,
        ring: &Uring,
        addresses: &[String],
        options: ClientOptions,
        pool_bytes: usize,
        network: NetworkSettings,
    ) -> Result<Self> {
        let pool = buffer_pool(pool_bytes)?;
        let (rt, caller) = (executor.rt(), transport(executor, ring, &pool, &options, network)?);
        let addresses = addresses.iter().map(|a| Address::from(a.as_str())).collect();
        let client = Self::connect(rt, pool, caller, addresses, options).await?;
        client.apply(&network)?;
        Ok(client.with_process_ids())
    }

    /// Applies the settings that the transport does not use.
    pub(crate) fn apply(&self, settings: &NetworkSettings) -> Result<()> {
        self.inner.groups.set_space_timeout(settings.space_timeout);
        self.inner.is_scratch.set(settings.is_scratch);
        self.inner.rpc.helpers().count.set(settings.helpers);
        self.set_growth_limit(settings.growth_limit());
        self.set_strict(settings.consistency == crate::Consistency::Strict);
        self.set_coherent(settings.consistency != crate::Consistency::CloseToOpen);
        if settings.places_locally {
            let links =
                link_states().map_err(|error| interface_error(&InterfaceError::Io(error)))?;
            let addresses = links.iter().map(|link| link.address.to_string());
            self.place_on(addresses.chain([super::process::host_name()]).collect());
        }
        Ok(())
    }

    /// Keeps the first block of each new parity group on a server whose address has one of these
    /// hosts, while such a server has room.
    pub fn place_on(&self, hosts: Vec<String>) {
        self.inner.io.place_on(hosts);
    }
}

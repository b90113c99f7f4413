//! `bbd run`: serves until SIGTERM or SIGINT.

use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::ClusterMap;
use bb_commitlog::Options;
use bb_nvme::{DeviceRef, Opener, SlowDevice};
use bb_proto::DeviceId;
use bb_runtime::uring::{self, Uring, UringOptions};
use bb_runtime::{BufPool, Rt, allow_many_open_files, wake_without_preempting};
use futures_util::future;

use bb_transport::{Address, Client, ClientConfig, Identity, LogLimiter, Role, SystemNetwork};

use super::add_device::DeviceAdder;
use super::auth::Auth;
use super::check::differences;
use super::ejection::{EjectionSettings, watch_links};
use super::listen::Listeners;
use super::reactors::{ReactorSettings, SecondaryReactors, log_stopped};
use super::service_manager::{Phase, ServiceManager};
use super::signals::{Signals, reload_on_hangup};
use super::{DaemonError, check_providers, kernel, open_devices, opener, ownership, pool};
use crate::bfs::ownership::cluster_of;
use crate::bfs::posix::{Limits, PosixBfs};
use crate::blockstore;
use crate::config::{AuthConfig, Config, MetricsConfig};
use crate::monitoring::Monitoring;
use crate::node::{Node, NodeResources, SESSION_LEASE};
use crate::partition::HostConfig;

/// How long requests in flight may run after a signal. It is short because some of them wait for
/// other servers, which may in turn wait for this one.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// The same timeout after a fatal error or loss of membership. This process's replies no longer
/// count, and the cluster is waiting for its next incarnation.
const ABORT_TIMEOUT: Duration = Duration::from_millis(200);

/// For tests: factors by which device operations are slowed down.
#[derive(Clone, Copy, Debug)]
pub struct Slowdown {
    /// The factor for the data devices.
    pub devices: u32,
    /// The factor for the commit log device.
    pub log: u32,
}

/// Runs the node that `config` describes until SIGTERM or SIGINT, on this thread and any secondary
/// reactors. `ready` is called once the node has joined the cluster. The devices in
/// `failed_devices` are marked as permanently failed, and reads reconstruct their blocks from then
/// on.
///
/// # Errors
/// [`DaemonError`].
pub fn run(
    config: &Config,
    failed_devices: &[DeviceId],
    slowdown: Slowdown,
    ready: impl FnOnce() + 'static,
) -> Result<(), DaemonError> {
    check_providers(config)?;
    let ejection = EjectionSettings::from_environment()?;
    kernel::require()?;
    // Do both before starting any thread, so that all inherit the signal mask and the policy.
    let signals = Signals::block()?;
    if config.node.batch_scheduling {
        wake_without_preempting();
    }
    allow_many_open_files();
    let auth = Auth::new(&config.auth)?;
    let bfs = PosixBfs::open(&config.bfs.path, bfs_limits(config))?;
    let pool = pool(config)?;
    let (executor, uring) = uring::executor(&UringOptions::for_reactor())?;
    uring.register_pool(&pool);
    let rt = executor.rt();
    // Dropped before this function returns, so a restart by exec finds the controllers released.
    let mut opener = opener(config, &rt, &uring, &pool);
    executor.block_on(serve(
        config,
        failed_devices,
        slowdown,
        ejection,
        &rt,
        &uring,
        &mut opener,
        pool,
        bfs,
        auth,
        signals,
        ready,
    ))
}

fn slower_device(rt: &Rt, device: DeviceRef, times: u32) -> DeviceRef {
    if times <= 1 {
        return device;
    }
    tracing::warn!(device = device.info().name, times, "slowing the device down for a test");
    Rc::new(SlowDevice::new(rt, device, times))
}

fn start_monitoring(config: &MetricsConfig) -> Result<Monitoring, DaemonError> {
    Monitoring::start(&config.listen).map_err(|error| DaemonError::Listen {
        address: format!("{} (metrics)", config.listen),
        why: error.to_string(),
        errno: error.raw_os_error(),
    })
}

fn bfs_limits(config: &Config) -> Limits {
    let threads = config.bfs.threads;
    Limits { name_threads: threads, data_threads: threads, ..Limits::default() }
}

#[expect(clippy::too_many_arguments, reason = "assembles the whole process, once")]
async fn serve(
    config: &Config,
    failed_devices: &[DeviceId],
    slowdown: Slowdown,
    ejection: EjectionSettings,
    rt: &Rt,
    uring: &Uring,
    opener: &mut Opener,
    pool: BufPool,
    bfs: PosixBfs,
    auth: Auth,
    signals: Signals,
    ready: impl FnOnce() + 'static,
) -> Result<(), DaemonError> {
    let manager = ServiceManager::start(rt);
    rt.spawn(reload_on_hangup(uring.clone(), signals.reload, config.file.clone()));
    let mut monitoring = config.metrics.as_ref().map(start_monitoring).transpose()?;
    let log = slower_device(rt, opener.open(&config.log.address).await?, slowdown.log);
    let (devices, unusable) = open_devices(opener, config).await;
    let devices = devices.into_iter().map(|dev| slower_device(rt, dev, slowdown.devices)).collect();
    let network = SystemNetwork::new(rt, uring, &pool);
    let listeners = Listeners { rt, uring, network: &network, rails: &config.rails };
    listeners.check_rails().await?;
    let host = format!("node{}", config.node.id);
    let identity = Identity {
        role: Role::Server,
        host: host.as_str().into(),
        cluster: Vec::new(),
        incarnation: 0,
        auth: auth.method(),
    };
    let caller = Client::new(rt, network.clone(), ClientConfig::new(identity, pool.clone()));
    let address = Address::from(config.node.listen.as_str());
    let bfs = Rc::new(bfs);
    let admit = |map: &ClusterMap, process| {
        bfs.bind(cluster_of(map));
        ownership::admit(config, map, process)
    };
    let parts = NodeResources {
        address: address.clone(),
        rails: config.rails.clone(),
        pool: pool.clone(),
        log,
        log_options: Options::default(),
        devices,
        unusable,
        failed_devices: failed_devices.to_vec(),
        bfs: bfs.clone(),
        caller: Rc::new(caller.clone()),
        blocks: blockstore::BlockStoreConfig {
            punch_holes: config.node.punch_holes,
            ..Default::default()
        },
        host: HostConfig::default(),
        session_lease: SESSION_LEASE,
        metadata_bytes_max: config.node.metadata_bytes_max,
        plan: bb_cluster::PlanLimits::default(),
        security: auth.secured(rt),
    };
    let node = Node::start_if(rt, parts, &admit, &|device, progress| {
        if progress.blocks_done.is_multiple_of(1000) {
            tracing::info!(
                device,
                done = progress.blocks_done,
                total = progress.blocks_total,
                "checking blocks after a restart"
            );
        }
    })
    .await?;
    caller.set_local(address, node.clone());
    let shared = node.context().shared.clone();
    caller.set_cluster(shared.map().cluster.clone());
    if let Some(monitoring) = &mut monitoring {
        monitoring.attach(&node);
    }
    ownership::register_start(config, &shared);
    for finding in differences(config, &shared.map(), Some(shared.node.0)) {
        tracing::warn!("{}", finding.detail.message);
    }
    let settings = ReactorSettings {
        reactors: config.node.reactors,
        address: config.node.listen.clone(),
        host,
        cluster: shared.map().cluster.clone(),
        incarnation: shared.incarnation.0,
        auth,
        pool,
        log_limiter: LogLimiter::default(),
    };
    let (server, mut others) = listeners.serve(node.clone(), &settings).await?;
    if node.context().shared.security().is_none() {
        tracing::warn!("{}", AuthConfig::NO_AUTH_WARNING);
    }
    tracing::info!(
        address = %server.address().0,
        incarnation = %shared.incarnation,
        reactors = settings.reactors,
        "listening"
    );
    rt.spawn(crate::log_limit::report_periodically(rt.clone()));
    let membership = node.membership().clone();
    watch_links(rt, config, ejection, membership.clone(), shared.node);
    let starting = manager.clone();
    rt.spawn(async move {
        starting.enter(Phase::Joining).await;
        membership.joined().await;
        tracing::info!("serving");
        ready();
        starting.enter(Phase::Serving).await;
    });
    let wrap = &|device| slower_device(rt, device, slowdown.devices);
    let adder = DeviceAdder { node: &node, config, uring, opener, wrap };
    let stopped = until_stopped(config, uring, &node, others.as_ref(), signals.stop);
    let outcome = adder.serve_until(Box::pin(stopped)).await;
    if outcome.is_ok() {
        rt.spawn(async move { manager.enter(Phase::Stopping).await });
        node.membership().shut_down_gracefully().await;
    }
    let limit = if outcome.is_ok() { STOP_TIMEOUT } else { ABORT_TIMEOUT };
    let others_end = async {
        if let Some(others) = &mut others {
            others.stop(rt, limit).await;
        }
    };
    future::join(server.stop(limit), others_end).await;
    log_stopped(0, server.stats());
    caller.close();
    if outcome.is_ok()
        && let Err(error) = node.stop().await
    {
        tracing::warn!(%error, "failed to close the commit log; no data is lost");
    }
    if let Some(others) = others {
        others.join();
    }
    outcome
}

/// Waits for a termination signal or a fatal error.
async fn until_stopped(
    config: &Config,
    uring: &Uring,
    node: &Node,
    others: Option<&SecondaryReactors>,
    signals: OwnedFd,
) -> Result<(), DaemonError> {
    let signals = uring.adopt(signals);
    let signal = std::pin::pin!(uring.poll_fd(&signals, libc::POLLIN));
    let log = node.context().log.clone();
    let failed = async {
        let ends = std::pin::pin!(node.membership().wait_for_exit());
        match future::select(std::pin::pin!(log.failed()), ends).await {
            future::Either::Left((error, _)) => DaemonError::LogFailed(error),
            future::Either::Right((why, _)) if node.membership().is_removed() => {
                DaemonError::NodeRemoved(why)
            }
            future::Either::Right((why, _)) => match node.membership().voter_error() {
                Some(error) => DaemonError::Start(error.into()),
                None => DaemonError::MustRestart(why),
            },
        }
    };
    let reactor_ended = async {
        match others {
            Some(others) => others.any_exited().await,
            None => future::pending().await,
        }
        DaemonError::ReactorEnded
    };
    let failed = async {
        let ended = std::pin::pin!(reactor_ended);
        future::select(std::pin::pin!(failed), ended).await.factor_first().0
    };
    let taken_over = async {
        let context = node.context();
        ownership::taken_over(&context.rt, config, &context.shared.map()).await.into()
    };
    let failed = async {
        let taken_over = std::pin::pin!(taken_over);
        future::select(std::pin::pin!(failed), taken_over).await.factor_first().0
    };
    match future::select(signal, std::pin::pin!(failed)).await {
        future::Either::Left((signal, _)) => {
            signal
                .map_err(|error| DaemonError::Os { context: "cannot wait for signals", error })?;
            tracing::info!("stopping");
            Ok(())
        }
        future::Either::Right((error, _)) => Err(error),
    }
}

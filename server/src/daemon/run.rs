//! `bbd run`: serves until SIGTERM or SIGINT.

use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bb_bfs::posix::{Limits, PosixBfs};
use bb_cluster::StartProgress;
use bb_nvme::{DeviceAddress, DeviceLoan, DeviceRef, Opener};
use bb_proto::DeviceId;
use bb_runtime::uring::{self, RingFd, Uring};
use bb_runtime::{Rt, allow_many_open_files, mailbox, wake_without_preempting};
use bb_transport::{Address, LogLimiter};
use futures_util::future;

use super::add_device::{DeviceAdder, DeviceDispatcher};
use super::auth::Auth;
use super::check::differences;
use super::device_return::restart_for_target;
use super::ejection::{EjectionSettings, watch_links};
use super::fence_command::fence_command;
use super::listen::{ServerIdentity, connection_table};
use super::lock_guard::LockGuard;
use super::placement::Placement;
use super::reactor_shards::{Process, Reactor};
use super::reactors::{SecondaryReactors, log_stopped};
use super::service_manager::{Phase, ServiceManager};
use super::signals::{Signals, reload_on_hangup};
use super::survey::survey;
use super::{DaemonError, absent_bfs, check_providers, kernel, opener, ownership, shard_count};
use crate::config::{AuthConfig, Config, MetricsConfig};
use crate::monitoring::{Monitoring, Token};
use crate::node::{Shard, StartTracker};

/// How long requests in flight may run after a signal. It is short because some of them wait for
/// other servers, which may in turn wait for this one.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// The same timeout after a fatal error or loss of membership. This process's replies no longer
/// count, and the cluster is waiting for its next incarnation.
const ABORT_TIMEOUT: Duration = Duration::from_millis(200);
/// How long a closed listener may keep its port.
const UNBIND_TIMEOUT: Duration = Duration::from_secs(10);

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
    run_once(config, failed_devices, slowdown, ready)
        .map_err(|error| restart_for_target(config, error))
}

fn run_once(
    config: &Config,
    failed_devices: &[DeviceId],
    slowdown: Slowdown,
    ready: impl FnOnce() + 'static,
) -> Result<(), DaemonError> {
    check_providers(config)?;
    let ejection = EjectionSettings::from_environment()?;
    let kernel = kernel::KernelReport::of(config)?;
    kernel.log();
    // Do both before starting any thread, so that all inherit the signal mask and the policy.
    let signals = Signals::block(config.node.in_job)?;
    if config.node.batch_scheduling {
        wake_without_preempting();
    }
    allow_many_open_files();
    let auth = Auth::new(&config.auth)?;
    super::choose_users(&config.auth);
    let bfs = PosixBfs::open(&config.bfs.path, bfs_limits(config))
        .inspect_err(|error| absent_bfs::report(config, &kernel.options(), error))?;
    // Declared before the executor, so that it is dropped after all tasks.
    let _lock = LockGuard::new(bfs.clone())?;
    let mut options = kernel.options();
    if config.node.in_job {
        options.spin = Duration::ZERO;
    }
    let (executor, uring) = uring::executor(&options)?;
    let rt = executor.rt();
    let manager = ServiceManager::start(&rt);
    rt.spawn(reload_on_hangup(uring.clone(), signals.reload, config.file.clone()));
    let monitoring = config
        .metrics
        .as_ref()
        .map(|metrics| start_monitoring(metrics, &config.auth))
        .transpose()?;
    let survey = executor.block_on(Box::pin(survey(config, &rt, &uring)))?;
    let shards = survey.layout.shards();
    shard_count::difference(config, shards).inspect(|text| tracing::warn!("{text}"));
    let reactors = shard_count::reactors(config, shards)?;
    let placement = Placement::new(config, reactors, &survey.devices);
    let pools = placement.pools(config, shards)?;
    uring.register_pool(&pools[0]);
    // Dropped before this function returns, so a restart by exec finds the controllers released.
    let mut opener = opener(config, &rt, &uring, &pools[0]);
    let log = executor.block_on(opener.open(&config.log.address))?;
    let is_user_space = matches!(config.log.address, DeviceAddress::Namespace { .. });
    let log_loan = (is_user_space && shards > 1).then(|| DeviceLoan::new(&rt, log.clone()));
    let (config, failed_devices) = (config.clone(), failed_devices.to_vec());
    let connections = connection_table(&config);
    let process = Process {
        connections,
        config,
        failed_devices,
        slowdown,
        auth,
        bfs,
        survey,
        reactors,
        pools,
        log_loan,
    };
    let reactor = Reactor::new(&Arc::new(process), 0, &rt, &uring);
    let services = Services { manager, monitoring, ejection, stop: signals.stop };
    executor.block_on(Box::pin(serve(&reactor, &mut opener, log, &placement, services, ready)))
}

/// The parts of the process that only the first reactor has.
struct Services {
    manager: Rc<ServiceManager>,
    monitoring: Option<Monitoring>,
    ejection: EjectionSettings,
    stop: OwnedFd,
}

fn start_monitoring(config: &MetricsConfig, auth: &AuthConfig) -> Result<Monitoring, DaemonError> {
    Monitoring::start(config, Token::load(auth)?).map_err(|error| DaemonError::Listen {
        address: format!("{} (metrics)", config.listen),
        why: error.to_string(),
        errno: error.raw_os_error(),
    })
}

fn bfs_limits(config: &Config) -> Limits {
    let threads = config.bfs.threads;
    Limits {
        name_threads: threads,
        data_threads: threads,
        stripe_count: config.bfs.stripe_count,
        ..Limits::default()
    }
}

async fn serve(
    reactor: &Reactor,
    opener: &mut Opener,
    log: DeviceRef,
    placement: &Placement,
    Services { manager, mut monitoring, ejection, stop }: Services,
    ready: impl FnOnce() + 'static,
) -> Result<(), DaemonError> {
    let Reactor { process, rt, uring, .. } = reactor;
    let config = &process.config;
    reactor.check_rails()?;
    let mut wirings = process.survey.layout.wire(process.reactors);
    let own_wiring = wirings.remove(0);
    let mut others =
        SecondaryReactors::start(process, wirings, placement.secondary_cores(), uring.driver())?;
    placement.pin_first();
    let tracker = own_wiring.shards[0].tracker();
    manager.follow(tracker.clone());
    let start = Box::pin(reactor.start_shards(opener, Some(log), own_wiring));
    let address = Address::from(config.node.listen.as_str());
    let start = Box::pin(tracker.report_during(rt, &*reactor.network, &address, start));
    let stop = uring.adopt(stop);
    let stopped = Box::pin(stopped_while_waiting(rt, uring, &tracker, &stop));
    let (local, reported_at) = match future::select(start, stopped).await {
        future::Either::Left((started, _)) => started,
        future::Either::Right((outcome, _)) => return outcome,
    };
    let local = local?;
    if let Some(address) = reported_at {
        wait_until_unbound(rt, &address).await;
    }
    let node = local.shards[0].clone();
    let shared = node.context().shared.clone();
    if let Some(monitoring) = &mut monitoring {
        monitoring.attach(&node, process.connections.clone());
    }
    ownership::register_start(rt, config, &shared);
    for finding in differences(config, &shared.map(), Some(shared.node.0)) {
        tracing::warn!("{}", finding.detail.message);
    }
    let identity = ServerIdentity {
        cluster: shared.map().cluster.clone(),
        incarnation: shared.incarnation.0,
        log_limiter: LogLimiter::default(),
    };
    let server = reactor.listen(local.service.clone(), &identity, &others).await?;
    if shared.security().is_none() {
        tracing::warn!("{}", AuthConfig::NO_AUTH_WARNING);
    }
    tracing::info!(
        address = %server.address().0,
        incarnation = %shared.incarnation,
        reactors = process.reactors,
        shards = shared.shard.count,
        "listening"
    );
    rt.spawn(crate::log_limit::report_periodically(rt.clone()));
    let membership = node.membership().clone();
    watch_links(rt, config, ejection, membership.clone(), shared.node, process.connections.clone());
    let fence = config.fence.as_ref().map(|fence| fence_command(rt, fence));
    rt.spawn(membership.clone().fence_down_nodes(node.context().bfs.clone(), fence));
    let starting = manager.clone();
    rt.spawn(async move {
        starting.enter(Phase::Joining).await;
        membership.joined().await;
        tracing::info!("serving");
        ready();
        starting.enter(Phase::Serving).await;
    });
    let (own_jobs, jobs) = mailbox::unbounded();
    let reactors = std::iter::once(own_jobs).chain(others.device_jobs.iter().cloned()).collect();
    let dispatcher = DeviceDispatcher { reactor, node: &node, reactors };
    let stopped =
        dispatcher.serve_until(Box::pin(until_stopped(config, uring, &node, &others, &stop)));
    let adder = DeviceAdder { reactor, shards: &local.shards, opener };
    let outcome = adder.serve_until(jobs, stopped).await;
    if outcome.is_ok() {
        rt.spawn(async move { manager.enter(Phase::Stopping).await });
        node.membership().shut_down_gracefully().await;
    }
    let limit = if outcome.is_ok() { STOP_TIMEOUT } else { ABORT_TIMEOUT };
    future::join(server.stop(limit), others.stop_servers(rt, limit)).await;
    log_stopped(0, server.stats());
    local.disconnect();
    // A shard on a reactor that is stuck would never close its ring.
    let can_close = others.disconnect(rt).await || shared.shard.count == 1;
    if outcome.is_ok()
        && can_close
        && let Err(error) = node.stop().await
    {
        tracing::warn!(%error, "failed to close the commit log; no data is lost");
    }
    others.join();
    outcome
}

/// Waits for a termination signal once the start waits for the backing file system, because that
/// may last for ever. Any other start runs to its end first.
async fn stopped_while_waiting(
    rt: &Rt,
    uring: &Uring,
    tracker: &StartTracker,
    signals: &RingFd,
) -> Result<(), DaemonError> {
    while !matches!(tracker.progress(), StartProgress::Waiting { .. }) {
        rt.sleep(Duration::from_millis(200)).await;
    }
    let signal = uring.poll_fd(signals, libc::POLLIN).await;
    signal.map_err(|error| DaemonError::Os { context: "cannot wait for signals", error })?;
    tracing::info!("stopping");
    Ok(())
}

/// A dropped listener keeps its port until the kernel has cancelled its accept. If the port stays
/// in use, the next listener reports that.
async fn wait_until_unbound(rt: &Rt, address: &Address) {
    let deadline = rt.now() + UNBIND_TIMEOUT;
    while std::net::TcpListener::bind(&*address.0).is_err() && rt.now() < deadline {
        rt.sleep(Duration::from_millis(1)).await;
    }
}

/// Waits for a termination signal, an administrator's order to stop, or a fatal error.
async fn until_stopped(
    config: &Config,
    uring: &Uring,
    node: &Shard,
    others: &SecondaryReactors,
    signals: &RingFd,
) -> Result<(), DaemonError> {
    let signal = async {
        let maintenance = std::pin::pin!(node.membership().wait_for_maintenance());
        let signal = std::pin::pin!(uring.poll_fd(signals, libc::POLLIN));
        if let future::Either::Left((result, _)) = future::select(signal, maintenance).await {
            return result.map(drop);
        }
        tracing::info!("an administrator has stopped this node's domain, or the whole cluster");
        Ok(())
    };
    let failed = async {
        let ends = std::pin::pin!(node.membership().wait_for_exit());
        match future::select(std::pin::pin!(node.log_failed()), ends).await {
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
        others.any_exited().await;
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
    match future::select(std::pin::pin!(signal), std::pin::pin!(failed)).await {
        future::Either::Left((signal, _)) => {
            signal
                .map_err(|error| DaemonError::Os { context: "cannot wait for signals", error })?;
            tracing::info!("stopping");
            Ok(())
        }
        future::Either::Right((error, _)) => Err(error),
    }
}

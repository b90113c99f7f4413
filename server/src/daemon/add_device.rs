//! Opens the devices that administrators add to a running node.
//!
//! A request only selects a device from the configuration file, which is read again for it. A peer
//! thus cannot make the server open a path of its choice, and the next start finds the device.
//! The first reactor chooses the shard, whose own reactor then opens the device.

use std::convert::Infallible;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bb_blockstore::Uuid;
use bb_nvme::{ControllerAddress, DeviceAddress, DeviceRef, Opener, UringDevice};
use bb_proto::{DeviceId, Failure};
use bb_runtime::ThreadPool;
use bb_runtime::mailbox::{Receiver, Sender};
use futures_channel::oneshot;
use futures_util::future::{Either, pending, select};

use super::device_return::ReturnWatch;
use super::format::CheckedStore;
use super::reactor_shards::Reactor;
use super::{DaemonError, error_report};
use crate::config::{Config, StoreConfig};
use crate::node::{Addition, Shard};

/// How often the controllers of closed devices are released.
const RELEASE_INTERVAL: Duration = Duration::from_secs(1);

/// The id, UUID and name of each device that a shard has in service.
type ServingDevices = Vec<(DeviceId, Uuid, String)>;

/// A device that a reactor is to add to one of its shards.
pub(super) struct DeviceJob {
    addition: Arc<Addition>,
    store: StoreConfig,
    shard: u32,
    result: oneshot::Sender<Result<DeviceId, Failure>>,
}

/// Runs `work` until `end` completes. An addition in progress is then abandoned, as by a crash.
async fn until<T>(end: impl Future<Output = T>, work: impl Future<Output = Infallible>) -> T {
    match select(std::pin::pin!(end), Box::pin(work)).await {
        Either::Left((outcome, _)) => outcome,
        Either::Right((never, _)) => match never {},
    }
}

/// Adds devices to the shards of one reactor.
pub(super) struct DeviceAdder<'a> {
    pub reactor: &'a Reactor,
    pub shards: &'a [Rc<Shard>],
    pub opener: &'a mut Opener,
}

impl DeviceAdder<'_> {
    /// Serves until `end` completes.
    pub async fn serve_until<T>(
        self,
        jobs: Receiver<DeviceJob>,
        end: impl Future<Output = T>,
    ) -> T {
        until(end, self.serve(jobs)).await
    }

    async fn serve(mut self, mut jobs: Receiver<DeviceJob>) -> Infallible {
        let threads = ThreadPool::new("add-device", 1, 4);
        let mut watch = ReturnWatch::default();
        watch
            .addresses
            .extend(self.reactor.process.config.devices.iter().map(|store| store.address.clone()));
        loop {
            let next = self.reactor.rt.timeout(RELEASE_INTERVAL, jobs.recv()).await;
            self.opener.release_unused();
            match next {
                Ok(Some(job)) => {
                    let added = self.add(&job, &threads).await;
                    watch.addresses.push(job.store.address);
                    drop(job.result.send(added));
                }
                Ok(None) => pending().await,
                Err(_) => watch.probe(self.shards, self.opener, self.reactor.rt.now()).await,
            }
        }
    }

    async fn add(&mut self, job: &DeviceJob, threads: &ThreadPool) -> Result<DeviceId, Failure> {
        let shard = &self.shards[(job.shard / self.reactor.process.reactors) as usize];
        let (ctx, request) = (shard.context(), &job.addition.request);
        let checked = CheckedStore::open(ctx, self.opener, &job.store, request.force).await;
        let progress = |done, total| {
            let state = &mut *job.addition.state();
            (state.bytes_done, state.bytes_total) = (done, total);
        };
        let checked = checked.map_err(|error| to_failure(&error))?;
        let device = checked.prepare(&ctx.rt, self.opener, threads, request.sparse, progress).await;
        let device = device.map_err(|error| to_failure(&error))?;
        let device = self.reactor.slower(device, self.reactor.process.slowdown.devices);
        shard.add_device(device).await.map_err(|error| Failure::errno(libc::EIO, error.to_string()))
    }
}

/// Serves the additions of a node, one at a time, on its first reactor.
pub(super) struct DeviceDispatcher<'a> {
    pub reactor: &'a Reactor,
    pub node: &'a Rc<Shard>,
    /// The job queue of each reactor.
    pub reactors: Vec<Sender<DeviceJob>>,
}

impl DeviceDispatcher<'_> {
    /// Serves until `end` completes.
    pub async fn serve_until<T>(self, end: impl Future<Output = T>) -> T {
        until(end, self.serve()).await
    }

    async fn serve(self) -> Infallible {
        let threads = ThreadPool::new("add-device", 1, 4);
        loop {
            let addition = self.node.next_addition().await;
            let result = self.add(&addition, &threads).await;
            let state = &mut *addition.state();
            match result {
                Ok(id) => state.device = Some(id.0),
                Err(failure) => {
                    let (name, why) = (&addition.request.name, &failure.detail);
                    tracing::warn!(?name, ?why, "cannot add a device");
                    state.failure = Some(failure);
                }
            }
        }
    }

    async fn add(
        &self,
        addition: &Arc<Addition>,
        threads: &ThreadPool,
    ) -> Result<DeviceId, Failure> {
        let store = self.configured(&addition.request.name, threads).await?;
        let serving = self.node.links().call_all(async |shard| shard.serving_devices()).await;
        if let Some(id) = self.serving_at(&store.address, serving.concat(), threads).await {
            addition.state().was_present = true;
            return Ok(id);
        }
        let shard =
            choose_shard(&store.address, &self.reactor.process.config.log.address, &serving);
        let (result, added) = oneshot::channel();
        let job = DeviceJob { addition: addition.clone(), store, shard, result };
        drop(self.reactors[shard as usize % self.reactors.len()].try_send(job));
        added.await.unwrap_or_else(|_| Err(Failure::errno(libc::EIO, "the server is stopping")))
    }

    /// Reads the configuration file, and returns its device with this name.
    async fn configured(&self, name: &str, threads: &ThreadPool) -> Result<StoreConfig, Failure> {
        let Some(file) = self.reactor.process.config.file.clone() else {
            let text = "the server's configuration did not come from a file, so it cannot be read \
                        again; restart the server with a configuration file";
            return Err(Failure::errno(libc::EOPNOTSUPP, text));
        };
        let shown = file.display().to_string();
        let loaded = threads.run(move || Config::load(&file)).await;
        let loaded = loaded.map_err(|error| Failure::errno(libc::EIO, error.to_string()))?;
        select_device(loaded.map_err(|errors| to_failure(&errors.into()))?.devices, name, &shown)
    }

    /// Returns the device that is in service at `address`. A path can lead to another drive than
    /// the open one, so its contents decide.
    async fn serving_at(
        &self,
        address: &DeviceAddress,
        mut serving: ServingDevices,
        threads: &ThreadPool,
    ) -> Option<DeviceId> {
        let ctx = self.node.context();
        serving.retain(|(_, _, name)| *name == address.to_string());
        if let DeviceAddress::Path(path) = address
            && !serving.is_empty()
        {
            let opened =
                UringDevice::open_read_only(&ctx.rt, &self.reactor.uring, threads, path).await;
            let device: DeviceRef = Rc::new(opened.ok()?);
            let found = bb_blockstore::peek_superblock(&device, &ctx.pool).await.ok()?;
            serving.retain(|(_, uuid, _)| *uuid == found.uuid);
        }
        serving.first().map(|(id, ..)| *id)
    }
}

/// The shard that already drives the device's controller or IOMMU group, or else the one with the
/// fewest devices. The first shard loses a tie, because it has other work.
fn choose_shard(address: &DeviceAddress, log: &DeviceAddress, serving: &[ServingDevices]) -> u32 {
    let attachment = address.location().attachment;
    let is_tied =
        |other: &DeviceAddress| attachment.is_some() && other.location().attachment == attachment;
    let has_tied = |devices: &ServingDevices| {
        let namespaces = devices.iter().filter_map(|(_, _, name)| parse_namespace(name));
        namespaces
            .into_iter()
            .any(|(controller, _)| is_tied(&DeviceAddress::Namespace { controller, id: 1 }))
    };
    let shards = (0..).zip(serving).filter(|_| !is_tied(log));
    let best =
        shards.min_by_key(|(shard, devices)| (!has_tied(devices), devices.len(), *shard == 0));
    best.map_or(0, |(shard, _)| shard)
}

fn to_failure(error: &DaemonError) -> Failure {
    let errno = match error {
        DaemonError::NotBlank { .. } => libc::EEXIST,
        DaemonError::InService { .. } => libc::EBUSY,
        other => error_report::cause(other).0.unwrap_or(libc::EINVAL),
    };
    Failure::errno(errno, error.to_string())
}

/// Returns the one device with this name among those of the configuration `file`.
fn select_device(all: Vec<StoreConfig>, name: &str, file: &str) -> Result<StoreConfig, Failure> {
    let list = |stores: &[StoreConfig]| {
        stores.iter().map(|store| store.address.to_string()).collect::<Vec<_>>().join(", ")
    };
    let (mut named, others): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|store| has_name(&store.address, name));
    if named.len() > 1 {
        let text = format!("{name:?} matches {} in {file}; give the full name", list(&named));
        return Err(Failure::errno(libc::EINVAL, text));
    }
    named.pop().ok_or_else(|| {
        let keys = match parse_namespace(name) {
            Some((controller, id)) => {
                let key = if controller.pci().is_some() { "pci" } else { "nvmeof" };
                let namespace = id.map(|id| format!(" and namespace = {id}")).unwrap_or_default();
                format!("{key} = \"{controller}\"{namespace}")
            }
            None => format!("path = {name:?} (and `size`, to create a file)"),
        };
        let listed = if others.is_empty() { "none".to_owned() } else { list(&others) };
        let text = format!(
            "{file} does not list this device; add a [[device]] table with {keys} there first. \
             Listed devices: {listed}"
        );
        Failure::errno(libc::ENOENT, text)
    })
}

/// A path matches in full, or by its last components if the name is relative. A controller without
/// a namespace matches all its namespaces.
fn has_name(address: &DeviceAddress, name: &str) -> bool {
    match address {
        DeviceAddress::Path(path) => {
            let name = Path::new(name.strip_prefix("./").unwrap_or(name));
            name.file_name().is_some() && path.ends_with(name)
        }
        DeviceAddress::Namespace { controller, id } => {
            parse_namespace(name).is_some_and(|(named, named_id)| {
                // The name does not select a driver.
                named.to_string() == controller.to_string() && named_id.is_none_or(|n| n == *id)
            })
        }
    }
}

/// Parses `CONTROLLER` or `CONTROLLER/nsID`.
fn parse_namespace(name: &str) -> Option<(ControllerAddress, Option<u32>)> {
    let split = name.rsplit_once("/ns").and_then(|(rest, id)| Some((rest, Some(id.parse().ok()?))));
    let (controller, id) = split.unwrap_or((name, None));
    let pci = controller.parse().map(ControllerAddress::Vfio);
    Some((pci.or_else(|_| controller.parse().map(ControllerAddress::SpdkFabrics)).ok()?, id))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select(name: &str) -> Result<String, Failure> {
        let config = Config::parse(
            "node.listen = 'a:1'\nbfs.path = '/b'\nlog.path = '/log'\ndevice = [\
             {path = '/a/disk'}, {path = '/b/disk'}, {path = '/b/other'}, \
             {pci = '5e:00.0', driver = 'spdk'}, {pci = '5f:00.0'}, \
             {pci = '5f:00.0', namespace = 2}, {nvmeof = 'tcp://a/nqn.b'}]",
        );
        let selected = select_device(config.expect("parses").devices, name, "bb.conf");
        selected.map(|store| store.address.to_string())
    }

    #[test]
    fn new_device_joins_the_shard_of_its_controller_or_the_emptiest_one() {
        let namespace = |name: &str| {
            let (controller, id) = parse_namespace(name).expect("an address");
            DeviceAddress::Namespace { controller, id: id.expect("a namespace") }
        };
        let shard = |name: &str| vec![(DeviceId(1), Uuid([0; 16]), name.to_owned())];
        let serving = [Vec::new(), shard("0000:5e:00.0/ns1"), Vec::new(), shard("/dev/nvme0n1")];
        let choose = |new| choose_shard(&namespace(new), &namespace("5d:00.0/ns1"), &serving);
        assert_eq!(["5d:00.0/ns2", "5e:00.0/ns2", "5f:00.0/ns1"].map(choose), [0, 1, 2]);
    }

    #[test]
    fn name_selects_one_configured_device() {
        for (name, address) in [
            ("/a/disk", "/a/disk"),
            ("b/disk", "/b/disk"),
            ("./other", "/b/other"),
            ("5E:00.0", "0000:5e:00.0/ns1"),
            ("0000:5f:00.0/ns2", "0000:5f:00.0/ns2"),
            ("tcp://a/nqn.b", "tcp://a:4420/nqn.b/ns1"),
        ] {
            assert_eq!(select(name).as_deref(), Ok(address));
        }
    }

    #[test]
    fn unlisted_or_ambiguous_name_is_refused_with_a_remedy() {
        for (name, words) in [
            ("disk", "matches /a/disk, /b/disk"),
            ("5f:00.0", "give the full name"),
            ("/disk", "path = \"/disk\""),
            ("/log", "does not list"),
            ("", "does not list"),
            ("/a/../b/other", "does not list"),
            ("5e:00.0/ns3", "pci = \"0000:5e:00.0\" and namespace = 3"),
        ] {
            let text = select(name).expect_err(name).detail;
            assert!(text.contains(words), "{name}: {text}");
        }
    }
}

//! Waits for devices that are away: a stopped data device of a running server, or an NVMe-oF target
//! without which the server cannot run.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_commitlog::LogError;
use bb_nvme::userspace::NamespaceError;
use bb_nvme::{AttachError, ControllerAddress, DeviceAddress, OpenError, Opener};
use bb_proto::DeviceId;
use bb_runtime::Instant;

use super::DaemonError;
use crate::config::Config;
use crate::node::{Shard, StartError};

const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// A device that was readable all the time may fail again at its next write. The server restarts
/// for it only this often.
const RETRY_INTERVAL: Duration = Duration::from_secs(300);

/// Probes the stopped devices of one reactor.
#[derive(Default)]
pub(super) struct ReturnWatch {
    /// The addresses of all devices that the reactor may have opened.
    pub addresses: Vec<DeviceAddress>,
    /// From this time on, a successful probe counts as a return.
    counts_from: BTreeMap<DeviceId, Instant>,
    due: Instant,
}

impl ReturnWatch {
    pub async fn probe(&mut self, shards: &[Rc<Shard>], opener: &mut Opener, now: Instant) {
        if now < self.due {
            return;
        }
        for shard in shards {
            let mut returned = BTreeSet::new();
            for stopped in shard.stopped_devices() {
                self.due = now + PROBE_INTERVAL;
                let read = async {
                    let address = self
                        .addresses
                        .iter()
                        .find(|address| address.to_string() == stopped.name)?;
                    let device = opener.open_for_reading(address).await.ok()?;
                    bb_blockstore::peek_superblock(&device, &shard.context().pool).await.ok()
                };
                let is_readable = read.await.is_some_and(|found| found.uuid == stopped.uuid);
                let counts_from =
                    self.counts_from.entry(stopped.id).or_insert(now + RETRY_INTERVAL);
                if !is_readable {
                    *counts_from = now;
                } else if now >= *counts_from {
                    returned.insert(stopped.id);
                }
            }
            shard.resume_devices(returned).await;
        }
    }
}

/// Turns an error that the outage of an NVMe-oF target explains into a restart.
pub(super) fn restart_for_target(config: &Config, error: DaemonError) -> DaemonError {
    let is_remote = |address: &DeviceAddress| {
        matches!(
            address,
            DeviceAddress::Namespace { controller: ControllerAddress::SpdkFabrics(_), .. }
        )
    };
    let is_remote_name = |name: &String| {
        config.stores().any(|store| is_remote(&store.address) && store.address.to_string() == *name)
    };
    let is_explained = match &error {
        DaemonError::Open(OpenError::Controller {
            source: AttachError::Unreachable(_), ..
        }) => true,
        // A target that is starting may accept connections before it has its namespaces.
        DaemonError::Open(OpenError::Namespace {
            device,
            source: NamespaceError::Missing { .. },
        })
        | DaemonError::Start(StartError::Device(bb_blockstore::OpenError::Device {
            device, ..
        })) => is_remote_name(device),
        DaemonError::Start(StartError::MissingDevices { unusable, .. }) => {
            unusable.iter().any(is_remote_name)
        }
        DaemonError::LogFailed(_) | DaemonError::Start(StartError::Log(LogError::Device(_))) => {
            is_remote(&config.log.address)
        }
        _ => false,
    };
    if !is_explained {
        return error;
    }
    tracing::warn!(%error, "waiting for an NVMe-oF target");
    DaemonError::MustRestart(error.to_string())
}

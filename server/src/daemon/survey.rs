//! Finds the shards of this node and their devices, before its memory and reactors are placed.

use bb_commitlog::{Layout, LogError};
use bb_nvme::{DeviceAddress, OpenError};
use bb_runtime::Rt;
use bb_runtime::uring::Uring;

use super::{DaemonError, opener};
use crate::config::Config;
use crate::node::shards::NodeLayout;

/// Enough to read superblocks.
const BUFFER_BYTES: usize = 8 << 20;

/// The result of a survey.
pub(super) struct Survey {
    pub layout: NodeLayout,
    /// The data devices of each shard.
    pub devices: Vec<Vec<DeviceAddress>>,
    /// The name and error of each configured device that belongs to no shard.
    pub unusable: Vec<(String, String)>,
}

/// Reads the superblocks, and closes all devices again. Only the reactor that opens a device can
/// use it. Apart from a log that cannot be opened or is misplaced, all errors
/// are left to the start.
pub(super) async fn survey(config: &Config, rt: &Rt, uring: &Uring) -> Result<Survey, DaemonError> {
    let pool = super::map_pool(config, BUFFER_BYTES)?;
    let mut opener = opener(config, rt, uring, &pool);
    let log = opener.open(&config.log.address).await.map_err(|error| match &error {
        OpenError::Io { source, .. } if source.kind() == std::io::ErrorKind::NotFound => {
            DaemonError::LogMissing(error)
        }
        _ => error.into(),
    })?;
    let addresses = || config.devices.iter().map(|store| store.address.clone());
    let layout = Layout::read(&log, &pool).await;
    if matches!(layout, Err(LogError::NotALog { .. })) {
        for address in addresses() {
            if let Ok(device) = opener.open(&address).await
                && Layout::read(&device, &pool).await.is_ok()
            {
                let configured = config.log.address.to_string();
                return Err(DaemonError::LogMisplaced { configured, found: address.to_string() });
            }
        }
    }
    let Some(layout) = layout.ok().filter(|layout| layout.rings() > 1) else {
        let (layout, unusable) = Default::default();
        return Ok(Survey { layout, devices: vec![addresses().collect()], unusable });
    };
    let layout = NodeLayout::new(layout);
    let (mut devices, mut unusable) = (vec![Vec::new(); layout.shards() as usize], Vec::new());
    let mut foreign = Vec::new();
    for address in addresses() {
        let read = async {
            let device = opener.open(&address).await.map_err(|error| error.to_string())?;
            bb_blockstore::peek_superblock(&device, &pool).await.map_err(|error| error.to_string())
        };
        match read.await.map(|superblock| layout.add_device(&superblock)) {
            Ok(Some(shard)) => devices[shard as usize].push(address),
            Ok(None) => foreign.push(address),
            Err(why) => unusable.push((address.to_string(), why)),
        }
    }
    if devices.iter().all(Vec::is_empty) {
        // The log is more likely the wrong one, which the start reports.
        devices[0] = foreign;
    } else {
        let why = |address| format!("{address} was not formatted with this commit log");
        unusable.extend(foreign.iter().map(|address| (address.to_string(), why(address))));
    }
    Ok(Survey { layout, devices, unusable })
}

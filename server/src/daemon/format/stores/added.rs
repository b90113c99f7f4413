//! Checks and creates one device for a running node, by the rules of a format.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bb_cluster::{ClusterMap, DeviceState};
use bb_commitlog::LogIdentity;
use bb_context::Context;
use bb_context::shard_id::ShardId;
use bb_nvme::{DeviceRef, Opener, create_file};
use bb_runtime::{BufPool, Rt, ThreadPool};

use super::{Store, Stores, cannot_create, remove_files};
use crate::config::StoreConfig;
use crate::daemon::DaemonError;
use crate::node::check_capacity;

/// How often the progress of zero-filling is published.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// A device that may be overwritten.
pub struct CheckedStore(Store);

impl CheckedStore {
    /// Opens the device if it exists, and checks its contents and size. Changes nothing.
    pub async fn open(
        ctx: &Context,
        opener: &mut Opener,
        config: &StoreConfig,
        force: bool,
    ) -> Result<Self, DaemonError> {
        let mut store = Store::open(opener, &ctx.pool, config, force).await?;
        store
            .check_owner(&ctx.pool, &ctx.shared.map(), ctx.log.identity(), ctx.shared.shard)
            .await?;
        if store.new_file.is_none() {
            store.device.iter().try_for_each(|device| check_capacity(device, false))?;
        }
        let (pool, all) = (ctx.pool.clone(), vec![store]);
        let mut stores = Stores { pool, all, created: Vec::new(), is_written: false };
        if !force {
            stores.require_blank()?;
        }
        if stores.all[0].new_file.is_some() {
            stores.require_space()?;
        }
        Ok(Self(stores.all.remove(0)))
    }

    /// Returns the open device, after creating its file if necessary. `progress` receives the bytes
    /// done and the total.
    pub async fn prepare(
        self,
        rt: &Rt,
        opener: &mut Opener,
        threads: &ThreadPool,
        sparse: bool,
        progress: impl Fn(u64, u64),
    ) -> Result<DeviceRef, DaemonError> {
        let Store { config, device, new_file, .. } = self.0;
        let Some((path, bytes)) = new_file else {
            return match device {
                Some(device) => Ok(device),
                None => Ok(opener.open(&config.address).await?),
            };
        };
        drop(device);
        let done = Arc::new(AtomicU64::new(0));
        let mut created = std::pin::pin!(threads.run({
            let (path, done) = (path.clone(), done.clone());
            move || replace_file(&path, bytes, !sparse, &done)
        }));
        let created = loop {
            match rt.timeout(PROGRESS_INTERVAL, created.as_mut()).await {
                Ok(result) => break result.map_err(std::io::Error::other).flatten(),
                Err(_) => progress(done.load(Ordering::Relaxed), bytes),
            }
        };
        created.map_err(cannot_create(&path))?;
        let opened = opener.open(&config.address).await;
        Ok(opened.inspect_err(|_| remove_files([&path].into_iter()))?)
    }
}

fn replace_file(path: &Path, bytes: u64, zero: bool, done: &AtomicU64) -> std::io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        removed => removed?,
    }
    create_file(path, bytes, zero, |bytes_done| done.store(bytes_done, Ordering::Relaxed))
}

impl Store {
    /// Refuses a device or log that the cluster still uses. No lock protects it if its node is down,
    /// or if it is shared over a fabric. Treats the leftover of an interrupted addition as blank.
    async fn check_owner(
        &mut self,
        pool: &BufPool,
        map: &ClusterMap,
        own_log: LogIdentity,
        shard: ShardId,
    ) -> Result<(), DaemonError> {
        let path = self.config.address.to_string();
        if let Some(device) = &self.device
            && let Ok(log) = bb_commitlog::read_identity(device, pool).await
            && let Some(node) = map.nodes.iter().find(|n| n.log == log.log.0 && !n.has_left())
        {
            let role = format!("the commit log of node {}", node.id);
            return Err(DaemonError::InService { path, role });
        }
        let Some(found) = self.superblock.filter(|found| found.cluster.0 == own_log.cluster.0)
        else {
            return Ok(());
        };
        match map.devices.iter().find(|entry| entry.uuid == found.uuid.0) {
            Some(entry) if entry.state() == DeviceState::Active => {
                let role = format!("device {} of node {}", entry.id, entry.node);
                return Err(DaemonError::InService { path, role });
            }
            Some(_) => self.contents = Some("a failed or removed device of this cluster"),
            None => {
                // The rings of a log have consecutive nonces.
                let first = own_log.nonce.0.wrapping_sub(shard.index.into());
                self.is_blank |= found.nonce.0.wrapping_sub(first) < shard.count.into();
            }
        }
        Ok(())
    }
}

//! Collects the progress of a start from all shards, and reports it in the log and to peers.

use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bb_cluster::StartProgress;
use bb_runtime::Rt;
use bb_transport::link::Network;
use bb_transport::{Address, refuse_connections};
use futures_util::future::{Either, join, select};

/// A start that ends within this time is not reported.
const QUIET_TIME: Duration = Duration::from_secs(1);
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// One shard's part of a start.
#[derive(Clone, Copy, Default)]
pub(super) struct ShardProgress {
    pub log_bytes_done: u64,
    pub log_bytes: u64,
    pub is_replayed: bool,
    /// The error for which the start waits for the backing file system.
    pub bfs_errno: Option<i32>,
    pub is_admitted: bool,
    pub devices_done: u64,
    pub devices: u64,
    pub blocks_done: u64,
}

/// One shard's handle to the progress of its node's start.
#[derive(Clone)]
pub struct StartTracker {
    shards: Arc<Mutex<Vec<ShardProgress>>>,
    own: usize,
}

impl StartTracker {
    pub(super) fn new(shards: u32) -> Self {
        let shards = vec![ShardProgress::default(); shards as usize];
        Self { shards: Arc::new(Mutex::new(shards)), own: 0 }
    }

    pub(super) fn for_shard(&self, index: u32) -> Self {
        Self { shards: self.shards.clone(), own: index as usize }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<ShardProgress>> {
        self.shards.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut ShardProgress)) {
        change(&mut self.lock()[self.own]);
    }

    /// The progress of the whole node.
    pub fn progress(&self) -> StartProgress {
        let shards = self.lock();
        let sum = |of: fn(&ShardProgress) -> u64| shards.iter().map(of).sum::<u64>();
        if let Some(errno) = shards.iter().find_map(|shard| shard.bfs_errno) {
            StartProgress::Waiting { errno }
        } else if shards.iter().any(|shard| shard.is_admitted) {
            StartProgress::Devices {
                done: sum(|shard| shard.devices_done),
                total: sum(|shard| shard.devices),
                blocks: sum(|shard| shard.blocks_done),
            }
        } else if shards.iter().all(|shard| shard.is_replayed) {
            StartProgress::Bfs
        } else {
            StartProgress::Log {
                done: sum(|shard| shard.log_bytes_done) >> 20,
                total: sum(|shard| shard.log_bytes) >> 20,
            }
        }
    }

    /// Runs `start`. Meanwhile it logs the progress, and gives it to each peer that connects to
    /// `address`. Also returns the address of its listener, if it opened one.
    pub async fn report_during<T>(
        &self,
        rt: &Rt,
        network: &dyn Network,
        address: &Address,
        start: impl Future<Output = T>,
    ) -> (T, Option<Address>) {
        let mut bound = None;
        let report = Box::pin(async {
            rt.sleep(QUIET_TIME).await;
            let answer = async {
                match network.listen(address).await {
                    Ok(listener) => {
                        bound = Some(listener.address());
                        refuse_connections(rt, listener, &|| self.progress().refusal()).await;
                    }
                    Err(error) => tracing::warn!(%error, "cannot report this start to the cluster"),
                }
            };
            join(answer, self.log_periodically(rt)).await;
        });
        let started = match select(pin!(start), report).await {
            Either::Left((started, _)) => started,
            Either::Right(((), start)) => start.await,
        };
        (started, bound)
    }

    async fn log_periodically(&self, rt: &Rt) {
        loop {
            match self.progress() {
                waiting @ StartProgress::Waiting { .. } => tracing::warn!("starting: {waiting}"),
                progress => tracing::info!("starting: {progress}"),
            }
            rt.sleep(LOG_INTERVAL).await;
        }
    }
}

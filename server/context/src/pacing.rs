//! The limits on background work: their scopes, the state that the shards of a node share, and the
//! time spent waiting.

use std::time::Duration;

use bb_runtime::limiter::{Slots, TokenBucket, WaitMeter};

/// The blocks that a node rebuilds at a time.
pub const REBUILDS_MAX: usize = 16;
/// The requested syncs and prestages that a node runs at a time.
pub const TRANSFERS_MAX: usize = 256;

/// The unit for which a limit holds.
#[derive(Clone, Copy)]
pub enum Scope {
    /// Each device by itself.
    Device,
    /// Each shard by itself.
    Shard,
    /// All shards together. They share a field of [`Pacing`], or each has an equal part of a rate.
    Node,
}

impl Scope {
    /// The label of this scope in metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Device => "device",
            Self::Shard => "shard",
            Self::Node => "node",
        }
    }
}

macro_rules! limits {
    ($($(#[$doc:meta])* $limit:ident: $name:literal per $scope:ident,)*) => {
        /// A limit for which work waits.
        #[derive(Clone, Copy)]
        pub enum Limit {
            $($(#[$doc])* $limit,)*
        }

        const LIMITS: &[(&str, Scope)] = &[$(($name, Scope::$scope),)*];
    };
}

limits! {
    /// Blocks in flight, and `rebuild-share`.
    Rebuild: "rebuild" per Node,
    /// The reactor's time for counting degraded groups.
    Survey: "survey" per Shard,
    /// `scrub-rate`.
    ScrubRate: "scrub_rate" per Device,
    /// The scrub's share of the time while clients are active.
    ScrubShare: "scrub_share" per Shard,
    /// `unmap-rate`.
    Unmap: "unmap" per Device,
    /// Files checked per second.
    StrandedScan: "stranded_scan" per Node,
    /// File records examined per second.
    EvictionSweep: "eviction_sweep" per Node,
    /// Requested syncs and prestages in flight.
    Transfers: "transfers" per Node,
}

/// The time that a node's tasks have waited for one limit.
pub struct Waited {
    /// The name of the limit.
    pub limit: &'static str,
    /// The unit for which it holds.
    pub scope: Scope,
    /// The sum of all waits.
    pub time: Duration,
}

/// The limiters that the shards of a node share.
pub struct Pacing {
    /// Held during the rebuild of a block.
    pub rebuilds: Slots,
    /// Held during a throttled batch of rebuilds and its pause.
    pub rebuild_turn: Slots,
    /// Held during a requested sync or prestage.
    pub transfers: Slots,
    /// Each token lets the sweep examine one file record.
    pub eviction_sweep: TokenBucket,
    /// The rings of all shards are on one device.
    pub log_unmap: TokenBucket,
    meters: [WaitMeter; LIMITS.len()],
}

impl Default for Pacing {
    fn default() -> Self {
        let meters: [WaitMeter; LIMITS.len()] = Default::default();
        let meter = |limit: Limit| meters[limit as usize].clone();
        Self {
            rebuilds: Slots::new(REBUILDS_MAX, meter(Limit::Rebuild)),
            rebuild_turn: Slots::new(1, meter(Limit::Rebuild)),
            transfers: Slots::new(TRANSFERS_MAX, meter(Limit::Transfers)),
            eviction_sweep: TokenBucket::new(Duration::ZERO, meter(Limit::EvictionSweep)),
            log_unmap: TokenBucket::new(Duration::ZERO, meter(Limit::Unmap)),
            meters,
        }
    }
}

impl Pacing {
    /// The meter that adds up the waits for `limit`.
    pub fn meter(&self, limit: Limit) -> WaitMeter {
        self.meters[limit as usize].clone()
    }

    /// The waits for each limit since the start.
    pub fn waited(&self) -> Vec<Waited> {
        let rows = LIMITS.iter().zip(&self.meters);
        rows.map(|(&(limit, scope), meter)| Waited { limit, scope, time: meter.total() }).collect()
    }
}

/// For tests of limits: runs `work` once for each shard of a node, concurrently. Returns the virtual
/// time that it took.
pub fn time_on_shards(shards: u32, work: impl AsyncFn(&bb_runtime::Rt)) -> Duration {
    let executor = bb_runtime::Executor::simulated(1);
    let rt = executor.rt();
    let began = rt.now();
    executor.block_on(async move {
        futures_util::future::join_all((0..shards).map(|_| work(&rt))).await;
        rt.now().since(began)
    })
}

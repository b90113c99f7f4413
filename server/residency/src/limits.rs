//! Applies the QoS rules and the fair shares to the transfers to and from the BFS.
//!
//! A sync waits between its rounds, when it holds no intent and no buffer.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bb_context::pacing::TRANSFERS_MAX;
use bb_context::payer::{TURN_WAIT_MAX, share_of};
use bb_files::FileContext;
use bb_files::throttle::Throttle;
use bb_proto::accounting::{JOB_BYTES_MAX, clipped};
use bb_proto::meta::{FileOperation, Residency as Kind};
use bb_proto::qos::{Class, Payer, Requester, Scope, name_hash};
use bb_proto::{Code, Failure};
use bb_qos::{Cost, FairQueue, FairTurn};
use bb_runtime::sync::{KeyedSemaphore, Permit};
use bb_transport::Incoming;

use super::auto::ClusterPressure;
use super::file_jobs::FileJob;
use super::flush::Flushes;
use super::region_request::RegionJob;

/// How often a waiting transfer checks for a cancellation, a full buffer and new rules.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Under a limit, a sync makes this many rounds per second, of at least the following size.
const ROUNDS_PER_SECOND: u64 = 5;
const ROUND_BYTES_MIN: u64 = 1 << 20;
/// Under contention, a shard has at most these bytes in flight: a batch for each BFS thread.
const WINDOW_BYTES_MAX: u64 = 32 << 20;
/// A smaller call occupies its thread about as long as one of this size.
const CALL_BYTES_MIN: u64 = 256 << 10;
const TRANSFER_TURN_WAIT_MAX: Duration = Duration::from_secs(10);

/// The rates and the shares of a shard's transfers.
pub(super) struct Limits {
    ctx: FileContext,
    pressure: Rc<ClusterPressure>,
    flushes: Rc<Flushes>,
    throttle: Rc<Throttle>,
    queue: FairQueue,
    /// In front of the node's slots, so that one payer's files do not delay all later ones.
    transfers: KeyedSemaphore<Payer>,
}

impl Limits {
    pub(super) fn new(
        ctx: FileContext,
        pressure: Rc<ClusterPressure>,
        flushes: Rc<Flushes>,
        budget_bytes: u64,
    ) -> Rc<Self> {
        Rc::new(Self {
            pressure,
            flushes,
            throttle: Throttle::new(ctx.clone()),
            queue: FairQueue::new(&ctx.rt, (budget_bytes / 2).min(WINDOW_BYTES_MAX)),
            transfers: KeyedSemaphore::new(TRANSFERS_MAX as u64),
            ctx,
        })
    }

    /// A full buffer and a flush lift the users' rules. Their syncs would otherwise wait behind a
    /// throttled operation on the same file.
    fn payer(&self, requester: Option<&Requester>, kind: Kind) -> Payer {
        let is_lifted =
            || kind == Kind::Sync && self.pressure.is_tight() || self.flushes.is_running();
        match requester.filter(|_| !is_lifted()) {
            None => Payer::SYSTEM,
            Some(Requester { payer, path, .. }) if path.is_empty() => *payer,
            Some(of) => Payer { path: self.ctx.shared.rules().locate(&of.path), ..of.payer },
        }
    }

    /// The rates of a transfer's limits, with their scopes.
    fn bfs_limits(&self, requester: Option<&Requester>, kind: Kind) -> Vec<(u64, Scope)> {
        if !self.ctx.shared.rules_stamp().has_rules() {
            return Vec::new();
        }
        let limits = self.ctx.shared.rules().terms(self.payer(requester, kind)).limits;
        let of_bfs = limits.iter().filter(|limit| limit.class() == Class::BfsBandwidth);
        of_bfs.map(|limit| (limit.rate, limit.subject.scope())).collect()
    }

    /// The requester of a client's transfer.
    pub(super) async fn requester(
        &self,
        request: &Incoming,
        message: &FileOperation,
    ) -> Option<Requester> {
        if !matches!(message.residency(), Kind::Sync | Kind::Prestage) {
            return None;
        }
        let payer = bb_context::payer::payer_of(request);
        let uid = request.peer.user(message.uid.unwrap_or(payer.uid));
        let job = clipped(&message.job, JOB_BYTES_MAX).to_owned();
        Some(Requester {
            payer: Payer { uid, job: name_hash(job.as_bytes()), ..payer },
            job,
            path: Vec::new(),
        })
    }

    pub(super) async fn payer_slot(&self, job: &FileJob) -> Permit {
        let payer = job.requester.borrow().as_ref().map_or(Payer::SYSTEM, |of| of.payer);
        self.transfers.of(Payer { node: 0, ..payer }).acquire(1).await
    }

    /// Completes when a job has a limit of its own. It must then leave its slot to other users.
    pub(super) async fn until_limited(&self, job: &FileJob) {
        let limits = || self.bfs_limits(job.requester.borrow().as_ref(), job.residency);
        while limits().iter().all(|(_, scope)| *scope == Scope::Cluster) {
            self.ctx.rt.sleep(CHECK_INTERVAL).await;
        }
    }

    /// The size of a sync's next round, if it has a limit.
    pub(super) fn limited_round_bytes(&self, job: &RegionJob) -> Option<u64> {
        let (rate, _) =
            self.bfs_limits(job.request.requester.as_ref(), Kind::Sync).into_iter().min()?;
        Some((rate / ROUNDS_PER_SECOND).max(ROUND_BYTES_MIN))
    }

    /// Waits until a transfer may move `bytes`, or until `check` fails.
    pub(super) async fn pay_transfer(
        &self,
        (requester, kind): (Option<&Requester>, Kind),
        bytes: u64,
        check: impl Fn() -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        while self.ctx.shared.rules_stamp().has_rules() {
            let (throttle, payer) = (&self.throttle, self.payer(requester, kind));
            let job = requester.filter(|_| payer != Payer::SYSTEM).map_or("", |of| &of.job);
            let gate = throttle.gate(payer, job, false);
            let mut paid = pin!(throttle.pay(&gate, Cost::only(Class::BfsBandwidth, bytes)));
            while self.payer(requester, kind) == payer {
                if self.ctx.rt.timeout(CHECK_INTERVAL, &mut paid).await.is_ok() {
                    return Ok(());
                }
                check()?;
            }
        }
        Ok(())
    }

    /// Like [`Self::pay_transfer`], for the work in one region.
    pub(super) async fn pay_region(
        &self,
        job: &RegionJob,
        partition: &bb_partition::Partition,
        bytes: u64,
    ) -> Result<(), Failure> {
        let (request, tenure) = (&job.request, partition.tenure());
        let check = || {
            if partition.tenure() != tenure || partition.is_draining() {
                return Err(Failure::new(Code::Fenced, "the partition is changing its primary"));
            }
            job.check_cancelled()
        };
        self.pay_transfer((request.requester.as_ref(), request.residency), bytes, check).await
    }

    /// Waits for the job's share of the buffers and the BFS threads.
    pub(super) async fn transfer_turn(&self, job: &RegionJob, bytes: u64) -> Option<FairTurn> {
        let payer = self.payer(job.request.requester.as_ref(), job.request.residency);
        let share = self.ctx.shared.rules().share(payer);
        self.queue.enter(share, bytes.max(CALL_BYTES_MIN), TRANSFER_TURN_WAIT_MAX).await
    }

    /// Like [`Self::transfer_turn`], for a client's read.
    pub(super) async fn read_turn(&self, request: &Incoming, bytes: u64) -> Option<FairTurn> {
        let share = share_of(&self.ctx.shared, request, request.header.uid);
        self.queue.enter(share, bytes.max(CALL_BYTES_MIN), TURN_WAIT_MAX).await
    }
}

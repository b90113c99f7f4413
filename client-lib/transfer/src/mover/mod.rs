//! Claims the parts of its user's transfers, and carries them out one at a time.
//!
//! | module | job |
//! |---|---|
//! | `attempt`, `load` | one claim: its steps, limits and counters; whether the cluster is busy |
//! | `place` | a name in any tier |
//! | `copy`, `tree`, `file`, `data` | a copy, its directories, each of its files, and their data |
//! | `draft` | writing a file under a temporary name |
//! | `object`, `upload` | reading and writing S3 |
//! | `program` | data operations |
//! | `residency`, `discard` | syncs, prestages and pins; removing a job's files |

mod attempt;
mod copy;
mod data;
mod discard;
mod draft;
mod extended;
mod file;
mod load;
mod object;
mod partial;
mod place;
mod program;
mod residency;
mod streamed;
mod tree;
mod upload;

use std::hash::{Hash, Hasher};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::pin::pin;
use std::time::Duration;

use bb_proto::transfer::{
    self, Action, Claim, Grant, Outcome, Policy, Progress, QueueReply, Report, Status,
};
use bb_runtime::boxed;
use bb_staging::error::{Error, Result, invalid};
use futures_util::future::{Either, LocalBoxFuture, select};
use siphasher::sip::SipHasher24;

use self::attempt::Attempt;
use self::load::Load;
use crate::plan::Plan;
use crate::queue::Queue;
use crate::{describe, signature};

pub(super) use self::place::FileName;

/// How long a claim waits for work. A mover that has none exits after one such wait.
const CLAIM_WAIT_MS: u32 = 1_000;
/// Progress, new limits and a cancellation take this long to arrive.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
const SIGNAL_INTERVAL: Duration = Duration::from_millis(100);
/// After a signal, an attempt has this long to remove its temporary files.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// A mover.
pub struct Worker<'a> {
    /// The queue that it serves.
    pub queue: &'a Queue<'a>,
    /// Its identity in the queue.
    pub mover: transfer::Mover,
    /// Whether it waits for new transfers instead of returning.
    pub stays: bool,
    /// The umask for files that have no mode of their own.
    pub umask: u32,
    /// Returns true if the mover must stop.
    pub is_signalled: &'a dyn Fn() -> bool,
    /// Gets the id of the transfer and the result, at the end of each part.
    pub on_part: &'a dyn Fn(u64, &str),
}

impl Worker<'_> {
    /// An abstract socket shows that this host has a mover for the context. It leaves no file behind.
    fn lock(&self) -> std::io::Result<UnixDatagram> {
        let cluster = self.queue.session().client.map().cluster.clone();
        // Containers can share the network, and have their own host names.
        let transfer::Mover { host, context, .. } = &self.mover;
        let mut hasher = SipHasher24::new();
        (cluster, host, context).hash(&mut hasher);
        let name = format!("burstbay-mover-{}-{:x}", self.queue.uid, hasher.finish());
        UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name)?)
    }

    /// Runs parts until none is left, and returns their number.
    #[inline(never)]
    pub fn serve(&self) -> LocalBoxFuture<'_, Result<u64>> {
        boxed(|| async move {
            let mut lock = None;
            if !self.mover.adopts {
                match self.lock() {
                    Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => return Ok(0),
                    taken => lock = taken.ok(),
                }
            }
            let (mut load, mut is_busy, mut wait_ms) = (Load::new(self.queue)?, true, 0);
            let (mut is_leaving, mut parts) = (false, 0_u64);
            while !(self.is_signalled)() {
                let claim = Claim { mover: self.mover.clone(), wait_ms, is_busy };
                let mut reply = self.queue.call(Some(Action::Claim(claim))).await?;
                let claimed = reply.grant.zip(reply.transfers.pop());
                wait_ms = CLAIM_WAIT_MS;
                parts += u64::from(claimed.is_some());
                if claimed.is_none() && !reply.has_work && !self.stays {
                    if std::mem::replace(&mut is_leaving, true) {
                        break;
                    }
                    // A submitter whose mover has found the lock taken is served by one more claim.
                    lock = None;
                    continue;
                }
                if std::mem::take(&mut is_leaving) && !self.mover.adopts {
                    lock = self.lock().ok();
                }
                if let Some((grant, status)) = claimed
                    && !self.carry_out(grant, &status, reply.is_authenticated).await?
                {
                    break;
                }
                is_busy = reply.policy() != Policy::Idle || load.is_busy().await;
            }
            drop(lock);

            self.queue.call(Some(Action::Leave(self.mover.id))).await.map(|_| parts)
        })
    }

    async fn report(
        &self,
        grant: Grant,
        progress: Progress,
        outcome: Outcome,
        message: String,
    ) -> Result<QueueReply> {
        let report =
            Report { mover: self.mover.clone(), grant, progress, outcome: outcome.into(), message };
        self.queue.call(Some(Action::Report(report))).await
    }

    /// The plan of a claimed part, if it is this user's and for this host.
    fn trusted_plan(&self, grant: Grant, status: &Status, is_authenticated: bool) -> Result<Plan> {
        if !is_authenticated && !self.queue.key()?.has_signed(&status.transfer) {
            let why = "the transfer was not signed with this host's transfer.key; the cluster has \
                       no authentication, so the submitter and the mover must share a home directory";
            return Err(Error::new(libc::EACCES, why));
        }
        let plan = signature::decode(&status.transfer.plan)?;
        let host = plan.shares().nth(grant.part as usize).map(|share| share.host);
        if !host.is_some_and(|host| host.is_empty() || host == self.mover.host) {
            return Err(invalid("the plan has no such part for this host"));
        }
        Ok(plan)
    }

    /// Renews the claim until it is lost, or the cluster has not replied within the timeout.
    async fn renew(&self, attempt: &Attempt<'_>) {
        let rt = &self.queue.session().rt;
        loop {
            let sent = rt.now();
            match self
                .report(attempt.grant, attempt.progress(), Outcome::Running, String::new())
                .await
            {
                Ok(reply) if !reply.is_lost => attempt.renewed(sent, &reply),
                _ => return attempt.stop(),
            }
            rt.sleep(REPORT_INTERVAL).await;
        }
    }

    /// Runs a part. Returns false if a signal has asked the mover to exit.
    async fn carry_out(
        &self,
        grant: Grant,
        status: &Status,
        is_authenticated: bool,
    ) -> Result<bool> {
        let plan = match self.trusted_plan(grant, status, is_authenticated) {
            Ok(plan) => plan,
            Err(why) => {
                self.finish(grant, Progress::default(), Outcome::Failed, why.to_string()).await?;
                return Ok(true);
            }
        };
        let attempt = Attempt::new(self.queue, &plan, grant, status, self.umask);
        let (rt, mut is_signalled) = (&self.queue.session().rt, false);
        let renew = async {
            self.renew(&attempt).await;
            std::future::pending::<()>().await;
        };
        let watch = async {
            while !(self.is_signalled)() {
                rt.sleep(SIGNAL_INTERVAL).await;
            }
            is_signalled = true;
            attempt.stop();
            rt.sleep(STOP_TIMEOUT).await;
        };
        let (outcome, message) =
            match select(Box::pin(attempt.run()), select(Box::pin(renew), pin!(watch))).await {
                Either::Left((ended, _)) => ended,
                Either::Right(_) => (Outcome::Abandoned, String::new()),
            };
        self.finish(grant, attempt.progress(), outcome, message).await?;
        let _ = rt.timeout(STOP_TIMEOUT, attempt.clusters.disconnect()).await;
        Ok(!is_signalled)
    }

    async fn finish(
        &self,
        grant: Grant,
        progress: Progress,
        outcome: Outcome,
        message: String,
    ) -> Result<()> {
        let what = match outcome {
            Outcome::Done => "done".to_owned(),
            Outcome::Failed => format!("failed: {}", describe::lines(&message)),
            _ => "stopped".to_owned(),
        };
        self.report(grant, progress, outcome, message).await?;
        (self.on_part)(grant.id, &what);
        Ok(())
    }
}

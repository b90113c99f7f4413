//! Keeps files that wait for a process to be fenced from delaying other files. Such a wait can last
//! for hours, so its job must not keep a place that other jobs need.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bb_files::FileContext;
use bb_proto::{Code, Failure, Fid};
use bb_runtime::Instant;
use futures_util::future::{Either, select};

use super::file_jobs::FileJob;

/// The value of a region's [`Code::Busy`] failure if a previous primary is not fenced yet.
pub(super) const AWAITS_FENCING: u64 = 2;
/// A job asks a blocked region again well within this time.
const NOTE_LIFETIME: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The files with a region that has recently replied [`AWAITS_FENCING`], and when that expires.
pub(super) struct BlockedFiles {
    ctx: FileContext,
    until: RefCell<BTreeMap<Fid, Instant>>,
}

impl BlockedFiles {
    pub(super) fn new(ctx: FileContext) -> Rc<Self> {
        Rc::new(Self { ctx, until: RefCell::default() })
    }

    /// Notes a region's failure.
    pub(super) fn note(&self, now: Instant, fid: Fid, failure: &Failure) {
        if failure.kind() == Code::Busy && failure.value == AWAITS_FENCING {
            self.until.borrow_mut().insert(fid, now + NOTE_LIFETIME);
        }
    }

    pub(super) fn expire(&self, now: Instant) {
        self.until.borrow_mut().retain(|_, until| now < *until);
    }

    /// Whether the transfers of the job's file wait for another process. A truncate of this process
    /// counts too, because it waits for the sync intents of all regions.
    pub(super) fn is_blocked(&self, job: &FileJob) -> bool {
        self.until.borrow().contains_key(&job.fid)
            || job.partition.state().files.get(job.fid).is_some_and(|record| {
                let rare = record.rare();
                rare.truncating.is_some()
                    || rare.sync.is_some_and(|sync| sync.process != self.ctx.shared.process())
            })
    }

    /// Awaits `work`, or returns `None` once the job's file is blocked.
    pub(super) async fn unless_blocked<T>(
        &self,
        job: &FileJob,
        work: impl Future<Output = T> + Unpin,
    ) -> Option<T> {
        let blocked = pin!(async {
            self.ctx.rt.sleep(POLL_INTERVAL).await;
            while !self.is_blocked(job) {
                self.ctx.rt.sleep(POLL_INTERVAL).await;
            }
        });
        match select(work, blocked).await {
            Either::Left((result, _)) => Some(result),
            Either::Right(_) => None,
        }
    }
}

//! Works through the groups that need a block replaced, fewest survivors first.
//!
//! The queue is a cursor over the group tables, with one walk per urgency. Its memory therefore
//! does not depend on the amount to rebuild.

use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_proto::PgId;
use bb_proto::rebuild::RebuildStatus;
use bb_runtime::{Instant, Rt};
use futures_util::StreamExt;

use super::replace::Outcome;
use super::survey::{GROUPS_PER_YIELD, visit_groups};
use super::throttle::{BATCH_IDLE, Batch};
use crate::redundancy::{Assessment, REBUILD_URGENCIES, URGENCIES};
use crate::{Partition, PartitionHost};

/// The wait after a pass without progress doubles up to this.
const BACK_OFF_MAX: Duration = Duration::from_secs(8);
/// Interval at which the corrupt blocks of lost groups are read again. An error may be transient.
const LOSS_RETRY_INTERVAL: Duration = Duration::from_secs(600);
/// The period over which the rate is averaged.
const RATE_WINDOW: Duration = Duration::from_secs(5);

/// The work of this process.
#[derive(Default, Debug)]
pub(super) struct Progress {
    done_blocks: u64,
    done_bytes: u64,
    repaired_blocks: u64,
    no_space_blocks: u64,
    /// The time and `done_bytes` at the starts of the previous and the current rate window. It is
    /// `None` between passes.
    windows: Option<[(Instant, u64); 2]>,
    /// Clients were active during the last batch.
    busy: bool,
    /// A new report of corruption has arrived since lost groups were last retried.
    pub(super) new_corruption: bool,
}

impl Progress {
    /// The totals and the rate. The counts of a survey are zero.
    pub(super) fn status(&self, now: Instant) -> RebuildStatus {
        let rate = self.windows.map_or(0, |[(since, bytes), _]| {
            u128::from(self.done_bytes - bytes) * 1000 / now.since(since).as_millis().max(1)
        });
        RebuildStatus {
            done_blocks: self.done_blocks,
            done_bytes: self.done_bytes,
            repaired_blocks: self.repaired_blocks,
            no_space_blocks: self.no_space_blocks,
            bytes_per_second: u64::try_from(rate).unwrap_or(u64::MAX),
            ..RebuildStatus::default()
        }
    }

    fn add(&mut self, bytes: u64, was_corrupt: bool, now: Instant) {
        self.done_blocks += 1;
        self.done_bytes += bytes;
        self.repaired_blocks += u64::from(was_corrupt);
        if let Some([previous, current]) = &mut self.windows
            && now.since(current.0) >= RATE_WINDOW
        {
            *previous = std::mem::replace(current, (now, self.done_bytes));
        }
    }
}

/// The groups that one walk selects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Walk {
    Urgency(usize),
    /// Lost groups with corrupt members.
    DoubtfulLosses,
}

impl Walk {
    fn selects(self, assessment: &Assessment, corrupt: u32) -> bool {
        match self {
            Self::Urgency(urgency) => assessment.next.is_some() && assessment.urgency == urgency,
            Self::DoubtfulLosses => assessment.lost && corrupt != 0,
        }
    }
}

/// The results of a pass over all urgencies.
#[derive(Default)]
struct Pass {
    done: u64,
    no_space: u64,
    /// Groups whose block could not be replaced.
    failed: u64,
}

pub(super) async fn run(host: Weak<PartitionHost>, rt: Rt) {
    let mut back_off = Duration::ZERO;
    let mut losses_retried: Option<(u64, Instant)> = None;
    let mut rebuilding = None;
    while let Some(host) = host.upgrade() {
        let surveyed = host.rebuild.surveyed.notified();
        let (queued, epoch, has_losses) = {
            let survey = host.rebuild.survey.borrow();
            (survey.queued.iter().sum::<u64>(), survey.epoch(), survey.has_doubtful_losses())
        };
        let is_due = |(before, at): (u64, Instant)| {
            before != epoch || rt.now().since(at) >= LOSS_RETRY_INTERVAL
        };
        if has_losses
            && (std::mem::take(&mut host.rebuild.progress.borrow_mut().new_corruption)
                || losses_retried.is_none_or(is_due))
        {
            losses_retried = Some((epoch, rt.now()));
            host.walk(Walk::DoubtfulLosses, &mut Pass::default()).await;
            host.rebuild.mark_outdated();
        }
        if queued == 0 {
            if let Some(before) = rebuilding.take() {
                let blocks = host.rebuild.progress.borrow().done_blocks - before;
                tracing::info!(blocks, "no block is left to rebuild");
            }
            host.rebuild.progress.borrow_mut().windows = None;
            host.rebuild.progress.borrow_mut().no_space_blocks = 0;
            drop(host);
            surveyed.await;
            continue;
        }
        if rebuilding.is_none() {
            tracing::info!(groups = queued, "rebuilding parity groups");
            let progress = &mut *host.rebuild.progress.borrow_mut();
            rebuilding = Some(progress.done_blocks);
            progress.windows = Some([(rt.now(), progress.done_bytes); 2]);
        }
        let pass = host.pass().await;
        host.rebuild.progress.borrow_mut().no_space_blocks = pass.no_space;
        back_off = if pass.done > 0 || pass.failed == 0 {
            Duration::ZERO
        } else {
            (back_off * 2)
                .clamp(host.config.work_interval, BACK_OFF_MAX.max(host.config.work_interval))
        };
        rt.sleep(back_off).await;
        let surveyed = host.rebuild.surveyed.notified();
        host.rebuild.mark_outdated();
        drop(host);
        surveyed.await;
    }
}

impl PartitionHost {
    /// Whether the rebuild has work, apart from the blocks that wait for space.
    pub fn is_rebuilding(&self) -> bool {
        let queued: u64 = self.rebuild.survey.borrow().queued[..REBUILD_URGENCIES].iter().sum();
        queued > self.rebuild.progress.borrow().no_space_blocks
    }

    async fn pass(&self) -> Pass {
        let mut pass = Pass::default();
        for urgency in 0..URGENCIES {
            // A group may need several passes, which moves between domains must not delay.
            if urgency >= REBUILD_URGENCIES && pass.done > 0 {
                break;
            }
            let is_queued = self.rebuild.survey.borrow().queued[urgency] > 0;
            if is_queued && !self.walk(Walk::Urgency(urgency), &mut pass).await {
                break;
            }
        }
        pass
    }

    /// The number of groups that are more urgent than `walk`, according to the last survey.
    fn queued_before(&self, walk: Walk) -> u64 {
        let end = if let Walk::Urgency(urgency) = walk { urgency } else { 0 };
        self.rebuild.survey.borrow().queued[..end].iter().sum()
    }

    /// Replaces one block of each group that `walk` selects. Returns false if it stopped early
    /// because more urgent work has appeared.
    async fn walk(&self, walk: Walk, pass: &mut Pass) -> bool {
        // The survey still counts the groups that this pass has finished, until it is repeated.
        let (mut passed_over, left_behind) = (self.queued_before(walk), pass.failed);
        let mut waiting: Vec<(Rc<Partition>, PgId)> = Vec::new();
        for partition in self.partitions() {
            let (mut from, mut has_more) = (0, true);
            while has_more && partition.serves() {
                let devices = self.devices();
                has_more =
                    visit_groups(&partition, from..from + GROUPS_PER_YIELD, |pg, corrupt| {
                        let group = devices.group(&pg.descriptor, corrupt);
                        if group.is_some_and(|group| walk.selects(&group.assess(), corrupt)) {
                            waiting.push((partition.clone(), pg.descriptor.pg));
                        }
                    });
                from += GROUPS_PER_YIELD;
                while waiting.len() >= BATCH_IDLE {
                    self.run_batch(&mut waiting, pass).await;
                    let urgent = self.queued_before(walk);
                    if urgent > passed_over.max(left_behind) {
                        return false;
                    }
                    passed_over = urgent;
                }
                self.env.rt.yield_to_io().await;
            }
        }
        while !waiting.is_empty() {
            self.run_batch(&mut waiting, pass).await;
        }
        true
    }

    /// Takes a batch from `waiting`, and runs it. While clients are active, a pause follows, so
    /// that the batches take `rebuild_percent` of the time.
    async fn run_batch(&self, waiting: &mut Vec<(Rc<Partition>, PgId)>, pass: &mut Pass) {
        let (rt, shared) = (&self.env.rt, &self.env.shared);
        let was_busy = self.rebuild.progress.borrow().busy;
        let batch = Batch::begin_on(rt, shared, was_busy).await;
        let mut outcomes = batch
            .run(waiting, |(partition, pg)| async move { self.replace_next(&partition, pg).await });
        let mut saw_clients = false;
        while let Some(outcome) = outcomes.next().await {
            match outcome {
                Outcome::Replaced { bytes, was_corrupt, busy } => {
                    self.rebuild.progress.borrow_mut().add(bytes, was_corrupt, rt.now());
                    pass.done += 1;
                    saw_clients |= busy;
                }
                Outcome::Unneeded => {}
                Outcome::NoSpace | Outcome::Failed => {
                    pass.failed += 1;
                    pass.no_space += u64::from(outcome == Outcome::NoSpace);
                }
            }
        }
        self.rebuild.progress.borrow_mut().busy = saw_clients;
        self.rebuild.notices_wanted.notify_all();
        batch.pause().await;
    }
}

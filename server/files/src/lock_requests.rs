//! Handles requests for advisory locks. See invariant 18 (advisory locks).
//!
//! A new primary grants no new lock during a grace period, in which clients reclaim theirs. The
//! first lock in a file sets a flag in its record, so that other files need not wait.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_context::authorize::check_capability;
use bb_partition::Partition;
use bb_partition::file::FileChange;
use bb_proto::meta::{
    CLAIM_SILENCE, LOCK_RANGES_MAX, LockOutcome, LockRange, LockReply, SetLocks, TestLock,
};
use bb_proto::{Capability, Code, Failure, Fid, PartitionId, Rights, SessionId};
use bb_runtime::Instant;
use bb_transport::Peer;

use super::context::FileContext;
use super::lock_table::{LockTable, Recovery, reply};
use super::opens::{Opens, session_ended};
use super::records::{Records, stale};

/// The longest time for which a request waits for a lock to be released.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// A partition's grace period.
struct GracePeriod {
    until: Instant,
    /// The files that got their flag in this tenure. They have no locks to reclaim.
    first_locked: BTreeSet<Fid>,
}

/// The advisory locks on this node.
pub(super) struct AdvisoryLocks {
    ctx: FileContext,
    records: Rc<Records>,
    opens: Rc<Opens>,
    table: RefCell<LockTable>,
    grace_periods: RefCell<BTreeMap<PartitionId, GracePeriod>>,
    grace: Duration,
}

impl AdvisoryLocks {
    /// Clients renew their locks twelve times per session `lease`.
    pub(crate) fn new(
        ctx: FileContext,
        records: Rc<Records>,
        opens: Rc<Opens>,
        lease: Duration,
    ) -> Self {
        let table = RefCell::new(LockTable::new(2 * lease, CLAIM_SILENCE.max(lease / 8)));
        Self { ctx, records, opens, table, grace_periods: RefCell::default(), grace: lease / 3 }
    }

    /// Starts the grace period of a newly served partition, whose files `is_here` selects.
    pub(crate) fn begin_grace(
        &self,
        partition: PartitionId,
        is_here: impl Fn(Fid) -> bool,
        now: Instant,
    ) {
        self.table.borrow_mut().remove_files(is_here);
        let period = GracePeriod { until: now + self.grace, first_locked: BTreeSet::new() };
        self.grace_periods.borrow_mut().insert(partition, period);
    }

    /// Ends a session's locks on the files that `is_here` selects.
    pub(crate) fn end_session(&self, session: SessionId, is_here: impl Fn(Fid) -> bool) {
        self.table.borrow_mut().end_session(session, self.ctx.rt.now(), is_here);
    }

    fn note_first_lock(&self, partition: PartitionId, fid: Fid, now: Instant) {
        let mut periods = self.grace_periods.borrow_mut();
        if let Some(period) = periods.get_mut(&partition).filter(|period| now < period.until) {
            period.first_locked.insert(fid);
        }
    }

    fn lock_recovery(&self, partition: &Partition, fid: Fid) -> Recovery {
        let periods = self.grace_periods.borrow();
        let is_open = periods.get(&partition.id()).is_some_and(|period| {
            self.ctx.rt.now() < period.until && !period.first_locked.contains(&fid)
        });
        if is_open && partition.file(fid).is_some_and(|record| record.was_locked) {
            Recovery::Grace
        } else {
            Recovery::Complete
        }
    }

    fn check_locker(&self, capability: &Capability, peer: &Peer) -> Result<(), Failure> {
        check_capability(&self.ctx.shared, capability, Rights(0), peer)?;
        if capability.rights == Rights(0) {
            return Err(Failure::new(Code::Denied, "a lock needs an open file"));
        }
        Ok(())
    }

    pub(crate) async fn set_locks(
        &self,
        partition: &Rc<Partition>,
        peer: &Peer,
        request: &SetLocks,
    ) -> Result<LockReply, Failure> {
        let capability = Capability::from(&request.capability);
        self.check_locker(&capability, peer)?;
        check_ranges(&request.ranges)?;
        let (fid, session) = (capability.fid, capability.session);
        if request.acquires && !self.records.record(partition, fid).ok_or_else(stale)?.was_locked {
            self.note_first_lock(partition.id(), fid, self.ctx.rt.now());
            self.records.change(partition, fid, FileChange::SetLocked).await?;
        }
        // A release also ends a lapsed lock.
        if self.opens.has_ended(session) && !request.ranges.is_empty() {
            return Err(session_ended());
        }
        let (recovery, now) = (self.lock_recovery(partition, fid), self.ctx.rt.now());
        let mut table = self.table.borrow_mut();
        table
            .set(fid, (session, request.owner), request, &peer.presence, recovery, now)
            .ok_or_else(|| Failure::new(Code::Busy, "a later lock request has overtaken this one"))
    }

    pub(crate) async fn test_lock(
        &self,
        partition: &Partition,
        peer: &Peer,
        request: &TestLock,
    ) -> Result<LockReply, Failure> {
        let capability = Capability::from(&request.capability);
        self.check_locker(&capability, peer)?;
        check_ranges(&[request.range])?;
        let (fid, owner, rt) = (capability.fid, (capability.session, request.owner), &self.ctx.rt);
        let deadline = rt.now() + Duration::from_millis(request.wait_ms.into()).min(WAIT_MAX);
        loop {
            if self.lock_recovery(partition, fid) == Recovery::Grace {
                return Ok(reply(LockOutcome::Grace));
            }
            let (conflict, changed) = {
                let mut table = self.table.borrow_mut();
                (table.conflict(fid, owner, &request.range, rt.now()), table.changed(fid))
            };
            let (Some(conflict), Some(changed)) = (conflict, changed) else {
                return Ok(reply(LockOutcome::Granted));
            };
            if rt.now() >= deadline || conflict.outcome() == LockOutcome::Grace {
                return Ok(conflict);
            }
            let _ = rt.timeout(deadline.since(rt.now()), changed).await;
        }
    }
}

fn check_ranges(ranges: &[LockRange]) -> Result<(), Failure> {
    if ranges.len() > LOCK_RANGES_MAX {
        return Err(Failure::errno(libc::ENOLCK, "too many locked ranges"));
    }
    if ranges.iter().all(|range| range.start < range.end)
        && ranges.windows(2).all(|pair| pair[0].end <= pair[1].start)
    {
        return Ok(());
    }
    Err(Failure::new(Code::Invalid, "locked ranges must be sorted, disjoint and not empty"))
}

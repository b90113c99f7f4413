//! The recalls that the primary needs for itself, and the fence that precedes a break.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bb_mutants::Mutant;
use bb_partition::Partition;
use bb_partition::file::FileChange;
use bb_proto::meta::{CLAIM_SILENCE, CLAIM_TERM, ClaimMode, FileOpen, WHOLE_FILE};
use bb_proto::{Code, Failure, Fid, RegionIndex, Rights, SessionId};
use bb_runtime::{Backoff, Instant};

use super::file::{Effects, FileClaims, Need};
use super::holder::Holder;
use super::requests::writes_unclaimed;
use super::table::ClaimTable;
use super::{Claims, HolderId};
use crate::records::check_tenure;

/// The longest wait for holders within one request. Its sender then repeats it.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// The longest wait of a read-only open. A holder may be waiting for the space that the opener is
/// about to free.
const READER_WAIT_MAX: Duration = Duration::from_secs(2);
/// A running holder renews its claims twice within this time.
const RENEWAL_GAP_MAX: Duration = Duration::from_millis(1_750);
/// The longest time by which the search for a writer's process delays the log of its break.
const INQUIRY_WAIT_MAX: Duration = Duration::from_secs(1);
const POLL_MIN: Duration = Duration::from_millis(1);
const POLL_MAX: Duration = Duration::from_millis(100);

/// The reason for which the primary recalls a whole file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Recaller {
    /// This session has committed its own data, and keeps its claims.
    Truncate(SessionId),
    /// The open of a writer that does not claim waits for the claims before this ticket.
    Open { ticket: u64 },
    /// The holders are abandoned, so their silence is enough for a break.
    Sweep,
}

/// Keeps a file from new claims until it is dropped.
pub(crate) struct Exclusion<'a> {
    table: &'a RefCell<ClaimTable>,
    fid: Fid,
}

impl Drop for Exclusion<'_> {
    fn drop(&mut self) {
        self.table.borrow_mut().end_exclusion(self.fid);
    }
}

impl Claims {
    /// Takes the whole file from all holders but those of the truncating session, which has
    /// committed its own data. The caller must not hold the file lock, which holders may need.
    pub(crate) async fn exclude_holders<'a>(
        self: &'a Rc<Self>,
        partition: &Rc<Partition>,
        fid: Fid,
        truncater: SessionId,
    ) -> Result<Exclusion<'a>, Failure> {
        self.table.borrow_mut().begin_exclusion(fid);
        let exclusion = Exclusion { table: &self.table, fid };
        if !Mutant::TruncateUnderClaims.is_active() {
            self.table.borrow_mut().enter_unknown_holders(partition.id(), fid);
            let is_clear = || {
                self.recall_all(partition, fid, Recaller::Truncate(truncater))
                    && !self.table.borrow().is_in_grace(partition.id(), fid, self.ctx.rt.now())
            };
            self.await_holders(WAIT_MAX, is_clear).await?;
        }
        Ok(exclusion)
    }

    /// True if a holder of the file has missed its renewal, or may have yet to reclaim.
    pub(crate) fn may_have_silent_holder(&self, partition: &Partition, fid: Fid) -> bool {
        let now = self.ctx.rt.now();
        let table = self.table.borrow();
        let is_silent =
            |holder: &Holder| holder.is_absent() || now.since(holder.seen_at) >= RENEWAL_GAP_MAX;
        table.is_in_grace(partition.id(), fid, now)
            || table.get(fid).is_some_and(|file| file.known_writers().any(is_silent))
    }

    /// Makes a file's holders strict, if an open with these rights writes without claims. Returns
    /// the ticket of the claims that they must first release.
    pub(crate) fn note_writer(&self, fid: Fid, rights: Rights) -> Option<u64> {
        if !writes_unclaimed(rights) || self.table.borrow().get(fid).is_none() {
            return None;
        }
        Some(self.table.borrow_mut().change(fid, |file| {
            file.make_strict();
            file.ticket()
        }))
    }

    /// Waits for the holders that a new open must not overtake. Returns false if there are none.
    pub(crate) async fn await_holders_at_open(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        open: &FileOpen,
    ) -> Result<bool, Failure> {
        let fid = Fid::from(open.fid);
        let rights = Rights(open.rights);
        if writes_unclaimed(rights) {
            self.table.borrow_mut().enter_unknown_holders(partition.id(), fid);
        }
        if let Some(ticket) = self.note_writer(fid, rights) {
            Box::pin(self.await_claims(partition, fid, ticket)).await?;
        } else if !self.table.borrow().get(fid).is_some_and(FileClaims::has_writer) {
            return Ok(false);
        } else if rights.allows(Rights::WRITE) {
            let writer = SessionId(open.session);
            self.table.borrow_mut().change(fid, |file| file.recall_unused(writer));
            return Ok(false);
        } else {
            Box::pin(self.collect_writes(fid, SessionId(open.session))).await;
        }
        self.records.check_not_fencing(partition, fid).map(|()| true)
    }

    /// Waits until the claims that are older than `ticket` have ended.
    async fn await_claims(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        fid: Fid,
        ticket: u64,
    ) -> Result<(), Failure> {
        self.await_holders(WAIT_MAX, || self.recall_all(partition, fid, Recaller::Open { ticket }))
            .await
    }

    /// Has the running holders of other sessions commit their writes, for a read-only open. MPI
    /// libraries pass a barrier before they close a file, and programs then open it for reading.
    /// Such an open breaks no claim, and goes ahead without the data of a slow holder.
    pub(crate) async fn collect_writes(&self, fid: Fid, reader: SessionId) {
        let Some(before) = self.table.borrow().get(fid).map(FileClaims::ticket) else { return };
        let need = Need {
            mode: ClaimMode::Check,
            range: WHOLE_FILE,
            before,
            break_after: None,
            is_read_only: true,
        };
        let is_clear = || {
            let now = self.ctx.rt.now();
            // That exempts every holder whose claims could be broken.
            let is_exempt = |id, holder: &Holder| {
                id == HolderId::UNKNOWN
                    || holder.session == reader
                    || now.since(holder.seen_at) >= CLAIM_TERM
            };
            let recall =
                |file: &mut FileClaims| file.recall(&need, is_exempt, now, &mut Effects::default());
            self.table.borrow_mut().change(fid, recall).is_empty()
        };
        let _ = self.await_holders(READER_WAIT_MAX, is_clear).await;
    }

    async fn await_holders(
        &self,
        wait_max: Duration,
        is_clear: impl Fn() -> bool,
    ) -> Result<(), Failure> {
        let rt = &self.ctx.rt;
        let deadline = rt.now() + wait_max;
        let mut backoff = Backoff::new(POLL_MIN, POLL_MAX);
        while !is_clear() {
            if rt.now() >= deadline {
                return Err(Failure::new(Code::Busy, "waiting for another writer of the file"));
            }
            rt.sleep(backoff.pause()).await;
        }
        Ok(())
    }

    /// Recalls all claims that `recaller` needs. Returns true if none is left.
    fn recall_all(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        fid: Fid,
        recaller: Recaller,
    ) -> bool {
        let mut table = self.table.borrow_mut();
        if table.get(fid).is_none() {
            return true;
        }
        let now = self.ctx.rt.now();
        let mut effects = Effects::default();
        let blockers = table.change(fid, |file| {
            let clock = now.since(Instant::ZERO);
            let break_after =
                if recaller == Recaller::Sweep || Mutant::BreakWithoutWaiting.is_active() {
                    Some(CLAIM_SILENCE)
                } else {
                    file.witness.break_after(clock)
                };
            let before = if let Recaller::Open { ticket } = recaller { ticket } else { u64::MAX };
            let need = Need {
                mode: ClaimMode::Write,
                range: WHOLE_FILE,
                before,
                break_after,
                is_read_only: false,
            };
            let is_exempt = |_, holder: &Holder| recaller == Recaller::Truncate(holder.session);
            let blockers = file.recall(&need, is_exempt, now, &mut effects);
            if !blockers.is_empty() {
                file.witness.note_refusal(clock);
            }
            blockers
        });
        table.note_broken(fid, &effects.broken);
        drop(table);
        self.after_recall(partition, fid, &effects);
        blockers.is_empty()
    }

    pub(super) fn after_recall(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        fid: Fid,
        did: &Effects,
    ) {
        for (session, peer) in &did.broken_clients {
            self.ctx.rt.spawn(self.clone().log_break(fid, *session, peer.clone()));
        }
        if !did.needs_fence || !self.table.borrow_mut().fencing.insert(fid) {
            return;
        }
        let this = self.clone();
        let partition = partition.clone();
        self.ctx.rt.spawn(async move {
            // A waiting holder asks again, and so starts the next attempt.
            if let Err(failure) = this.fence(&partition, fid).await {
                tracing::debug!(%fid, %failure, "cannot fence the silent writers of a file");
            }
            let was_fencing = this.table.borrow_mut().fencing.remove(&fid);
            assert!(was_fencing, "a file has one fence task");
        });
    }

    /// Only the primary of the writer's session knows its process, and only while it is connected.
    async fn log_break(self: Rc<Self>, fid: Fid, session: SessionId, peer: Option<String>) {
        let client = self.ctx.rt.timeout(INQUIRY_WAIT_MAX, self.client_of(session)).await;
        let described = client.ok().and_then(|client| client.description).or(peer);
        let writer = described.unwrap_or_else(|| "unknown".to_owned());
        tracing::warn!(
            %fid,
            %writer,
            "broke the claims of a writer that does not respond; any data that it still buffers \
             is lost"
        );
    }

    /// Moves the file and its regions to a new truncate epoch. A holder whose term has ended must
    /// have its claims confirmed before it commits in that epoch.
    async fn fence(self: &Rc<Self>, partition: &Rc<Partition>, fid: Fid) -> Result<(), Failure> {
        let tenure = partition.tenure();
        let _lock = self.records.lock(fid).await;
        check_tenure(partition, tenure)?;
        self.records.finish_truncate(partition, fid).await?;
        let began_at = self.ctx.rt.now();
        self.begin_epoch(partition, tenure, fid).await?;
        check_tenure(partition, tenure)?;
        self.table.borrow_mut().change(fid, |file: &mut FileClaims| {
            file.fenced_at = began_at;
            file.wake_waiting();
            // The fence may have raised the size.
            file.recall_shared();
        });
        Ok(())
    }

    /// From time to time, frees the memory of the claims that killed programs have left.
    pub(super) fn sweep_claims(self: &Rc<Self>, partition: &Rc<Partition>) {
        let now = self.ctx.rt.now();
        if !self.table.borrow_mut().begin_sweep(partition.id(), now) {
            return;
        }
        self.table.borrow_mut().remove_expired_readers(now);
        let partition_of = |fid| self.ctx.partition_of(fid, RegionIndex(0));
        let map = self.ctx.shared.map();
        let has_moved = |fid| {
            let entry = map.partition(partition_of(fid));
            entry.is_none_or(|entry| entry.primary != self.ctx.shared.node.0)
        };
        let abandoned = self.table.borrow().abandoned(now);
        for fid in abandoned {
            // The first sweep fences the holders, and the next one breaks their claims.
            let is_free = has_moved(fid)
                || partition_of(fid) == partition.id()
                    && self.recall_all(partition, fid, Recaller::Sweep);
            if is_free {
                self.table.borrow_mut().remove_file(fid);
            }
        }
    }

    /// Runs a fence: a truncate that removes nothing. The caller holds the file lock.
    pub(crate) async fn begin_epoch(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        tenure: Option<u64>,
        fid: Fid,
    ) -> Result<(), Failure> {
        assert!(self.records.is_locked(fid), "a fence needs the file lock");
        self.records.finish_truncate(partition, fid).await?;
        // Without a record, no commit succeeds before an open has made one in a new epoch.
        if self.records.live_record(partition, fid).is_none() {
            return Ok(());
        }
        let fence = FileChange::Fence { process: self.ctx.process() };
        self.records.change_within(partition, tenure, fid, fence).await?;
        let finished = self.records.finish_truncate(partition, fid).await;
        finished.inspect_err(|_| self.drops.finish_later(partition, fid))
    }
}

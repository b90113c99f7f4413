//! Handlers for parity group requests: cancel, status, release, holds and inline reads.

use std::rc::Rc;

use bb_context::authorize::{check_capability, check_inline_read, check_server, class_of};
use bb_mutants::Mutant;
use bb_proto::meta::{
    CancelCommit, CancelCommitReply, Done, GetInline, PgHoldsReply, PgList, PgStatus,
    PgStatusEntry, PgStatusReply, decode, encode,
};
use bb_proto::{Capability, Code, Failure, PartitionId, PgId, Rights, ServiceClass, Tick, Writer};
use bb_transport::{Incoming, Response};

use crate::host::PartitionHost;
use crate::mutation::Mutation;
use crate::pg::Tombstone;
use crate::pg::mutation::{PgMutation, PgOutcome};
use crate::replication::engine::Partition;
use crate::state::PartitionState;

/// The state that a reply gives for a parity group of which this partition has no record.
pub const UNKNOWN: u32 = 0;
/// The state of a group that has been committed, and is still needed.
pub const COMMITTED: u32 = 1;
/// The state of a group that has been committed, and is no longer needed.
pub const DEAD: u32 = 2;
const UNDECIDED: u32 = 3;

impl PartitionHost {
    pub(crate) async fn serve_cancel(
        &self,
        partition: &Rc<Partition>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        let cancel: CancelCommit = decode(&request.body)?;
        let (pg, capability) = (PgId::from(cancel.pg), Capability::from(&cancel.capability));
        match check_capability(&self.env.shared, &capability, Rights::WRITE, &request.peer) {
            // A commit with this capability is refused too, whenever it arrives. The reply changes
            // nothing, and reveals no more than `PgStatus`.
            Err(failure) if failure.is_revoked() => {
                let committed = partition.state().pgs.was_committed(pg);
                return Ok(Response::body(encode(&CancelCommitReply { committed })));
            }
            checked => checked?,
        }
        if capability.session != pg.session {
            return Err(Failure::new(Code::Denied, "the group belongs to another session"));
        }
        let mutation = Mutation::Pg(PgMutation::Cancel { pg });
        let outcome = partition.submit(class_of(request), mutation).await?.pg()?;
        let committed = outcome == PgOutcome::Cancelled { committed: true };
        Ok(Response::body(encode(&CancelCommitReply { committed })))
    }

    /// Reports the commit status of groups. "Unknown" is final, because the logged horizon is past
    /// the group's slot. See invariant 1 (orphan blocks).
    pub(crate) async fn serve_pg_status(
        &self,
        partition: &Rc<Partition>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        let query: PgStatus = decode(&request.body)?;
        let pgs: Vec<PgId> = query.pgs.iter().map(|pg| (*pg).into()).collect();
        if query.epoch > self.env.shared.map().epoch {
            self.membership().refresh_map(None);
            return Err(Failure::new(Code::Busy, "this node's cluster map is out of date"));
        }
        if query.resolve {
            check_server(&request.peer)?;
            let open = pgs.iter().filter(|pg| !is_decided(&partition.state(), **pg));
            self.close_old_slots(partition, open.map(|pg| pg.slot)).await?;
        }
        let old = Tick(self.old_slots_end());
        let was_recreated = self.was_recreated(partition.id());
        let state = partition.state();
        let entries = pgs.iter().map(|pg| match status(&state, *pg, old) {
            // A recreated partition has lost its records, and the block may be the only remaining
            // copy (invariant 1).
            entry
                if was_recreated
                    && entry.state == UNKNOWN
                    && state.pgs.tombstone(*pg).is_none() =>
            {
                PgStatusEntry { state: UNDECIDED, ..entry }
            }
            // A spare must keep its block until it is a member (invariant 5, member identity).
            _ if query.resolve && is_assigned(&state, *pg) => {
                PgStatusEntry { state: UNDECIDED, descriptor: Vec::new() }
            }
            entry => entry,
        });
        let entries = entries.collect();
        Ok(Response::body(encode(&PgStatusReply { entries })))
    }

    /// Advances the horizon past those of `slots` that are older than the window W. Younger slots
    /// stay open, because a client may still commit.
    async fn close_old_slots(
        &self,
        partition: &Rc<Partition>,
        slots: impl Iterator<Item = Tick>,
    ) -> Result<(), Failure> {
        let old = self.old_slots_end();
        let Some(slot) = slots.filter(|slot| slot.0 < old).max() else { return Ok(()) };
        if slot > partition.state().horizon() && !Mutant::SkipHorizon.is_active() {
            let horizon = Mutation::Pg(PgMutation::Horizon { slot });
            partition.submit(ServiceClass::Control, horizon).await?;
        }
        Ok(())
    }

    pub(crate) async fn serve_pg_release(
        &self,
        partition: &Rc<Partition>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        let list: PgList = decode(&request.body)?;
        let participant = PartitionId(list.participant);
        self.log_release(partition, participant, list.pgs.iter().map(|pg| (*pg).into())).await?;
        Ok(Response::body(encode(&Done {})))
    }

    /// Logs that `participant` has released these groups. Groups that are unknown or already
    /// released are skipped.
    pub(crate) async fn log_release(
        &self,
        partition: &Rc<Partition>,
        participant: PartitionId,
        pgs: impl Iterator<Item = PgId>,
    ) -> Result<(), Failure> {
        let pgs: Vec<PgId> = {
            let state = partition.state();
            pgs.filter(|pg| is_awaited(&state, *pg, participant)).collect()
        };
        if !pgs.is_empty() {
            let release = Mutation::Pg(PgMutation::Release { participant, pgs });
            partition.submit(ServiceClass::Reclaim, release).await?;
        }
        Ok(())
    }

    /// Reports whether this participant holds fragments of each group. See invariant 2 (partial
    /// commits). "Not held" is final, and a holder later reports its release itself. A group that
    /// is too young to decide by this node's tick is reported as open.
    pub(crate) async fn serve_pg_holds(
        &self,
        partition: &Rc<Partition>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        let list: PgList = decode(&request.body)?;
        let pgs: Vec<PgId> = list.pgs.iter().map(|pg| (*pg).into()).collect();
        let open = pgs.iter().filter(|pg| !is_decided(&partition.state(), **pg));
        self.close_old_slots(partition, open.map(|pg| pg.slot)).await?;
        let was_recreated = self.was_recreated(partition.id());
        let state = partition.state();
        let is_open = |pg: &PgId| {
            !was_recreated && !is_decided(&state, *pg) && !Mutant::SkipHorizon.is_active()
        };
        let open: Vec<bool> = pgs.iter().map(is_open).collect();
        let held = pgs.iter().zip(&open).map(|(pg, open)| {
            let maybe_lost = was_recreated && state.pgs.tombstone(*pg).is_none();
            state.pgs.reference(*pg).is_some() || *open || maybe_lost
        });
        Ok(Response::body(encode(&PgHoldsReply { held: held.collect(), open })))
    }

    /// Whether the partition was abandoned and recreated empty, until that loss is accepted.
    fn was_recreated(&self, id: PartitionId) -> bool {
        self.env.shared.map().partition(id).is_some_and(bb_cluster::PartitionEntry::is_abandoned)
            && !Mutant::UnknownAfterLostState.is_active()
    }

    pub(crate) fn serve_inline(
        &self,
        partition: &Rc<Partition>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        let wanted: GetInline = decode(&request.body)?;
        let capability = Capability::from(&wanted.capability);
        check_inline_read(&self.env.shared, &capability, wanted.pg.into(), &request.peer)?;
        let state = partition.state();
        let pg = state.pgs.find(wanted.pg.into());
        let pg = pg.filter(|pg| pg.fid == capability.fid && !pg.inline.is_empty());
        let pg = pg.ok_or_else(|| Failure::new(Code::Stale, "no such inline group here"))?;
        let mut buf = self
            .env
            .pool
            .try_alloc(pg.inline.len())
            .ok_or_else(|| Failure::new(Code::Busy, "the buffer pool is exhausted"))?;
        buf.set_len(pg.inline.len());
        buf.copy_from_slice(&pg.inline);
        Ok(Response { body: Vec::new(), payload: vec![buf.freeze()] })
    }
}

/// Whether it is final that the group was, or was not, committed here.
fn is_decided(state: &PartitionState, pg: PgId) -> bool {
    pg.slot <= state.horizon()
        || state.pgs.reference(pg).is_some()
        || state.pgs.tombstone(pg).is_some()
}

fn is_assigned(state: &PartitionState, pg: PgId) -> bool {
    state.pgs.repair(pg).is_some_and(|repair| repair.assigned.is_some())
        && !Mutant::FreeAssignedBlock.is_active()
}

fn is_awaited(state: &PartitionState, pg: PgId, participant: PartitionId) -> bool {
    let home = state.pgs.find_at_home(pg).and_then(|pg| pg.home.as_ref());
    home.is_some_and(|home| {
        home.participants.iter().any(|entry| entry.partition == participant && !entry.released)
    })
}

fn status(state: &PartitionState, pg: PgId, old: Tick) -> PgStatusEntry {
    let plain = |state| PgStatusEntry { state, descriptor: Vec::new() };
    if let Some(found) = state.pgs.find(pg) {
        if found.home.as_ref().is_some_and(|home| home.dead) {
            return plain(DEAD);
        }
        let mut out = Writer::default();
        found.descriptor.encode(&mut out);
        return PgStatusEntry { state: COMMITTED, descriptor: out.finish() };
    }
    match state.pgs.tombstone(pg) {
        Some(Tombstone::Removed) => plain(DEAD),
        Some(Tombstone::Cancelled) => plain(UNKNOWN),
        None if pg.slot <= state.horizon() => plain(UNKNOWN),
        None if Mutant::SkipHorizon.is_active() && pg.slot < old => plain(UNKNOWN),
        None => plain(UNDECIDED),
    }
}

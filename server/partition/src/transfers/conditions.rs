//! The reasons to refuse a step. The primary checks them before it logs the step, and every replica
//! again when it applies the step.

use std::collections::BTreeSet;

use bb_proto::Failure;
use bb_proto::accounting::HOST_BYTES_MAX;
use bb_proto::transfer::{
    Change, DEPENDENCIES_MAX, Handle, JOB_BYTES_MAX, Mover, PARTS_MAX, PLAN_BYTES_MAX, Part,
    Policy, State, Transfer, UNFINISHED_BYTES_MAX, UNFINISHED_MAX,
};

use super::entry::{DEPENDENCY_BYTES, Entry, instruction_bytes, request_bytes};
use super::mutation::Step;
use super::queue::{QUEUE_BYTES, Queue};

fn invalid(why: impl Into<String>) -> Failure {
    Failure::errno(libc::EINVAL, why)
}

fn too_late(id: u64, why: &str) -> Failure {
    Failure::errno(libc::EBUSY, format!("transfer {} {why}", Handle(id)))
}

fn full(why: &str) -> Failure {
    Failure::errno(libc::EDQUOT, format!("{why}; wait for some transfers, or cancel them"))
}

/// The error for an unknown transfer.
pub fn not_found(id: u64) -> Failure {
    Failure::errno(libc::ENOENT, format!("the queue has no transfer {}", Handle(id)))
}

fn check_host(host: &str) -> Result<(), Failure> {
    match host.len() {
        ..=HOST_BYTES_MAX => Ok(()),
        _ => Err(invalid(format!("a host name may have at most {HOST_BYTES_MAX} bytes"))),
    }
}

/// Checks the description of a mover.
pub fn check_mover(mover: &Mover) -> Result<(), Failure> {
    if mover.id == 0 { Err(invalid("a mover's id must not be 0")) } else { check_host(&mover.host) }
}

fn check_instructions(plan: &[u8], parts: &[Part]) -> Result<(), Failure> {
    if plan.len() > PLAN_BYTES_MAX {
        let limit = PLAN_BYTES_MAX >> 10;
        return Err(invalid(format!("the description of a transfer may have at most {limit} KiB")));
    }
    if !(1..=PARTS_MAX).contains(&parts.len()) {
        return Err(invalid(format!("a transfer must have 1 to {PARTS_MAX} parts")));
    }
    parts.iter().try_for_each(|part| check_host(&part.host))
}

fn check_dependencies(transfer: &Transfer, added: &[u64]) -> Result<(), Failure> {
    let lists = [&transfer.needs[..], &transfer.after, added];
    let distinct = || lists.into_iter().flatten().collect::<BTreeSet<_>>().len();
    if lists.iter().any(|list| list.len() > DEPENDENCIES_MAX) || distinct() > DEPENDENCIES_MAX {
        return Err(invalid(format!("a transfer can wait for at most {DEPENDENCIES_MAX} others")));
    }
    if lists.iter().any(|list| list.contains(&transfer.id)) {
        return Err(invalid(format!("transfer {} cannot wait for itself", Handle(transfer.id))));
    }
    Ok(())
}

impl Queue {
    /// Returns whether `step` would change anything. The partition has `free_bytes` left.
    pub(super) fn check(&self, step: &Step, free_bytes: u64) -> Result<bool, Failure> {
        let new_queue_bytes = if self.is_empty() { QUEUE_BYTES } else { 0 };
        let added_bytes = match step {
            Step::Submit(transfer) if self.get(transfer.id).is_some() => return Ok(false),
            Step::Submit(transfer) => self.check_submission(transfer)? + new_queue_bytes,
            Step::Change(change) => {
                let entry = self.get(change.id).ok_or_else(|| not_found(change.id))?;
                let is_retry = change.token != 0 && entry.tokens.contains(&change.token);
                if is_retry || entry.has_ended() && (change.cancel || change.release.is_some()) {
                    return Ok(false);
                }
                self.check_change(entry, change)?
            }
            Step::SetPolicy(policy) => {
                Policy::try_from(*policy).map_err(|_| invalid("the servers lack this policy"))?;
                new_queue_bytes
            }
            Step::Claim(claim) => {
                let is_ready = |of: &Entry| of.ready_parts().any(|(index, _)| index == claim.part);
                let is_free = claim.mover != 0 && self.claim_of(claim.mover).is_none();
                return Ok(is_free && self.get(claim.id).is_some_and(is_ready));
            }
            Step::Finish(end) => return Ok(self.claim_of(end.mover) == Some(end.grant)),
            Step::Skip(skipped) => {
                return Ok(self
                    .get(skipped.id)
                    .is_some_and(|of| of.is_aborted() && !of.has_ended()));
            }
            Step::Sweep(()) | Step::Piece(_) => return Ok(true),
        };
        if added_bytes > UNFINISHED_BYTES_MAX.saturating_sub(self.unfinished_bytes()) {
            let limit = UNFINISHED_BYTES_MAX >> 20;
            return Err(full(&format!("a user's unfinished transfers may take {limit} MiB")));
        }
        if added_bytes > free_bytes {
            return Err(full("the server's memory for transfer queues is full"));
        }
        Ok(true)
    }

    /// Returns the memory that the transfer needs. Only existing transfers become its dependencies,
    /// so it cannot close a cycle.
    fn check_submission(&self, transfer: &Transfer) -> Result<u64, Failure> {
        if transfer.id == 0 {
            return Err(invalid("a transfer's id must not be 0"));
        }
        if transfer.job.len() > JOB_BYTES_MAX {
            return Err(invalid(format!("a job id may have at most {JOB_BYTES_MAX} bytes")));
        }
        check_instructions(&transfer.plan, &transfer.parts)?;
        check_dependencies(transfer, &[])?;
        if self.unfinished() >= UNFINISHED_MAX {
            return Err(full(&format!("a user may have {UNFINISHED_MAX} unfinished transfers")));
        }
        Ok(request_bytes(transfer))
    }

    /// Returns the memory that the change adds.
    fn check_change(&self, entry: &Entry, change: &Change) -> Result<u64, Failure> {
        let (id, transfer) = (change.id, &entry.transfer);
        match entry.state() {
            state if state.has_ended() => return Err(too_late(id, "has already ended")),
            State::Running if change.places.is_some() => {
                return Err(too_late(id, "is already running"));
            }
            State::Held if change.places.is_some() && change.release.is_none() => {
                return Err(too_late(id, "is held, and has no place in the queue"));
            }
            _ => {}
        }
        if entry.has_started() && (change.replacement.is_some() || !change.after.is_empty()) {
            return Err(too_late(id, "has already started"));
        }
        check_dependencies(transfer, &change.after)?;
        if let Some(other) = self.first_that_waits_for(id, &change.after) {
            let (id, other) = (Handle(id), Handle(other));
            return Err(invalid(format!(
                "transfer {id} cannot wait for {other}, which waits for it"
            )));
        }
        let mut added_bytes = change.after.len() as u64 * DEPENDENCY_BYTES;
        if let Some(new) = &change.replacement {
            check_instructions(&new.plan, &new.parts)?;
            added_bytes += instruction_bytes(&new.plan, &new.parts)
                .saturating_sub(instruction_bytes(&transfer.plan, &transfer.parts));
        }
        Ok(added_bytes)
    }

    /// The first of `candidates` that waits for `id`, directly or through other transfers.
    fn first_that_waits_for(&self, id: u64, candidates: &[u64]) -> Option<u64> {
        let mut visited = BTreeSet::new();
        candidates.iter().copied().find(|candidate| {
            let mut stack = vec![*candidate];
            while let Some(next) = stack.pop() {
                if next == id {
                    return true;
                }
                let waits = self.get(next).into_iter().flat_map(|entry| &entry.waits);
                stack.extend(waits.filter(|other| visited.insert(**other)));
            }
            false
        })
    }
}

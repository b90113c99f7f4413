//! One user's queue: its order, dependencies, claims and results.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use bb_proto::transfer::{Change, Grant, Handle, Policy, State, Transfer};

use super::entry::{Entry, PartRecord};
use super::mutation::Step;

const DAY_MS: u64 = 86_400_000;
const RESULT_DAYS: u64 = 7;
const HELD_DAYS: u64 = 30;
const RESULTS_MAX: usize = 1_000;
const RESULT_BYTES_MAX: u64 = 8 << 20;
/// The memory of a queue without transfers.
pub(super) const QUEUE_BYTES: u64 = 512;

/// The transfers of one user.
#[derive(Default, Debug)]
pub struct Queue {
    pub(super) policy: Policy,
    pub(super) entries: BTreeMap<u64, Entry>,
    /// The unfinished transfers that are not held, in the order in which they get movers.
    pub(super) order: Vec<u64>,
    /// The transfers that have ended, oldest first.
    pub(super) results: VecDeque<u64>,
    /// The pieces of a large mutation so far.
    pub(super) pieces: Vec<u8>,
    /// Changes with each mutation. It is not stored.
    pub(super) version: u64,
    // The other fields are derived from the entries.
    claims: BTreeMap<u64, Grant>,
    /// Each unfinished transfer with one that waits for it.
    dependents: BTreeSet<(u64, u64)>,
    unfinished_bytes: u64,
    result_bytes: u64,
}

impl Queue {
    /// The order in which new transfers start.
    pub const fn policy(&self) -> Policy {
        self.policy
    }

    /// Changes with each mutation of this queue, while the replica stays in memory.
    pub const fn version(&self) -> u64 {
        self.version
    }

    /// Looks up a transfer.
    pub fn get(&self, id: u64) -> Option<&Entry> {
        self.entries.get(&id)
    }

    /// The transfers with higher ids than `id`, in the order of their ids.
    pub fn after(&self, id: u64) -> impl Iterator<Item = &Entry> {
        self.entries.range((Bound::Excluded(id), Bound::Unbounded)).map(|(_, entry)| entry)
    }

    /// The unfinished transfers that are not held, in the order in which they get movers.
    pub fn in_order(&self) -> impl Iterator<Item = &Entry> {
        self.order.iter().map(|id| &self.entries[id])
    }

    /// The claim of a mover.
    pub fn claim_of(&self, mover: u64) -> Option<Grant> {
        self.claims.get(&mover).copied()
    }

    /// Each mover with its claim.
    pub fn claims(&self) -> impl Iterator<Item = (u64, Grant)> {
        self.claims.iter().map(|(mover, grant)| (*mover, *grant))
    }

    /// The number of transfers that have not ended.
    pub fn unfinished(&self) -> usize {
        self.entries.len() - self.results.len()
    }

    /// Whether [`Step::Sweep`] would change anything.
    pub fn needs_sweep(&self, now_ms: u64) -> bool {
        !self.pieces.is_empty()
            || self.has_old_result(now_ms)
            || self.forgotten(now_ms).next().is_some()
    }

    /// Whether the queue has nothing to store.
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.pieces.is_empty() && self.policy == Policy::Fifo
    }

    pub(super) const fn unfinished_bytes(&self) -> u64 {
        self.unfinished_bytes
    }

    pub(super) const fn result_bytes(&self) -> u64 {
        self.result_bytes
    }

    /// Adds an entry to the derived fields.
    pub(super) fn insert(&mut self, entry: Entry) {
        let id = entry.transfer.id;
        match entry.has_ended() {
            true => self.result_bytes += entry.memory_bytes(),
            false => self.unfinished_bytes += entry.memory_bytes(),
        }
        self.dependents.extend(entry.waits.iter().map(|other| (*other, id)));
        for (part, _, record) in entry.parts().filter(|(.., of)| of.state() == State::Running) {
            self.claims.insert(record.mover, Grant { id, part, attempt: record.attempt });
        }
        self.entries.insert(id, entry);
    }

    /// Applies a step that has passed [`Self::check`].
    pub(super) fn apply(&mut self, step: &Step, now_ms: u64) {
        match step {
            Step::Submit(transfer) => self.submit(transfer, now_ms),
            Step::Change(change) => self.change(change, now_ms),
            Step::SetPolicy(policy) => {
                self.set_policy(Policy::try_from(*policy).unwrap_or_default());
            }
            Step::Claim(claim) => {
                let (id, part) = (claim.id, claim.part);
                self.edit(id, now_ms, |entry| entry.claim(part, claim.mover, now_ms));
                let attempt = self.entries[&id].records[part as usize].attempt;
                self.claims.insert(claim.mover, Grant { id, part, attempt });
            }
            Step::Finish(end) => {
                self.claims.remove(&end.mover);
                self.edit(end.grant.id, now_ms, |entry| entry.finish(end));
                self.settle(vec![end.grant.id], now_ms);
            }
            Step::Skip(skipped) => {
                let parts: BTreeSet<u32> = skipped.parts.iter().copied().collect();
                self.edit(skipped.id, now_ms, |entry| {
                    entry.skip(|index, part| part.is_cleanup && parts.contains(&index));
                });
                self.settle(vec![skipped.id], now_ms);
            }
            Step::Sweep(()) => self.sweep(now_ms),
            Step::Piece(_) => {}
        }
    }

    /// Changes an unfinished transfer.
    fn edit(&mut self, id: u64, now_ms: u64, change: impl FnOnce(&mut Entry)) {
        let entry = self.entries.get_mut(&id).expect("the step was checked");
        assert!(!entry.has_ended(), "a result never changes");
        let (bytes, stage) = (entry.memory_bytes(), entry.ready_stage());
        change(entry);
        if entry.ready_stage() != stage {
            entry.ready_ms = now_ms;
        }
        self.unfinished_bytes = self.unfinished_bytes + entry.memory_bytes() - bytes;
    }

    fn submit(&mut self, transfer: &Transfer, now_ms: u64) {
        let id = transfer.id;
        self.insert(Entry::new(transfer.clone(), now_ms));
        self.wait_for(id, &[&transfer.needs[..], &transfer.after].concat(), now_ms);
        let mut needed = transfer.needs.iter().filter_map(|other| self.get(*other));
        if let Some(error) = needed.find_map(error_of_dependents) {
            self.edit(id, now_ms, |entry| entry.fail(error, 0));
        }
        self.place(id);
        self.settle(vec![id], now_ms);
    }

    fn wait_for(&mut self, id: u64, others: &[u64], now_ms: u64) {
        let mut new = others.to_vec();
        new.retain(|other| {
            self.get(*other).is_some_and(|entry| !entry.has_ended())
                && self.dependents.insert((*other, id))
        });
        self.edit(id, now_ms, |entry| entry.waits.extend(new));
    }

    /// Gives a transfer the place that the policy has for a new one.
    fn place(&mut self, id: u64) {
        let entry = &self.entries[&id];
        if entry.transfer.is_held {
            return;
        }
        self.order.retain(|other| *other != id);
        let rank = entry.rank(self.policy);
        let is_passed = |other: &Entry| !other.has_started() && other.rank(self.policy) < rank;
        let at = (rank > (false, false)).then(|| self.in_order().position(is_passed)).flatten();
        self.order.insert(at.unwrap_or(self.order.len()), id);
    }

    fn set_policy(&mut self, policy: Policy) {
        self.policy = policy;
        if policy == Policy::SharedFirst {
            let is_waiting = |id: &u64| !self.entries[id].has_started();
            let mut waiting: Vec<u64> = self.order.iter().copied().filter(is_waiting).collect();
            waiting.sort_by_key(|id| Reverse(self.entries[id].transfer.is_shared));
            let places = self.order.iter_mut().filter(|id| is_waiting(id));
            places.zip(waiting).for_each(|(place, id)| *place = id);
        }
    }

    fn change(&mut self, change: &Change, now_ms: u64) {
        let (id, policy) = (change.id, self.policy);
        let placement = |entry: &Entry| (entry.transfer.is_held, entry.rank(policy));
        let before = placement(&self.entries[&id]);
        self.edit(id, now_ms, |entry| {
            entry.remember(change.token);
            let transfer = &mut entry.transfer;
            if let Some(new) = &change.replacement {
                (transfer.plan, transfer.parts) = (new.plan.clone(), new.parts.clone());
                entry.records = vec![PartRecord::default(); new.parts.len()];
                entry.ready_ms = now_ms;
            }
            if let Some(context) = change.release.filter(|_| transfer.is_held) {
                (transfer.is_held, entry.queued_ms) = (false, now_ms);
                let bound = transfer.parts.iter_mut().filter(|part| part.context != 0);
                bound.for_each(|part| part.context = context);
            }
            transfer.limits.bandwidth = change.bandwidth.unwrap_or(transfer.limits.bandwidth);
            transfer.limits.operations = change.operations.unwrap_or(transfer.limits.operations);
            transfer.is_shared = change.is_shared.unwrap_or(transfer.is_shared);
            transfer.is_input = change.is_input.unwrap_or(transfer.is_input);
            for other in &change.after {
                if !transfer.after.contains(other) && !transfer.needs.contains(other) {
                    transfer.after.push(*other);
                }
            }
        });
        self.wait_for(id, &change.after, now_ms);
        if placement(&self.entries[&id]) != before && !self.entries[&id].has_started() {
            self.place(id);
        }
        if let Some(places) = change.places {
            self.shift(id, places);
        }
        if change.cancel {
            self.edit(id, now_ms, Entry::cancel);
            self.settle(vec![id], now_ms);
        }
    }

    /// Moves a queued transfer past `places` other queued ones, towards the front.
    fn shift(&mut self, id: u64, places: i32) {
        let from = self.order.iter().position(|other| *other == id).expect("it is queued");
        let is_queued = |at: &usize| self.entries[&self.order[*at]].running() == 0;
        let count = places.unsigned_abs() as usize;
        let to = match places {
            1.. => (0..from).rev().filter(is_queued).take(count).last(),
            _ => (from + 1..self.order.len()).filter(is_queued).take(count).last(),
        };
        self.order.remove(from);
        self.order.insert(to.unwrap_or(from), id);
    }

    /// Ends those of `changed` that have no part left to run. The transfers that need one of them
    /// fail in the same step, so no unfinished transfer ever depends on a stored result.
    fn settle(&mut self, mut changed: Vec<u64>, now_ms: u64) {
        let mut ended = Vec::new();
        while let Some(id) = changed.pop() {
            let entry = self.entries.get_mut(&id).expect("no result is dropped meanwhile");
            if entry.has_ended() || entry.stage().is_some() {
                continue;
            }
            entry.ended_ms = now_ms;
            self.unfinished_bytes -= entry.memory_bytes();
            self.result_bytes += entry.memory_bytes();
            for other in std::mem::take(&mut entry.waits) {
                self.dependents.remove(&(other, id));
            }
            let error = error_of_dependents(entry);
            let edges = self.dependents.extract_if((id, 0)..=(id, u64::MAX), |_| true);
            for (_, dependent) in edges.collect::<Vec<_>>() {
                self.edit(dependent, now_ms, |entry| {
                    entry.waits.retain(|other| *other != id);
                    if let Some(error) =
                        error.as_ref().filter(|_| entry.transfer.needs.contains(&id))
                    {
                        entry.fail(error.clone(), 0);
                        changed.push(dependent);
                    }
                });
            }
            ended.push(id);
        }
        if !ended.is_empty() {
            let gone: BTreeSet<u64> = ended.iter().copied().collect();
            self.order.retain(|id| !gone.contains(id));
        }
        // The cause counts as the newest, so that thousands of its dependents cannot displace it.
        self.results.extend(ended.into_iter().rev());
        while self.results.len() > RESULTS_MAX || self.result_bytes > RESULT_BYTES_MAX {
            self.drop_oldest_result();
        }
    }

    pub(super) fn drop_oldest_result(&mut self) {
        let oldest = self.results.pop_front().and_then(|id| self.entries.remove(&id));
        self.result_bytes -= oldest.expect("the results' bytes are counted").memory_bytes();
    }

    fn has_old_result(&self, now_ms: u64) -> bool {
        let age_ms = |id| now_ms.saturating_sub(self.entries[id].ended_ms);
        self.results.front().is_some_and(|id| age_ms(id) >= RESULT_DAYS * DAY_MS)
    }

    /// The transfers that have been held for too long.
    fn forgotten(&self, now_ms: u64) -> impl Iterator<Item = u64> {
        let held = self.entries.values().filter(|of| of.transfer.is_held && !of.has_ended());
        held.filter(move |entry| now_ms.saturating_sub(entry.submitted_ms) >= HELD_DAYS * DAY_MS)
            .map(|entry| entry.transfer.id)
    }

    fn sweep(&mut self, now_ms: u64) {
        // If their request is still in flight, its client retries.
        self.pieces = Vec::new();
        while self.has_old_result(now_ms) {
            self.drop_oldest_result();
        }
        let forgotten: Vec<u64> = self.forgotten(now_ms).collect();
        for id in &forgotten {
            self.edit(*id, now_ms, |entry| {
                entry.cancel();
                entry.note = format!("it was not released within {HELD_DAYS} days");
            });
        }
        self.settle(forgotten, now_ms);
    }
}

/// The error of the transfers that need `entry`, if it has ended without success.
fn error_of_dependents(entry: &Entry) -> Option<String> {
    let verb = match entry.state() {
        State::Failed => "has failed",
        State::Cancelled => "was cancelled",
        _ => return None,
    };
    Some(format!("it needs transfer {}, which {verb}", Handle(entry.transfer.id)))
}

//! Tests of the table and the scheduler together, without a server.

mod bounds;
mod fuzz;
mod model;
mod rules;

use std::time::Duration;

use bb_partition::snapshot::{decode_snapshot, encode_snapshot};
use bb_partition::transfers::{Finished, Queue, Step, TransferMutation};
use bb_partition::{Mutation, PartitionState};
use bb_proto::transfer::{Change, Grant, Mover, Outcome, Part, Status, Transfer};
use bb_proto::{Failure, PartitionId};
use bb_runtime::Instant;

use super::scheduler::{Now, Scheduler};

/// A primary whose log commits at once.
struct Primary {
    state: PartitionState,
    scheduler: Scheduler,
    now: Now,
    uid: u32,
    bytes_max: u64,
}

impl Primary {
    fn new() -> Self {
        let now = Now { instant: Instant::from_nanos(0), unix_ms: 1 << 40 };
        let (state, scheduler) = (PartitionState::new(PartitionId(0)), Scheduler::new(now.instant));
        Self { state, scheduler, now, uid: 1000, bytes_max: 64 << 20 }
    }

    fn with<T>(&mut self, decide: impl FnOnce(&mut Scheduler, &Queue, Now) -> T) -> T {
        let empty = Queue::default();
        decide(&mut self.scheduler, self.state.transfers.get(self.uid).unwrap_or(&empty), self.now)
    }

    fn records(&self, step: Step) -> Vec<Mutation> {
        let (uid, now_ms, bytes_max) = (self.uid, self.now.unix_ms, self.bytes_max);
        let records = TransferMutation { uid, now_ms, bytes_max, step: Some(step) }.into_records();
        records.into_iter().map(Mutation::Transfer).collect()
    }

    fn log(&mut self, step: Step) -> Result<(), Failure> {
        self.records(step).iter().try_for_each(|record| self.state.apply(record).transfer())
    }

    fn submit(&mut self, transfer: Transfer) -> Result<(), Failure> {
        self.log(Step::Submit(transfer.into()))
    }

    fn change(&mut self, change: Change) -> Result<(), Failure> {
        self.log(Step::Change(change.into()))
    }

    fn cancel(&mut self, id: u64) {
        self.change(Change { id, cancel: true, ..Change::default() }).unwrap();
    }

    fn claim(&mut self, mover: &Mover, is_busy: bool) -> Option<Grant> {
        self.scheduler.movers.renew(mover, self.now.instant);
        self.scheduler.is_busy = is_busy;
        if let Some(chosen) = self.with(|it, queue, now| it.choose(queue, mover, is_busy, now)) {
            self.log(Step::Claim(chosen)).unwrap();
        }
        self.with(|_, queue, _| queue.claim_of(mover.id))
    }

    fn finish(&mut self, mover: u64, grant: Grant, outcome: Outcome, message: &str) {
        let end =
            Finished { message: message.into(), ..self.scheduler.end_of(mover, grant, outcome) };
        self.log(Step::Finish(end.into())).unwrap();
    }

    /// Lets time pass, and does the background work.
    fn pass(&mut self, seconds: u64) {
        self.now.instant = self.now.instant + Duration::from_secs(seconds);
        self.now.unix_ms += seconds * 1_000;
        for end in self.with(Scheduler::expire) {
            self.log(Step::Finish(end.into())).unwrap();
        }
        if self.with(|_, queue, now| queue.needs_sweep(now.unix_ms)) {
            self.log(Step::Sweep(())).unwrap();
        }
        while let Some(orphans) = self.with(Scheduler::orphans).pop() {
            self.log(Step::Skip(orphans)).unwrap();
        }
    }

    fn status(&mut self, id: u64) -> Option<Status> {
        self.with(|scheduler, queue, now| Some(scheduler.status(queue, queue.get(id)?, now)))
    }

    fn order(&mut self) -> Vec<u64> {
        self.with(|_, queue, _| queue.in_order().map(|entry| entry.transfer.id).collect())
    }

    /// Replaces the state by its snapshot.
    fn reload(&mut self) {
        let snapshot = encode_snapshot(&self.state, std::iter::empty());
        let (state, _) = decode_snapshot(self.state.id(), &snapshot).unwrap();
        assert_eq!(state.memory_bytes(), self.state.memory_bytes());
        assert!(encode_snapshot(&state, std::iter::empty()) == snapshot);
        let movers = std::mem::take(&mut self.scheduler.movers);
        let is_busy = self.scheduler.is_busy;
        (self.state, self.scheduler) = (state, Scheduler::new(self.now.instant));
        (self.scheduler.movers, self.scheduler.is_busy) = (movers, is_busy);
    }
}

fn mover(id: u64) -> Mover {
    Mover { id, host: format!("node{id}"), ..Mover::default() }
}

fn transfer(id: u64) -> Transfer {
    Transfer { id, parts: vec![Part::default()], ..Transfer::default() }
}

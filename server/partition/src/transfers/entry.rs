//! One transfer and the states of its parts.

use bb_proto::accounting::clipped;
use bb_proto::transfer::{
    ERROR_BYTES_MAX, Grant, Outcome, Part, Policy, Progress, State, Transfer,
};
use prost::Message;

use super::mutation::Finished;

/// A part that kills each of its movers must not stay in the queue forever.
const EXPIRIES_MAX: u32 = 20;
/// The number of changes after which the retry of an earlier one is no longer recognized.
const TOKENS_MAX: usize = 32;
/// The memory of a dependency, with its index.
pub(super) const DEPENDENCY_BYTES: u64 = 48;

/// The state of a part.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct PartRecord {
    /// A [`State`] other than `Held`. A part that will not run is `Cancelled`.
    #[prost(enumeration = "State", tag = "1")]
    pub state: i32,
    /// The number of claims so far.
    #[prost(uint32, tag = "2")]
    pub attempt: u32,
    /// The mover of the last attempt, or 0 if its claim has expired.
    #[prost(fixed64, tag = "3")]
    pub mover: u64,
    /// The number of claims that have expired.
    #[prost(uint32, tag = "4")]
    pub expiries: u32,
    /// The final counters of the last attempt.
    #[prost(message, required, tag = "5")]
    pub progress: Progress,
}

/// A transfer in a queue. All times are Unix times, and 0 means "not yet".
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Entry {
    /// The request, with all changes.
    #[prost(message, required, tag = "1")]
    pub transfer: Transfer,
    /// One record for each part of the request.
    #[prost(message, repeated, tag = "2")]
    pub records: Vec<PartRecord>,
    /// The dependencies that have not ended.
    #[prost(fixed64, repeated, tag = "3")]
    pub waits: Vec<u64>,
    /// The tokens of the latest changes.
    #[prost(fixed64, repeated, tag = "4")]
    pub tokens: Vec<u64>,
    /// A cancellation was accepted.
    #[prost(bool, tag = "5")]
    pub is_cancelled: bool,
    /// A part or a needed transfer has failed.
    #[prost(bool, tag = "6")]
    pub has_failed: bool,
    /// The first error.
    #[prost(string, tag = "7")]
    pub error: String,
    /// The first remark.
    #[prost(string, tag = "8")]
    pub note: String,
    /// The time of the submission.
    #[prost(uint64, tag = "9")]
    pub submitted_ms: u64,
    /// The time of the submission or the release.
    #[prost(uint64, tag = "10")]
    pub queued_ms: u64,
    /// The time at which the current stage became ready.
    #[prost(uint64, tag = "11")]
    pub ready_ms: u64,
    /// The time of the first claim.
    #[prost(uint64, tag = "12")]
    pub started_ms: u64,
    /// The time of the end.
    #[prost(uint64, tag = "13")]
    pub ended_ms: u64,
}

/// The memory of a plan and its parts.
pub(super) fn instruction_bytes(plan: &[u8], parts: &[Part]) -> u64 {
    let of_part = |part: &Part| size_of::<(Part, PartRecord)>() + part.host.len();
    (plan.len() + parts.iter().map(of_part).sum::<usize>()) as u64
}

/// The memory of a new entry, with its indexes.
pub(super) fn request_bytes(transfer: &Transfer) -> u64 {
    let fixed = size_of::<Entry>() * 3 / 2 + TOKENS_MAX * size_of::<u64>() + transfer.job.len();
    let dependencies = (transfer.needs.len() + transfer.after.len()) as u64;
    fixed as u64
        + dependencies * DEPENDENCY_BYTES
        + instruction_bytes(&transfer.plan, &transfer.parts)
}

impl Entry {
    pub(super) fn new(transfer: Transfer, now_ms: u64) -> Self {
        Self {
            records: vec![PartRecord::default(); transfer.parts.len()],
            transfer,
            submitted_ms: now_ms,
            queued_ms: now_ms,
            ready_ms: now_ms,
            ..Self::default()
        }
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        request_bytes(&self.transfer) + (self.error.len() + self.note.len()) as u64
    }

    /// Whether a part was ever claimed.
    pub const fn has_started(&self) -> bool {
        self.started_ms != 0
    }

    /// Whether the state is final.
    pub const fn has_ended(&self) -> bool {
        self.ended_ms != 0
    }

    /// Whether the transfer can no longer succeed.
    pub const fn is_aborted(&self) -> bool {
        self.is_cancelled || self.has_failed
    }

    /// The state that users see.
    pub fn state(&self) -> State {
        match self.has_ended() {
            true if self.is_cancelled => State::Cancelled,
            true if self.has_failed => State::Failed,
            true => State::Done,
            false if self.transfer.is_held => State::Held,
            false if self.running() > 0 => State::Running,
            false => State::Queued,
        }
    }

    /// The number of parts with a claim.
    pub fn running(&self) -> usize {
        self.records.iter().filter(|record| record.state() == State::Running).count()
    }

    /// Each part with its index and its record.
    pub fn parts(&self) -> impl Iterator<Item = (u32, &Part, &PartRecord)> {
        let both = self.transfer.parts.iter().zip(&self.records);
        (0..).zip(both).map(|(index, (part, record))| (index, part, record))
    }

    /// The lowest stage in which a part runs or will run.
    pub(super) fn stage(&self) -> Option<u32> {
        let open = self.parts().filter(|(.., record)| !record.state().has_ended());
        open.map(|(_, part, _)| part.stage).min()
    }

    /// The stage whose parts may be claimed.
    pub(super) fn ready_stage(&self) -> Option<u32> {
        if self.transfer.is_held || !self.waits.is_empty() { None } else { self.stage() }
    }

    /// The parts that may be claimed, with their indexes.
    pub fn ready_parts(&self) -> impl Iterator<Item = (u32, &Part)> {
        let stage = self.ready_stage();
        self.parts().filter_map(move |(index, part, record)| {
            (Some(part.stage) == stage && record.state() == State::Queued).then_some((index, part))
        })
    }

    /// The record of a part, if its last attempt is that of `grant` and has not expired.
    pub fn attempt(&self, grant: Grant, mover: u64) -> Option<&PartRecord> {
        let record = self.records.get(grant.part as usize)?;
        (mover != 0 && (record.attempt, record.mover) == (grant.attempt, mover)).then_some(record)
    }

    /// A new transfer goes before the waiting ones of a lower rank.
    pub(super) fn rank(&self, policy: Policy) -> (bool, bool) {
        (policy == Policy::SharedFirst && self.transfer.is_shared, self.transfer.is_input)
    }

    pub(super) fn remember(&mut self, token: u64) {
        if self.tokens.len() >= TOKENS_MAX {
            self.tokens.remove(0);
        }
        self.tokens.push(token);
    }

    pub(super) fn claim(&mut self, part: u32, mover: u64, now_ms: u64) {
        let record = &mut self.records[part as usize];
        assert_eq!(record.state(), State::Queued, "a part has at most one claim");
        record.set_state(State::Running);
        record.attempt = record.attempt.saturating_add(1);
        (record.mover, record.progress) = (mover, Progress::default());
        if !self.has_started() {
            self.started_ms = now_ms;
        }
    }

    pub(super) fn finish(&mut self, end: &Finished) {
        let index = end.grant.part as usize;
        let (record, part) = (&mut self.records[index], &self.transfer.parts[index]);
        assert_eq!(record.state(), State::Running, "only a running part can finish");
        record.progress = end.progress;
        let (stage, mut message) = (part.stage, clipped(&end.message, ERROR_BYTES_MAX).to_owned());
        if end.outcome() == Outcome::Running {
            (record.mover, record.expiries) = (0, record.expiries.saturating_add(1));
        }
        let state = match end.outcome() {
            Outcome::Done => State::Done,
            Outcome::Failed => State::Failed,
            _ if self.is_cancelled && !part.is_cleanup => State::Cancelled,
            Outcome::Running if record.expiries >= EXPIRIES_MAX => {
                message = format!(
                    "its mover has died or lost contact with the servers {EXPIRIES_MAX} times"
                );
                State::Failed
            }
            Outcome::Running | Outcome::Abandoned => State::Queued,
        };
        record.set_state(state);
        match state {
            State::Done if self.note.is_empty() => self.note = message,
            State::Failed => self.fail(message, stage),
            _ => {}
        }
    }

    /// The other parts of `stage` still run, unless the transfer has not started.
    pub(super) fn fail(&mut self, message: String, stage: u32) {
        if !std::mem::replace(&mut self.has_failed, true) {
            self.error = message;
        }
        let has_started = self.has_started();
        self.skip(|_, part| !has_started || !part.is_cleanup && part.stage > stage);
    }

    pub(super) fn cancel(&mut self) {
        self.is_cancelled = true;
        let has_started = self.has_started();
        self.skip(|_, part| !has_started || !part.is_cleanup);
    }

    /// Gives up the queued parts that `is_skipped` selects.
    pub(super) fn skip(&mut self, is_skipped: impl Fn(u32, &Part) -> bool) {
        for (index, (part, record)) in (0..).zip(self.transfer.parts.iter().zip(&mut self.records))
        {
            if record.state() == State::Queued && is_skipped(index, part) {
                record.set_state(State::Cancelled);
            }
        }
    }
}

//! The messages of a user's transfer queue.
//!
//! The servers store, order and lease transfers, and never interpret their plans. A *mover* is a
//! process of the owner that claims the *parts* of a transfer and carries them out.

use prost::{Enumeration, Message, Oneof};

/// The longest plan.
pub const PLAN_BYTES_MAX: usize = 256 << 10;
/// The most parts of a transfer: two for each server of the largest instance, and some more.
pub const PARTS_MAX: usize = 2_100;
/// The most transfers that one transfer can wait for.
pub const DEPENDENCIES_MAX: usize = 1_024;
/// Servers cut an error message at this length.
pub const ERROR_BYTES_MAX: usize = 4 << 10;
/// A claim, and a mover's registration, end after this long without a request.
pub const LEASE_MS: u32 = 10_000;
/// The longest time that a request waits at the server.
pub const WAIT_MS_MAX: u32 = 5_000;
/// The longest job id of a transfer.
pub const JOB_BYTES_MAX: usize = 256;
/// The most unfinished transfers of a user.
pub const UNFINISHED_MAX: usize = 4_096;
/// The most memory that they take in a server.
pub const UNFINISHED_BYTES_MAX: u64 = 16 << 20;
/// The most live movers of a user.
pub const MOVERS_MAX: usize = 4_096;

/// Displays the id of a transfer as users see it.
#[derive(Clone, Copy, Debug)]
pub struct Handle(pub u64);

impl std::fmt::Display for Handle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "t{:012x}", self.0)
    }
}

/// The order in which waiting transfers start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum Policy {
    /// A new input goes before the waiting transfers that are no inputs. Others go last.
    Fifo = 0,
    /// Like `Fifo`, but shared datasets go before all others.
    SharedFirst = 1,
    /// Like `Fifo`, but only inputs start while the cluster is busy, unless the wait was long.
    Idle = 2,
}

/// The stage of a transfer, or of one of its parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum State {
    /// No mover has a claim.
    Queued = 0,
    /// It waits for a release.
    Held = 1,
    /// A mover has a claim.
    Running = 2,
    /// It has succeeded.
    Done = 3,
    /// A part has failed, or a transfer that it needs has not succeeded.
    Failed = 4,
    /// It was cancelled.
    Cancelled = 5,
}

impl State {
    /// Whether the state is final.
    pub const fn has_ended(self) -> bool {
        matches!(self, Self::Done | Self::Failed | Self::Cancelled)
    }
}

/// Why a queued transfer does not run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum Obstacle {
    /// It only waits for its turn.
    None = 0,
    /// A part is ready, but no live mover can claim it. This can concern a running transfer too.
    NoMover = 1,
    /// It waits for another transfer.
    Dependency = 2,
    /// The policy is [`Policy::Idle`], and the cluster is busy.
    Busy = 3,
}

/// The limits of a whole transfer, per second. 0 sets none.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Limits {
    /// Bytes.
    #[prost(uint64, tag = "1")]
    pub bandwidth: u64,
    /// Reads, writes and created names.
    #[prost(uint64, tag = "2")]
    pub operations: u64,
}

/// The work of a transfer that one mover does.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Part {
    /// The host that must run it, or empty for any.
    #[prost(string, tag = "1")]
    pub host: String,
    /// Identifies the environment that the mover should have, or is 0 for any.
    #[prost(fixed64, tag = "2")]
    pub context: u64,
    /// The part is ready when all parts of lower stages are done.
    #[prost(uint32, tag = "3")]
    pub stage: u32,
    /// The part also runs after a failure or a cancellation, if any part was ever claimed.
    #[prost(bool, tag = "4")]
    pub is_cleanup: bool,
}

/// A request to move data.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Transfer {
    /// The submitter chooses it at random, which makes the submission idempotent. It is never 0.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// The batch job, or empty.
    #[prost(string, tag = "2")]
    pub job: String,
    /// The instructions for the movers.
    #[prost(bytes = "vec", tag = "3")]
    pub plan: Vec<u8>,
    /// At least one part.
    #[prost(message, repeated, tag = "4")]
    pub parts: Vec<Part>,
    /// Transfers that must succeed first. Ids that are unknown at the submission count as done.
    #[prost(fixed64, repeated, tag = "5")]
    pub needs: Vec<u64>,
    /// Transfers that must end first.
    #[prost(fixed64, repeated, tag = "6")]
    pub after: Vec<u64>,
    /// It does not start before a release.
    #[prost(bool, tag = "7")]
    pub is_held: bool,
    /// Several nodes or jobs use the dataset.
    #[prost(bool, tag = "8")]
    pub is_shared: bool,
    /// A job waits for the dataset.
    #[prost(bool, tag = "9")]
    pub is_input: bool,
    /// The limits.
    #[prost(message, required, tag = "10")]
    pub limits: Limits,
}

/// The counters of a part, or their sums. Each attempt starts at 0.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Progress {
    /// The bytes of the sources that are finished, with those that were skipped.
    #[prost(uint64, tag = "1")]
    pub bytes_done: u64,
    /// The bytes that have been found so far.
    #[prost(uint64, tag = "2")]
    pub bytes_total: u64,
    /// The files that are finished, with those that were skipped.
    #[prost(uint64, tag = "3")]
    pub files_done: u64,
    /// The files that have been found so far.
    #[prost(uint64, tag = "4")]
    pub files_total: u64,
    /// The files that needed no copy.
    #[prost(uint64, tag = "5")]
    pub files_skipped: u64,
    /// The files that have failed.
    #[prost(uint64, tag = "6")]
    pub files_failed: u64,
}

/// A transfer and its state.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Status {
    /// The request, with all changes.
    #[prost(message, required, tag = "1")]
    pub transfer: Transfer,
    /// A [`State`]. It is final only when no part runs or can run.
    #[prost(enumeration = "State", tag = "2")]
    pub state: i32,
    /// The place among the queued transfers, from 1 on. It is 0 in the other states.
    #[prost(uint32, tag = "3")]
    pub position: u32,
    /// An [`Obstacle`].
    #[prost(enumeration = "Obstacle", tag = "4")]
    pub obstacle: i32,
    /// For [`Obstacle::Dependency`]: a transfer that it waits for.
    #[prost(fixed64, tag = "5")]
    pub waits_for: u64,
    /// For [`Obstacle::NoMover`]: the indexes of the parts that lack one.
    #[prost(uint32, repeated, tag = "6")]
    pub unserved: Vec<u32>,
    /// The sum over all parts.
    #[prost(message, required, tag = "7")]
    pub progress: Progress,
    /// The message of the first part that has failed.
    #[prost(string, tag = "8")]
    pub error: String,
    /// The first remark of a part.
    #[prost(string, tag = "9")]
    pub note: String,
    /// The Unix time of the submission.
    #[prost(uint64, tag = "10")]
    pub submitted_ms: u64,
    /// The Unix time of the first claim, or 0.
    #[prost(uint64, tag = "11")]
    pub started_ms: u64,
    /// The Unix time of the end, or 0.
    #[prost(uint64, tag = "12")]
    pub ended_ms: u64,
}

/// Lists transfers in the order of their ids. The reply has `transfers` and `more`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct List {
    /// The last id of the previous page, or 0.
    #[prost(fixed64, tag = "1")]
    pub after: u64,
    /// Whether to include those that have ended.
    #[prost(bool, tag = "2")]
    pub ended: bool,
}

/// Returns one transfer, as soon as it has ended or after `wait_ms`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Query {
    /// The transfer.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// At most [`WAIT_MS_MAX`].
    #[prost(uint32, tag = "2")]
    pub wait_ms: u32,
}

/// The new instructions of a transfer.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Replacement {
    /// See [`Transfer::plan`].
    #[prost(bytes = "vec", tag = "1")]
    pub plan: Vec<u8>,
    /// See [`Transfer::parts`].
    #[prost(message, repeated, tag = "2")]
    pub parts: Vec<Part>,
}

/// Changes a transfer that has not ended, and returns it. A cancellation or release of one that has
/// ended only returns it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Change {
    /// The transfer.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// A random number, by which the server recognizes a retry.
    #[prost(fixed64, tag = "2")]
    pub token: u64,
    /// Moves a queued transfer this many places towards the front, or back if it is negative.
    #[prost(sint32, optional, tag = "3")]
    pub places: Option<i32>,
    /// Cancels the transfer.
    #[prost(bool, tag = "4")]
    pub cancel: bool,
    /// Releases a held transfer, and gives this context to its parts that have one.
    #[prost(fixed64, optional, tag = "5")]
    pub release: Option<u64>,
    /// See [`Limits::bandwidth`].
    #[prost(uint64, optional, tag = "6")]
    pub bandwidth: Option<u64>,
    /// See [`Limits::operations`].
    #[prost(uint64, optional, tag = "7")]
    pub operations: Option<u64>,
    /// See [`Transfer::is_shared`].
    #[prost(bool, optional, tag = "8")]
    pub is_shared: Option<bool>,
    /// See [`Transfer::is_input`].
    #[prost(bool, optional, tag = "9")]
    pub is_input: Option<bool>,
    /// Replaces the instructions, unless a part was ever claimed.
    #[prost(message, optional, tag = "10")]
    pub replacement: Option<Replacement>,
    /// Adds to [`Transfer::after`] of a transfer that has not started.
    #[prost(fixed64, repeated, tag = "11")]
    pub after: Vec<u64>,
}

/// A process that runs parts, one at a time.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Mover {
    /// A random number other than 0.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// Its host, as [`crate::qos::node_name`] spells it.
    #[prost(string, tag = "2")]
    pub host: String,
    /// See [`Part::context`].
    #[prost(fixed64, tag = "3")]
    pub context: u64,
    /// It also takes a part of another context, if that context has no live mover and the part has
    /// been ready for [`LEASE_MS`].
    #[prost(bool, tag = "4")]
    pub adopts: bool,
}

/// Registers a mover, and claims the first part that it can run. A mover that has a claim gets that
/// one again. The reply has `grant` with one entry in `transfers`, or else `has_work`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Claim {
    /// The mover.
    #[prost(message, required, tag = "1")]
    pub mover: Mover,
    /// How long to wait for a part; at most [`WAIT_MS_MAX`]. The wait also ends when
    /// [`QueueReply::has_work`] becomes false.
    #[prost(uint32, tag = "2")]
    pub wait_ms: u32,
    /// Whether the cluster is busy, for [`Policy::Idle`].
    #[prost(bool, tag = "3")]
    pub is_busy: bool,
}

/// A claim on a part.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Grant {
    /// The transfer.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// The index of the part.
    #[prost(uint32, tag = "2")]
    pub part: u32,
    /// Counts the claims on this part, from 1 on.
    #[prost(uint32, tag = "3")]
    pub attempt: u32,
}

/// How an attempt has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum Outcome {
    /// It has not ended.
    Running = 0,
    /// The part is done.
    Done = 1,
    /// The part has failed.
    Failed = 2,
    /// The mover has stopped. The part is queued again, unless the transfer was cancelled.
    Abandoned = 3,
}

/// Renews or ends a claim. The reply has `is_lost`, or else `must_stop`, `limits` and `running`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Report {
    /// The mover, whose registration is renewed too.
    #[prost(message, required, tag = "1")]
    pub mover: Mover,
    /// The claim.
    #[prost(message, required, tag = "2")]
    pub grant: Grant,
    /// The counters of this attempt.
    #[prost(message, required, tag = "3")]
    pub progress: Progress,
    /// An [`Outcome`].
    #[prost(enumeration = "Outcome", tag = "4")]
    pub outcome: i32,
    /// The error, or a remark if the part is done.
    #[prost(string, tag = "5")]
    pub message: String,
}

/// What a request asks for.
#[derive(Clone, PartialEq, Eq, Oneof)]
pub enum Action {
    /// Adds a transfer, and returns it.
    #[prost(message, tag = "2")]
    Submit(Transfer),
    /// See [`List`].
    #[prost(message, tag = "3")]
    List(List),
    /// See [`Query`].
    #[prost(message, tag = "4")]
    Query(Query),
    /// See [`Change`].
    #[prost(message, tag = "5")]
    Change(Change),
    /// Sets the [`Policy`].
    #[prost(enumeration = "Policy", tag = "6")]
    SetPolicy(i32),
    /// See [`Claim`].
    #[prost(message, tag = "7")]
    Claim(Claim),
    /// See [`Report`].
    #[prost(message, tag = "8")]
    Report(Report),
    /// Ends the registration of the mover with this id, and abandons its claim.
    #[prost(fixed64, tag = "9")]
    Leave(u64),
}

/// The body of `Kind::TransferQueue`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct QueueRequest {
    /// The owner of the queue. An administrator may list, query, reorder, limit and cancel the
    /// transfers of others, but never submit, replace, release or claim them.
    #[prost(uint32, tag = "1")]
    pub uid: u32,
    /// Without an action, the reply has only the fields that every reply has.
    #[prost(oneof = "Action", tags = "2, 3, 4, 5, 6, 7, 8, 9")]
    pub action: Option<Action>,
}

/// The reply to a [`QueueRequest`]. An unknown transfer gives `ENOENT`, a change that is too late
/// `EBUSY`, and a full queue `EDQUOT`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct QueueReply {
    /// In every reply: the [`Policy`].
    #[prost(enumeration = "Policy", tag = "1")]
    pub policy: i32,
    /// In every reply: whether only the owner can have submitted the queue's transfers.
    #[prost(bool, tag = "2")]
    pub is_authenticated: bool,
    /// The transfers.
    #[prost(message, repeated, tag = "3")]
    pub transfers: Vec<Status>,
    /// Whether the list has another page.
    #[prost(bool, tag = "4")]
    pub more: bool,
    /// The new claim.
    #[prost(message, optional, tag = "5")]
    pub grant: Option<Grant>,
    /// Whether an unfinished part of a transfer that is not held could go to this mover later.
    #[prost(bool, tag = "6")]
    pub has_work: bool,
    /// The claim has expired, and the report was ignored.
    #[prost(bool, tag = "7")]
    pub is_lost: bool,
    /// The transfer was cancelled, and the part is no cleanup.
    #[prost(bool, tag = "8")]
    pub must_stop: bool,
    /// The transfer's current limits.
    #[prost(message, required, tag = "9")]
    pub limits: Limits,
    /// The number of the transfer's parts that run, and that share its limits.
    #[prost(uint32, tag = "10")]
    pub running: u32,
}

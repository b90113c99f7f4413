//! Quality of service: rules, and the requests for tokens (docs/admin/qos.md).

mod rule;

use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

pub use rule::{
    Class, Rule, RuleChange, Scope, Subject, UNLIMITED, WEIGHT_DEFAULT, WEIGHT_MAX, node_name,
};

/// The bit of a request's header field `node` with which a client says that it draws tokens. The
/// other bits hold [`Payer::path`].
pub const PACED: u32 = 1 << 31;

/// The version of the rules, and the kinds that exist. A newer stamp is larger.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Stamp(pub u64);

impl Stamp {
    /// The stamp of the rules that were last changed in `epoch`.
    pub fn new(epoch: u64, rules: &[Rule]) -> Self {
        let kinds = rules.iter().map(|rule| match rule.subject.scope() {
            Scope::Path if rule.limit(Class::Operations).is_some() => 3,
            Scope::Path => 2,
            _ => 1,
        });
        Self(epoch << 2 | kinds.max().unwrap_or(0))
    }

    /// Whether any rule exists.
    pub const fn has_rules(self) -> bool {
        self.0 & 3 >= 1
    }

    /// Whether any directory has a rule.
    pub const fn has_paths(self) -> bool {
        self.0 & 3 >= 2
    }

    /// Whether any directory has a limit on operations.
    pub const fn has_path_operations(self) -> bool {
        self.0 & 3 == 3
    }
}

/// The hash of a job id or a node name, or 0 for none. Queued operations store it.
pub fn name_hash(name: &[u8]) -> u64 {
    if name.is_empty() { 0 } else { xxh3_64(name) }
}

/// The properties of a call that select its rules.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Payer {
    /// The user.
    #[prost(uint32, tag = "1")]
    pub uid: u32,
    /// The [`name_hash`] of the job.
    #[prost(fixed64, tag = "2")]
    pub job: u64,
    /// The [`name_hash`] of the client node. A server takes it from a client's connection.
    #[prost(fixed64, tag = "3")]
    pub node: u64,
    /// The id of a rule of the innermost directory that has any, or 0.
    #[prost(uint32, tag = "4")]
    pub path: u32,
}

impl Payer {
    /// The servers' own work, to which only the cluster's rule applies. No user has this id.
    pub const SYSTEM: Self = Self { uid: u32::MAX, job: 0, node: 0, path: 0 };
}

/// The user and job for whom the servers sync or prestage a file.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Requester {
    /// Selects the rules.
    #[prost(message, required, tag = "1")]
    pub payer: Payer,
    /// The job's id, for the statistics. Empty if it is unknown.
    #[prost(string, tag = "2")]
    pub job: String,
    /// The file's path, if it is known. It overrides [`Payer::path`].
    #[prost(bytes = "vec", tag = "3")]
    pub path: Vec<u8>,
}

/// One class of one rule, as it applies to a payer.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Limit {
    /// Identifies the token bucket.
    #[prost(fixed64, tag = "1")]
    pub bucket: u64,
    /// A [`Class`].
    #[prost(enumeration = "Class", tag = "2")]
    pub class: i32,
    /// Bytes or operations per second.
    #[prost(uint64, tag = "3")]
    pub rate: u64,
    /// The rule.
    #[prost(message, required, tag = "4")]
    pub subject: Subject,
    /// See [`Rule::id`].
    #[prost(uint32, tag = "5")]
    pub rule: u32,
}

/// A claim on a contended resource.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Share {
    /// The user.
    #[prost(uint32, tag = "1")]
    pub uid: u32,
    /// Distinguishes the user's jobs, nodes and directories that have a weight. Otherwise 0.
    #[prost(fixed64, tag = "2")]
    pub part: u64,
    /// In hundredths.
    #[prost(uint32, tag = "3")]
    pub weight: u32,
}

impl Share {
    /// A user's share if no rule gives a weight.
    pub const fn of_user(uid: u32) -> Self {
        Self { uid, part: 0, weight: WEIGHT_DEFAULT }
    }
}

/// Asks for the [`Terms`] of a payer.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct GetTerms {
    /// The payer.
    #[prost(message, required, tag = "1")]
    pub payer: Payer,
    /// A server with an older [`Stamp`] is busy.
    #[prost(uint64, tag = "2")]
    pub stamp: u64,
}

/// All that the rules say about a payer.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Terms {
    /// The [`Stamp`] of those rules.
    #[prost(uint64, tag = "1")]
    pub stamp: u64,
    /// All of them apply.
    #[prost(message, repeated, tag = "2")]
    pub limits: Vec<Limit>,
    /// The payer's share.
    #[prost(message, required, tag = "3")]
    pub share: Share,
}

/// Asks a bucket's coordinator for tokens.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Draw {
    /// The bucket must be in these terms.
    #[prost(message, required, tag = "1")]
    pub terms: GetTerms,
    /// The job's id, for the statistics.
    #[prost(string, tag = "2")]
    pub job: String,
    /// See [`Limit::bucket`].
    #[prost(fixed64, tag = "3")]
    pub bucket: u64,
    /// The tokens wanted.
    #[prost(uint64, tag = "4")]
    pub amount: u64,
    /// How long the caller has already waited, in milliseconds. It keeps its place in the queue.
    #[prost(uint64, tag = "5")]
    pub waited_ms: u64,
    /// From a server: the amount that it has served to clients which claim to draw tokens.
    #[prost(uint64, tag = "6")]
    pub served: u64,
    /// From a server: draws from the second bucket, which checks such clients.
    #[prost(bool, tag = "7")]
    pub is_check: bool,
}

/// The reply to [`Draw`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Grant {
    /// At most the tokens wanted.
    #[prost(uint64, tag = "1")]
    pub amount: u64,
    /// The current [`Limit::rate`], or 0 if the limit no longer applies.
    #[prost(uint64, tag = "2")]
    pub rate: u64,
    /// The servers have served far more than the limit, so they must check all requests.
    #[prost(bool, tag = "3")]
    pub is_exceeded: bool,
}

/// Asks for the [`Payer`] of a released client's open file.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FilePayer {
    /// The file.
    #[prost(message, required, tag = "1")]
    pub fid: crate::meta::PFid,
    /// The session that has it open.
    #[prost(fixed64, tag = "2")]
    pub session: u64,
    /// As [`GetTerms::stamp`].
    #[prost(uint64, tag = "3")]
    pub stamp: u64,
}

/// Lists the rules that the caller may see, or changes one.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RulesRequest {
    /// The caller, unless the connection is authenticated.
    #[prost(uint32, tag = "1")]
    pub uid: u32,
    /// Acts as that user, and not as an administrator.
    #[prost(bool, tag = "2")]
    pub as_user: bool,
    /// The change.
    #[prost(message, optional, tag = "3")]
    pub change: Option<RuleChange>,
}

/// The reply to [`RulesRequest`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RulesReply {
    /// After a change, only that rule. A removed rule is empty.
    #[prost(message, repeated, tag = "1")]
    pub rules: Vec<Rule>,
    /// Whether the rule differs from before.
    #[prost(bool, tag = "2")]
    pub has_changed: bool,
    /// Why the change was refused, if it was.
    #[prost(message, optional, tag = "3")]
    pub refusal: Option<crate::Failure>,
}

/// The time in which any call of a user's job has waited for one limit.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Throttled {
    /// The user.
    #[prost(uint32, tag = "1")]
    pub uid: u32,
    /// Empty outside a job.
    #[prost(string, tag = "2")]
    pub job: String,
    /// The rule.
    #[prost(message, required, tag = "3")]
    pub subject: Subject,
    /// A [`Class`].
    #[prost(enumeration = "Class", tag = "4")]
    pub class: i32,
    /// In milliseconds.
    #[prost(uint64, tag = "5")]
    pub waited_ms: u64,
    /// The share of the last seconds. Job statistics leave it 0.
    #[prost(uint32, tag = "6")]
    pub recent_percent: u32,
    /// See [`Rule::id`].
    #[prost(uint32, tag = "7")]
    pub rule: u32,
}

impl Throttled {
    /// Sorts rows, and adds up those of the same job and limit.
    pub fn sum(mut rows: Vec<Self>) -> Vec<Self> {
        rows.sort();
        rows.dedup_by(|row, sum| {
            let is_same = (row.uid, &row.job, &row.subject, row.class)
                == (sum.uid, &sum.job, &sum.subject, sum.class);
            if is_same {
                sum.waited_ms = sum.waited_ms.saturating_add(row.waited_ms);
                sum.recent_percent = sum.recent_percent.max(row.recent_percent);
            }
            is_same
        });
        rows
    }
}

//! The bounded log of cluster events, which the Raft voters replicate.
//!
//! Every voter must drop the same events, so a change of the limits or of the eviction rule needs a
//! new command version. Kinds and wording are only data, and may change freely.

use std::collections::BTreeMap;

use prost::Message;

/// The encoded size of all events: about 3,000. The whole log fits one reply.
pub const EVENT_LOG_BYTES_MAX: usize = 256 << 10;
/// The length at which each text of an event is cut.
const TEXT_BYTES_MAX: usize = 200;
/// A node is noisy if it has more than one in this many events of a kind.
const NOISY_ONE_IN: usize = 8;

macro_rules! event_kinds {
    ($($variant:ident, $name:literal, $help:literal;)*) => {
        /// The kinds of events that this release records.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum EventKind { $(#[doc = $help] $variant,)* }

        impl EventKind {
            /// Every kind.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The name in the log, in commands and in JSON.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// One line for `--help`.
            pub const fn help(self) -> &'static str {
                match self { $(Self::$variant => $help,)* }
            }
        }
    };
}

event_kinds! {
    Down, "down", "A node was marked down";
    Up, "up", "A node started or returned";
    Failover, "failover", "The partitions of a down node moved to their backups";
    Leader, "leader", "A node became the Raft leader";
    Join, "join", "A node joined the cluster";
    Eject, "eject", "A node was removed permanently";
    Drain, "drain", "A drain started or was cancelled";
    Device, "device", "A device failed, or was added or retired";
    Rebuild, "rebuild", "A rebuild started or ended";
    Rebalance, "rebalance", "Rebalancing started or ended";
    Settings, "settings", "A setting, quota, QoS rule or slice changed";
    Impairment, "impairment", "A node became impaired, or recovered";
    Fence, "fence", "A server was fenced, or an attempt failed";
    Lost, "lost", "Partitions were abandoned, or their loss was accepted";
    Restore, "restore", "The Raft majority was restored";
    Tree, "tree", "A cached or write-back tree was started or ended";
    Keep, "keep", "The keep of a directory was started, renewed or ended";
}

/// One entry of the log.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Event {
    /// The position in the log. It increases, and is never reused.
    #[prost(uint64, tag = "1")]
    pub sequence: u64,
    /// Unix time in milliseconds, by the clock of the server that reported the event.
    #[prost(uint64, tag = "2")]
    pub time_ms: u64,
    /// An [`EventKind::name`]. It is text, so that a tool can show the kinds of a later release.
    #[prost(string, tag = "3")]
    pub kind: String,
    /// The node that the event is about, or 0 for the cluster.
    #[prost(uint32, tag = "4")]
    pub node: u32,
    /// What happened.
    #[prost(string, tag = "5")]
    pub text: String,
    /// Why it happened. It may be empty.
    #[prost(string, tag = "6")]
    pub cause: String,
}

impl Event {
    /// Creates an event. It gets its time and sequence when it is recorded.
    pub fn new(kind: EventKind, node: u32, text: impl Into<String>) -> Self {
        Self { kind: kind.name().to_owned(), node, text: one_line(&text.into()), ..Self::default() }
    }

    /// Sets the cause.
    #[must_use]
    pub fn because(self, cause: impl Into<String>) -> Self {
        Self { cause: one_line(&cause.into()), ..self }
    }

    /// Whether the event has this kind.
    pub fn is(&self, kind: EventKind) -> bool {
        self.kind == kind.name()
    }

    /// The event without the paths of users' directories. The log stores only text, and a path may
    /// contain anything, so each text ends where its first path starts.
    #[must_use]
    pub fn without_paths(&self) -> Self {
        let with_paths = [EventKind::Tree, EventKind::Keep, EventKind::Settings];
        if !with_paths.into_iter().any(|kind| self.is(kind)) {
            return self.clone();
        }
        let cut = |text: &str| match text.split_once(" /") {
            Some((start, _)) => format!("{start} (path hidden)"),
            None => text.to_owned(),
        };
        Self { text: cut(&self.text), cause: cut(&self.cause), ..self.clone() }
    }
}

/// Makes a text short, and safe for a terminal. It may quote a host name or a command's output.
fn one_line(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].replace(char::is_control, " ")
}

/// The log, or the part of it that a query has selected.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct EventLog {
    /// The events, oldest first.
    #[prost(message, repeated, tag = "1")]
    pub events: Vec<Event>,
    /// The highest sequence that was assigned.
    #[prost(uint64, tag = "2")]
    pub last: u64,
    /// The number of events that were dropped for lack of space.
    #[prost(uint64, tag = "3")]
    pub dropped: u64,
}

/// The body of `Kind::Events`. The reply is an [`EventLog`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct EventQuery {
    /// Selects the events with a higher sequence.
    #[prost(uint64, tag = "1")]
    pub after: u64,
    /// Selects only this many of the newest. 0 means all.
    #[prost(uint32, tag = "2")]
    pub limit: u32,
    /// A node that is not a voter must fail the request instead of forwarding it.
    #[prost(bool, tag = "3")]
    pub local: bool,
}

impl EventLog {
    /// Appends an event, unless a retried proposal has appended it before.
    pub(crate) fn append_once(&mut self, event: &Event) {
        let is_same = |old: &Event| {
            old.time_ms == event.time_ms
                && *old == Event { sequence: old.sequence, ..event.clone() }
        };
        if !self.events.iter().any(is_same) {
            self.append(event.clone());
        }
    }

    /// Appends an event, and drops others until the log fits.
    pub(crate) fn append(&mut self, event: Event) {
        self.last = self.last.saturating_add(1);
        self.events.push(Event { sequence: self.last, ..event });
        while self.encoded_len() > EVENT_LOG_BYTES_MAX
            && let Some(at) = self.next_to_drop()
        {
            self.events.remove(at);
            self.dropped = self.dropped.saturating_add(1);
        }
    }

    /// The oldest event of the kind that takes the most space, so that no kind displaces a smaller
    /// one. Within that kind, a flapping node displaces its own events.
    fn next_to_drop(&self) -> Option<usize> {
        let (kind, _) = largest(self.events.iter().map(|e| (e.kind.as_str(), e.encoded_len())))?;
        let of_kind = || self.events.iter().filter(|event| event.kind == kind);
        let (node, count) = largest(of_kind().map(|event| (event.node, 1)))?;
        let is_noisy = count * NOISY_ONE_IN > of_kind().count();
        self.events.iter().position(|event| event.kind == kind && (!is_noisy || event.node == node))
    }

    /// Answers a query.
    #[must_use]
    pub fn select(&self, query: EventQuery) -> Self {
        let newer = &self.events[self.events.partition_point(|e| e.sequence <= query.after)..];
        let limit = if query.limit == 0 { usize::MAX } else { query.limit as usize };
        Self { events: newer[newer.len().saturating_sub(limit)..].to_vec(), ..*self }
    }
}

/// The key with the largest sum of weights, and that sum.
fn largest<K: Ord>(weights: impl Iterator<Item = (K, usize)>) -> Option<(K, usize)> {
    let mut sums = BTreeMap::<K, usize>::new();
    for (key, weight) in weights {
        *sums.entry(key).or_default() += weight;
    }
    sums.into_iter().max_by_key(|(_, sum)| *sum)
}

//! A rule, as the cluster stores it.

use std::fmt;

use prost::{Enumeration, Message};

/// The limit that exempts a user or job from the default.
pub const UNLIMITED: u64 = u64::MAX;
/// The weight of a user without a rule, in hundredths.
pub const WEIGHT_DEFAULT: u32 = 100;
/// The largest weight, in hundredths.
pub const WEIGHT_MAX: u32 = 100_000;

/// The quantity that a limit counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Enumeration)]
#[repr(i32)]
pub enum Class {
    /// Bytes of reads and writes.
    Bandwidth = 0,
    /// Reads, writes and metadata calls.
    Operations = 1,
    /// Bytes between clients and servers, with parity.
    Network = 2,
    /// Bytes to and from the backing file system.
    BfsBandwidth = 3,
}

impl Class {
    /// All classes, in the order of their values.
    pub const ALL: [Self; 4] =
        [Self::Bandwidth, Self::Operations, Self::Network, Self::BfsBandwidth];

    /// The name of its option.
    pub const fn name(self) -> &'static str {
        ["bandwidth", "operations", "network", "bfs-bandwidth"][self as usize]
    }
}

/// The kind of a rule's subject. Of several weights, that of the last kind applies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Enumeration)]
#[repr(i32)]
pub enum Scope {
    /// All traffic together.
    Cluster = 0,
    /// Each user separately.
    DefaultUser = 1,
    /// One user.
    User = 2,
    /// Each job separately.
    DefaultJob = 3,
    /// One client node.
    Node = 4,
    /// All files below a directory.
    Path = 5,
    /// One job.
    Job = 6,
}

impl Scope {
    /// The name of its option.
    pub const fn name(self) -> &'static str {
        ["cluster", "default-user", "user", "default-job", "node", "path", "job"][self as usize]
    }
}

/// The form of a host name that rules use: in lower case, and without its domain.
pub fn node_name(host: &str) -> String {
    let is_address = host.parse::<std::net::IpAddr>().is_ok();
    host.split(|c| c == '.' && !is_address).next().unwrap_or_default().to_ascii_lowercase()
}

/// The traffic to which a rule applies. It identifies the rule.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Subject {
    /// A [`Scope`].
    #[prost(enumeration = "Scope", tag = "1")]
    pub scope: i32,
    /// For [`Scope::User`]: the user.
    #[prost(uint32, tag = "2")]
    pub uid: u32,
    /// The job's id, the [`node_name`], or the directory's path without symbolic links.
    #[prost(bytes = "vec", tag = "3")]
    pub name: Vec<u8>,
    /// The user who has set the rule for their own traffic. `None` for an administrator's rule.
    #[prost(uint32, optional, tag = "4")]
    pub owner: Option<u32>,
}

impl Subject {
    /// The subject of an administrator's rule. The name is empty if the scope needs none.
    pub fn new(scope: Scope, name: impl Into<Vec<u8>>) -> Self {
        Self { scope: scope.into(), name: name.into(), ..Self::default() }
    }

    /// The subject of an administrator's rule for a user.
    pub fn user(uid: u32) -> Self {
        Self { uid, ..Self::new(Scope::User, "") }
    }

    /// Whether the rule concerns all traffic of a user, whom a server can authenticate.
    pub fn is_user(&self) -> bool {
        matches!(self.scope(), Scope::User | Scope::DefaultUser)
    }

    /// Clears the path of a rule that is not the user's own. A client can claim to be subject to any
    /// path's rule, so that claim must not reveal the path.
    #[doc(hidden)]
    pub fn hide_path_from(&mut self, uid: u32) {
        if self.scope() == Scope::Path && self.owner != Some(uid) {
            self.name.clear();
        }
    }
}

/// Control characters are escaped.
impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.scope().name())?;
        if self.scope() == Scope::User {
            write!(f, " {}", self.uid)?;
        } else if !self.name.is_empty() {
            write!(f, " {}", String::from_utf8_lossy(&self.name).escape_debug())?;
        }
        self.owner.map_or(Ok(()), |_| f.write_str(" (own)"))
    }
}

/// The limits and the weight of a subject.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Rule {
    /// The subject.
    #[prost(message, required, tag = "1")]
    pub subject: Subject,
    /// The cluster assigns it, from 1 on.
    #[prost(uint32, tag = "2")]
    pub id: u32,
    /// Per second, by [`Class`]. A missing number or 0 sets no limit.
    #[prost(uint64, repeated, tag = "3")]
    pub limits: Vec<u64>,
    /// In hundredths, or 0 for none.
    #[prost(uint32, tag = "4")]
    pub weight: u32,
    /// The Unix time in milliseconds at which the rule is removed, or 0 for never.
    #[prost(uint64, tag = "5")]
    pub expires_ms: u64,
}

impl Rule {
    /// The limit of a class, which may be [`UNLIMITED`].
    pub fn limit(&self, class: Class) -> Option<u64> {
        self.limits.get(class as usize).copied().filter(|rate| *rate != 0)
    }

    /// True if the rule sets neither a limit nor a weight.
    pub fn is_empty(&self) -> bool {
        self.weight == 0 && self.limits.iter().all(|rate| *rate == 0)
    }
}

/// Replaces some fields of a rule. A rule that becomes empty is removed.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RuleChange {
    /// The rule.
    #[prost(message, required, tag = "1")]
    pub subject: Subject,
    /// New limits by [`Class`]. 0 clears a limit.
    #[prost(btree_map = "int32, uint64", tag = "2")]
    pub limits: std::collections::BTreeMap<i32, u64>,
    /// See [`Rule::weight`].
    #[prost(uint32, optional, tag = "3")]
    pub weight: Option<u32>,
    /// Milliseconds until the rule expires, or 0 for never.
    #[prost(uint64, optional, tag = "4")]
    pub lifetime_ms: Option<u64>,
}

impl RuleChange {
    /// The change that sets one limit.
    pub fn limit(subject: Subject, class: Class, rate: u64) -> Self {
        Self { subject, limits: [(class.into(), rate)].into(), ..Self::default() }
    }

    /// The change that removes a rule.
    pub fn removal(subject: Subject) -> Self {
        let limits = Class::ALL.map(|class| (class.into(), 0)).into();
        Self { subject, limits, weight: Some(0), lifetime_ms: None }
    }

    /// True if the change sets no limit and no weight.
    pub fn only_clears(&self) -> bool {
        self.weight() == 0 && self.limits.values().all(|rate| *rate == 0)
    }
}

impl fmt::Display for RuleChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::removal(self.subject.clone()) {
            return write!(f, "remove the QoS rule for {}", self.subject);
        }
        write!(f, "set the QoS rule for {}", self.subject)?;
        for class in Class::ALL {
            match self.limits.get(&class.into()) {
                None => {}
                Some(0) => write!(f, ", {} none", class.name())?,
                Some(&UNLIMITED) => write!(f, ", {} unlimited", class.name())?,
                Some(rate) => write!(f, ", {} {rate}/s", class.name())?,
            }
        }
        match self.weight {
            None => Ok(()),
            Some(0) => f.write_str(", weight none"),
            Some(weight) => write!(f, ", weight {}", f64::from(weight) / 100.0),
        }
    }
}

//! Accounting: the usage that clients report, and the query for the servers' tables.

use prost::Message;

/// Maximum length of a job id, in bytes.
pub const JOB_BYTES_MAX: usize = 64;
/// The step of the row into which a full table merges a job's idle steps. Slurm does not use it.
pub const MERGED_STEPS: u32 = u32::MAX;
/// Maximum length of a client's host name in a table, in bytes. Linux has the same limit.
pub const HOST_BYTES_MAX: usize = 64;
/// Maximum number of rows in an [`AccountingReply`].
pub const PAGE_ROWS: usize = 1_024;

macro_rules! calls {
    ($($(#[$doc:meta])* $variant:ident $name:literal,)*) => {
        /// A kind of call that an application makes. Its position is its index in
        /// [`Usage::calls`], so a new kind goes last.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Call { $($(#[$doc])* $variant,)* }

        impl Call {
            /// All kinds, in the order of their indices.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// The name in the tools' output.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }
        }
    };
}

calls! {
    /// Reads file data.
    Read "read",
    /// Writes file data.
    Write "write",
    /// Makes a file or directory durable.
    Fsync "fsync",
    /// Opens a file with `O_CREAT`, or makes a special file.
    Create "create",
    /// Opens a file without `O_CREAT`.
    Open "open",
    /// Closes a file.
    Close "close",
    /// Looks up a name, or reads attributes or a symbolic link.
    Stat "stat",
    /// Removes a name other than a directory's.
    Remove "remove",
    /// Lists one page of a directory.
    Readdir "readdir",
    /// Renames.
    Rename "rename",
    /// Makes a directory.
    Mkdir "mkdir",
    /// Removes a directory.
    Rmdir "rmdir",
    /// Makes a hard or symbolic link.
    Link "link",
    /// Changes the mode, owner or times.
    Setattr "setattr",
    /// Changes the size.
    Truncate "truncate",
    /// Reads, lists, sets or removes extended attributes.
    Xattr "xattr",
    /// Reads the file system's space.
    Statfs "statfs",
}

impl Call {
    /// False for the calls that move or flush file data.
    pub const fn is_metadata(self) -> bool {
        !matches!(self, Self::Read | Self::Write | Self::Fsync)
    }
}

/// Bytes and calls over a period.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Usage {
    /// Bytes that reads returned.
    #[prost(uint64, tag = "1")]
    pub read_bytes: u64,
    /// Bytes that writes accepted.
    #[prost(uint64, tag = "2")]
    pub written_bytes: u64,
    /// The number of calls of each [`Call`]. Missing numbers are 0.
    #[prost(uint64, repeated, tag = "3")]
    pub calls: Vec<u64>,
    /// Age of the first call when the message was built, in milliseconds. Times are relative
    /// because clocks differ.
    #[prost(uint64, tag = "4")]
    pub first_age_ms: u64,
    /// Age of the last call, in milliseconds.
    #[prost(uint64, tag = "5")]
    pub last_age_ms: u64,
    /// The part of `read_bytes` that did not come from the backing file system. Release 0.5 neither
    /// reports nor keeps this and `miss_bytes`, so their sum can be less than `read_bytes`.
    #[prost(uint64, tag = "6")]
    pub hit_bytes: u64,
    /// The part of `read_bytes` that came from the backing file system.
    #[prost(uint64, tag = "7")]
    pub miss_bytes: u64,
}

impl Usage {
    /// The number of calls of one kind.
    pub fn count(&self, call: Call) -> u64 {
        self.calls.get(call as usize).copied().unwrap_or(0)
    }

    /// The number of all metadata calls.
    pub fn metadata_calls(&self) -> u64 {
        let calls = Call::ALL.iter().filter(|call| call.is_metadata());
        calls.fold(0, |sum, call| sum.saturating_add(self.count(*call)))
    }

    /// Adds `other`, and extends the period to cover it. Drops the kinds of call that this version
    /// does not know. The sums saturate, because clients supply the terms.
    pub fn add(&mut self, other: &Self) {
        self.read_bytes = self.read_bytes.saturating_add(other.read_bytes);
        self.hit_bytes = self.hit_bytes.saturating_add(other.hit_bytes);
        self.miss_bytes = self.miss_bytes.saturating_add(other.miss_bytes);
        self.written_bytes = self.written_bytes.saturating_add(other.written_bytes);
        self.first_age_ms = self.first_age_ms.max(other.first_age_ms);
        let is_first = self.calls.is_empty();
        self.last_age_ms =
            if is_first { other.last_age_ms } else { self.last_age_ms.min(other.last_age_ms) };
        self.calls.resize(Call::ALL.len(), 0);
        for (sum, more) in self.calls.iter_mut().zip(&other.calls) {
            *sum = sum.saturating_add(*more);
        }
    }
}

/// The key of a row. A table leaves the fields that it does not use empty.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Account {
    /// The user.
    #[prost(uint32, tag = "1")]
    pub uid: u32,
    /// The batch scheduler's job id. Empty outside a job.
    #[prost(string, tag = "2")]
    pub job: String,
    /// The job step. Absent for the job script itself.
    #[prost(uint32, optional, tag = "3")]
    pub step: Option<u32>,
    /// The client node's host name. A report leaves it empty: the server takes the session's.
    #[prost(string, tag = "4")]
    pub host: String,
}

/// The usage of one account.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Row {
    /// The account.
    #[prost(message, required, tag = "1")]
    pub account: Account,
    /// Its usage.
    #[prost(message, required, tag = "2")]
    pub usage: Usage,
}

/// A client's usage since its previous report. It travels in `SessionRenew` and `SessionClose`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct UsageDelta {
    /// Rises with each report of a client, so that the server counts a retry once.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// The accounts that were active.
    #[prost(message, repeated, tag = "2")]
    pub rows: Vec<Row>,
    /// The latencies and cache hits of each row.
    #[prost(message, repeated, tag = "3")]
    pub timings: Vec<crate::activity::Counters>,
}

/// Reads a page of a node's table.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AccountingQuery {
    /// Selects the table by user and client node, instead of the one by user, job and step.
    #[prost(bool, tag = "1")]
    pub by_host: bool,
    /// Selects the rows of one job.
    #[prost(string, optional, tag = "2")]
    pub job: Option<String>,
    /// The last account of the previous page.
    #[prost(message, optional, tag = "3")]
    pub after: Option<Account>,
}

/// The rows that a user has lost to eviction.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Eviction {
    /// The user.
    #[prost(uint32, tag = "1")]
    pub uid: u32,
    /// Age of the latest call in those rows, in milliseconds.
    #[prost(uint64, tag = "2")]
    pub last_age_ms: u64,
}

/// The reply to [`AccountingQuery`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AccountingReply {
    /// The rows that the caller may see, in the order of their accounts.
    #[prost(message, repeated, tag = "1")]
    pub rows: Vec<Row>,
    /// True if another page follows.
    #[prost(bool, tag = "2")]
    pub more: bool,
    /// How long the server has been counting, in milliseconds. A restart empties its tables.
    /// It is `u64::MAX` for rows that outlast a restart.
    #[prost(uint64, tag = "3")]
    pub uptime_ms: u64,
    /// One entry for each user that the caller may see and that has lost rows of this table.
    #[prost(message, repeated, tag = "4")]
    pub evictions: Vec<Eviction>,
    /// True if the caller may see only its own rows.
    #[prost(bool, tag = "5")]
    pub is_restricted: bool,
    /// The partitions whose rows are included, in order.
    #[prost(uint32, repeated, tag = "6")]
    pub partitions: Vec<u32>,
    /// For a query of one job: its waits for limits. Each page has all.
    #[prost(message, repeated, tag = "7")]
    pub throttled: Vec<crate::qos::Throttled>,
}

/// Sorts rows by account, and adds up those of the same account.
pub fn sum_rows(rows: impl IntoIterator<Item = Row>) -> Vec<Row> {
    let mut sums = std::collections::BTreeMap::<Account, Usage>::new();
    for row in rows {
        sums.entry(row.account).or_default().add(&row.usage);
    }
    sums.into_iter().map(|(account, usage)| Row { account, usage }).collect()
}

/// The longest prefix of `text` that has at most `bytes_max` bytes.
pub fn clipped(text: &str, bytes_max: usize) -> &str {
    let mut ends = (0..=bytes_max.min(text.len())).rev();
    ends.find_map(|end| text.get(..end)).unwrap_or_default()
}

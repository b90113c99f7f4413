//! The objects of `bbctl --json` that a library reads. `bbctl` prints them from the same types.
//! docs/reference/json.md describes the keys.
//!
//! A library may run the `bbctl` of another release. A reader therefore ignores unknown keys, and
//! requires only the key that identifies a result.

#![expect(missing_docs, reason = "the fields are the keys in docs/reference/json.md")]

pub mod error;
pub mod instance;
pub mod job;
pub mod qos;
pub mod transfer;

use serde::{Deserialize, Serialize};

/// A line of `bbctl stat` or `bbctl ls`.
#[derive(Serialize, Deserialize, Default)]
#[serde(default)]
pub struct FileStatus {
    pub path: String,
    pub inode: u64,
    pub mode: u32,
    pub links: u32,
    pub uid: u32,
    pub gid: u32,
    pub size: u64,
    pub atime_ns: i64,
    pub mtime_ns: i64,
    pub ctime_ns: i64,
}

/// The result of `bbctl tiers`.
#[derive(Serialize, Deserialize)]
pub struct TierList {
    pub tiers: Vec<Tier>,
}

#[derive(Serialize, Deserialize, Default)]
#[serde(default)]
pub struct Tier {
    /// The name before the colon.
    pub name: String,
    /// Its kind, such as "buffer" or "alias".
    pub kind: String,
    /// The place that it stands for.
    pub location: String,
}

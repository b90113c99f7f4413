//! Objects and listings.

use std::collections::BTreeMap;

/// The attributes of an object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Object {
    /// The key, exactly as stored. It may contain `..`, and is not safe to use as a path.
    pub key: String,
    /// The size in bytes.
    pub size: u64,
    /// Identifies the content. It has no quotes.
    pub etag: String,
    /// The time of the upload, in nanoseconds since 1970. It is rounded down to a second, so that
    /// a listing agrees with [`head`](crate::Bucket::head).
    pub modified_ns: i64,
    /// User metadata, by lower-case name without `x-amz-meta-`. It is empty in a listing.
    pub metadata: BTreeMap<String, String>,
}

/// A part of a listing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// Up to 1,000 objects. A page other than the last may be empty.
    pub objects: Vec<Object>,
    /// The token of the next page, if there is one.
    pub next: Option<String>,
}

pub(crate) const SECOND_NS: i64 = 1_000_000_000;

pub(crate) fn whole_seconds_ns(time: jiff::Timestamp) -> i64 {
    time.as_second().saturating_mul(SECOND_NS)
}

/// Servers differ in whether they quote an ETag in a listing.
pub(crate) fn unquoted(etag: &str) -> &str {
    etag.trim().trim_matches('"')
}

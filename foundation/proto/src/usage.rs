//! The buffered data by user, group or directory.

use std::collections::BTreeMap;

use prost::Message;

/// The most components of a directory by which data is counted.
pub const DEPTH_MAX: u32 = 4;
/// A reply has rows of at most this size. The smallest of the others form one more row.
const ROWS_BYTES_MAX: usize = 256 << 10;

/// The subject of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum UsageBy {
    /// The owners of the files.
    User = 0,
    /// Their groups.
    Group = 1,
    /// Their directories.
    Directory = 2,
}

impl UsageBy {
    /// The word for it in output.
    pub const fn name(self) -> &'static str {
        match self {
            Self::User => "user",
            Self::Group => "group",
            Self::Directory => "directory",
        }
    }
}

/// Asks for rows.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct UsageQuery {
    /// A [`UsageBy`].
    #[prost(enumeration = "UsageBy", tag = "1")]
    pub by: i32,
    /// For directories: the number of components, from 1 to [`DEPTH_MAX`].
    #[prost(uint32, tag = "2")]
    pub depth: u32,
}

impl UsageQuery {
    /// Tells apart directories such as `/scratch/ann` and `/projects/climate`.
    pub const DEPTH_DEFAULT: u32 = 2;
}

/// Buffered data, without parity and holes. Each byte counts in one field.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct UsageBytes {
    /// Data that needs a sync before it can be purged.
    #[prost(uint64, tag = "1")]
    pub dirty: u64,
    /// Data that can be purged.
    #[prost(uint64, tag = "2")]
    pub clean: u64,
    /// Pinned, kept and scratch data.
    #[prost(uint64, tag = "3")]
    pub kept: u64,
}

impl UsageBytes {
    /// All of the data.
    pub const fn total(self) -> u64 {
        self.dirty.saturating_add(self.clean).saturating_add(self.kept)
    }

    /// Adds `other`.
    pub const fn add(&mut self, other: Self) {
        self.dirty = self.dirty.saturating_add(other.dirty);
        self.clean = self.clean.saturating_add(other.clean);
        self.kept = self.kept.saturating_add(other.kept);
    }
}

/// The data of one user, group or directory. A row without any of these has all other data.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct UsageRow {
    /// The user or the group.
    #[prost(uint32, optional, tag = "1")]
    pub id: Option<u32>,
    /// The directory's absolute path.
    #[prost(bytes = "vec", tag = "2")]
    pub path: Vec<u8>,
    /// Its data.
    #[prost(message, required, tag = "3")]
    pub bytes: UsageBytes,
    /// For a user: the limit on pinned, kept and scratch data.
    #[prost(uint64, tag = "4")]
    pub limit_bytes: u64,
    /// For a user: the room that keeps and scratch directories have reserved.
    #[prost(uint64, tag = "5")]
    pub reserved_bytes: u64,
}

/// Merges the rows that have the same subject, and sorts them with the largest first.
pub fn merge_rows(rows: impl IntoIterator<Item = UsageRow>) -> Vec<UsageRow> {
    let mut by_subject = BTreeMap::<(Option<u32>, Vec<u8>), UsageRow>::new();
    for row in rows {
        let empty = || UsageRow { bytes: UsageBytes::default(), ..row.clone() };
        by_subject.entry((row.id, row.path.clone())).or_insert_with(empty).bytes.add(row.bytes);
    }
    let mut others = by_subject.remove(&(None, Vec::new())).unwrap_or_default();
    let mut rows: Vec<UsageRow> = by_subject.into_values().collect();
    rows.sort_by_key(|row| std::cmp::Reverse(row.bytes.total()));
    let mut encoded_bytes = 0;
    rows.retain(|row| {
        encoded_bytes += row.encoded_len();
        let fits = encoded_bytes <= ROWS_BYTES_MAX;
        if !fits {
            others.bytes.add(row.bytes);
        }
        fits
    });
    rows.extend(Some(others).filter(|row| row.bytes.total() > 0));
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_beyond_the_limit_count_in_the_last_row() {
        let row = |number: u64| UsageRow {
            path: format!("/{number:0>999}").into_bytes(),
            bytes: UsageBytes { dirty: number, clean: 1, kept: 0 },
            ..UsageRow::default()
        };
        let rows = merge_rows((1..=1_000).chain([1_000]).map(row));
        assert_eq!(rows[0].bytes, UsageBytes { dirty: 2_000, clean: 2, kept: 0 });
        assert!(rows.len() < 300 && rows[rows.len() - 1].path.is_empty());
        assert_eq!(rows.iter().map(|row| row.bytes.total()).sum::<u64>(), 502_501);
    }
}

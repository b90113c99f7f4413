//! The names and inodes of write-back trees. See decision 63 and invariant 22 (names).
//!
//! | module | purpose |
//! |---|---|
//! | `records` | inodes, entries and the stripes of directories |
//! | `mutation` | transactions, their steps, and the changes that an inode's primary makes alone |
//! | `tree` | one tree's records in a partition, with their counts and memory |
//! | `steps` | the conditions, locks and effects of the steps |
//! | `table` | prepared transactions, decisions, and the results of operations |
//! | `snapshot` | the encoding of the table |

pub mod mutation;
pub mod records;
mod snapshot;
mod steps;
mod table;
#[cfg(test)]
mod tests;
mod tree;

pub use steps::Key;
pub use table::{NameTable, observe};
pub use tree::TreeTable;

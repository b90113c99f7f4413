//! The file table of a partition: one replicated record per file, and the mutations of it.
//! The request handlers are in [`bb_files`].

mod mutation;
pub mod quarantine;
pub mod queued;
pub mod record;
mod table;
#[cfg(test)]
mod tests;

pub use mutation::{FileChange, FileMutation, FileOutcome, FileRejection};
pub use record::FileRecord;
pub use table::{FILE_BYTES_MAX, FileTable, has_run};

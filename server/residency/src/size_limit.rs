//! Sync of a file that is larger than the backing file system allows. The limit may have been
//! different when the file was written. The sync writes the part that fits, and then fails.

use bb_files::FileService;
use bb_partition::file::record::FileRecord;
use bb_proto::Failure;

use super::file_jobs::FileJob;

/// The offset up to which the backing file system accepts a file's data. Its limit can differ
/// between files, so a file may already be larger there.
pub(super) fn syncable_bytes(files: &FileService, record: &FileRecord) -> u64 {
    files.records.size_limit(record).bytes().max(record.stamp.size)
}

/// Fails with `EFBIG` if the sync has left out a part of its range.
pub(super) fn check_size_limit(files: &FileService, job: &FileJob) -> Result<(), Failure> {
    let record = job.record()?;
    let (size, limit) = (record.size, syncable_bytes(files, &record));
    if size.min(job.range.end) <= limit {
        return Ok(());
    }
    let detail = format!(
        "the file has {size} bytes, but the backing file system allows only {limit}; the data \
         below that was synced; copy out the rest and truncate the file"
    );
    Err(Failure::errno(libc::EFBIG, detail))
}

//! The maximum file size: the smaller of the backing file system's limit and the range that regions
//! can address. Data beyond it could never be synced, so it is refused when it is written.

use bb_proto::{Commit, Failure, Fragment};

use super::file::FILE_BYTES_MAX;
use super::file::record::RUN_REGIONS;

/// Number of regions in the runs that [`super::file::has_run`] accepts.
const REGIONS_MAX: u32 = u32::MAX / RUN_REGIONS * RUN_REGIONS;

/// The maximum size of a file, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SizeLimit(u64);

impl SizeLimit {
    /// The limit for regions of `2^region_log2` bytes on a backing file system whose files can have
    /// `bfs_size_max` bytes.
    pub fn new(bfs_size_max: u64, region_log2: u32) -> Self {
        let addressable = u64::from(REGIONS_MAX).saturating_mul(2_u64.saturating_pow(region_log2));
        Self(bfs_size_max.min(addressable).min(FILE_BYTES_MAX))
    }

    /// The limit in bytes.
    pub const fn bytes(self) -> u64 {
        self.0
    }

    /// Checks a file size.
    ///
    /// # Errors
    /// `EFBIG` if it exceeds the limit.
    pub fn check(self, size: u64) -> Result<(), Failure> {
        if size <= self.0 {
            return Ok(());
        }
        let detail = format!("{size} bytes exceed the maximum file size of {} bytes", self.0);
        Err(Failure::errno(libc::EFBIG, detail))
    }

    /// Removes a commit's data beyond the limit, which can leave it without fragments. Clients that
    /// do not know the limit put valid writes in the same group, and those must not be lost.
    ///
    /// # Errors
    /// `EFBIG` if the commit exceeded the limit.
    pub fn truncate_commit(self, commit: &mut Commit) -> Result<(), Failure> {
        let end = |commit: &Commit| commit.fragments.last().map_or(0, Fragment::end);
        self.check(end(commit).max(commit.size_raise)).inspect_err(|_| {
            commit.fragments.retain_mut(|fragment| fragment.truncate(self.0));
            commit.size_raise = commit.size_raise.min(end(commit));
        })
    }
}

#[cfg(test)]
mod tests {
    use bb_proto::{Fid, PartitionId};

    use super::*;
    use crate::file::has_run;
    use crate::test_world::{commit_of, pg_at};

    #[test]
    fn limit_ends_with_the_last_run_of_regions() {
        for region_log2 in 20..=40_u8 {
            let limit = SizeLimit::new(u64::MAX, u32::from(region_log2)).bytes();
            let run_of = |offset: u64| u32::try_from(offset >> region_log2 >> 10).unwrap();
            assert!(has_run(run_of(limit - 1), region_log2), "{region_log2}");
            assert!(limit == FILE_BYTES_MAX || !has_run(run_of(limit), region_log2));
        }
        assert_eq!(SizeLimit::new(1 << 44, 26).bytes(), 1 << 44);
    }

    #[test]
    fn commit_keeps_its_data_below_the_limit() {
        let fragment = |offset, len| Fragment { offset, pg_offset: 0, len };
        let whole = Commit {
            fragments: vec![fragment(0, 10), fragment(90, 20), fragment(200, 10)],
            size_raise: 210,
            ..commit_of(Fid(1), pg_at(PartitionId(0), 1, 1), 0, 1)
        };
        for (limit, ends) in [(210, &[10, 110, 210][..]), (100, &[10, 100]), (90, &[10])] {
            let mut commit = whole.clone();
            let result = SizeLimit(limit).truncate_commit(&mut commit);
            assert_eq!(
                result.err().map(|failure| failure.errno),
                (limit < 210).then_some(libc::EFBIG)
            );
            assert_eq!(commit.fragments.iter().map(Fragment::end).collect::<Vec<_>>(), ends);
            assert_eq!(Some(&commit.size_raise), ends.last());
        }
    }
}

//! Keeps a partly synced file from looking finished on the backing file system.
//!
//! Tools such as `rsync` take two files with the same size and mtime for equal. An archive would
//! therefore keep the gaps of a partly synced file for good, if that had its final mtime.

use bb_files::FileContext;
use bb_partition::file::record::{FileRecord, reported_mtime};
use bb_proto::meta::{ByteCounts, RegionName};
use bb_proto::{Failure, Fid, Kind, RegionIndex};
use futures_util::stream::{self, StreamExt, TryStreamExt};

/// How much earlier the mtime of a partly synced file is. Tools compare whole seconds, and those
/// that copy only newer files must see the final mtime as newer.
const EARLIER_NS: i64 = 2_000_000_000;
/// Maximum number of regions that are asked concurrently.
const QUERIES_IN_FLIGHT: usize = 16;

/// How much of a file's data the backing file system has after a sync.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Synced {
    Partly,
    Completely,
}

impl Synced {
    /// The mtime to set on the backing file system, if the record has one.
    pub(super) fn mtime_ns(self, record: &FileRecord) -> Option<i64> {
        let final_ns = reported_mtime(record.mtime_ns)?;
        Some(if self == Self::Partly { final_ns.saturating_sub(EARLIER_NS) } else { final_ns })
    }
}

/// Asks the regions of a file whether any still has unsynced data.
pub(super) async fn check_synced(
    ctx: &FileContext,
    fid: Fid,
    record: &FileRecord,
) -> Result<Synced, Failure> {
    let has_unsynced = |region: RegionIndex| async move {
        let name = RegionName { fid: fid.into(), region: region.0 };
        let to = ctx.partition_of(fid, region);
        let counts: ByteCounts = ctx.call(Kind::RegionStat, to, &name).await?;
        Ok::<bool, Failure>(counts.dirty + counts.pending > 0)
    };
    let is_in_file = |region: &RegionIndex| u64::from(region.0) << record.region_log2 < record.size;
    let mut regions: Vec<RegionIndex> = record.regions().filter(is_in_file).collect();
    // Most files are written and synced from their start, so the search ends sooner this way.
    regions.reverse();
    let replies = stream::iter(regions).map(has_unsynced).buffer_unordered(QUERIES_IN_FLIGHT);
    let is_partial = replies.try_any(std::future::ready).await?;
    Ok(if is_partial { Synced::Partly } else { Synced::Completely })
}

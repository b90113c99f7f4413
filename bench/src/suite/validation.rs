//! Validates write results. The kernel's counters show how many bytes the servers wrote, and the
//! cluster's status shows in which blocks.

use super::cluster::{Geometry, MOUNT_PROCESS};
use super::sample::ClusterUsage;
use super::stores::{Store, written};
use crate::process::Counters;

/// The facts about a write benchmark that ended with all data durable.
#[derive(Clone, Copy, Debug)]
pub struct Claim {
    /// The geometry that the benchmark claims to use.
    pub geometry: Geometry,
    /// User bytes written, each counted once.
    pub user_bytes: u64,
    /// Bytes that the kernel counted for the servers, on devices and logs together.
    pub written_bytes: u64,
    /// The change in the cluster's reported usage.
    pub usage: Option<ClusterUsage>,
    /// Space of removed files that may have been freed during the benchmark, capped at the leftover
    /// that a run tolerates.
    pub left_bytes: u64,
    /// Blocks of removed files that may have been freed during the benchmark.
    pub left_blocks: u64,
    /// Whether the benchmark writes full groups, whose block size follows from N.
    pub full_groups: bool,
}

/// Some blocks are smaller: those of each process's last group, and of commits at close.
const BLOCK_TOLERANCE: f64 = 0.9;
/// Allowed difference between a server's count and the kernel's, in percent of the kernel's.
const STORE_TOLERANCE_PERCENT: u64 = 3;
/// The allowed difference is at least this large.
const STORE_SLACK_BYTES: u64 = 2 << 20;
/// Bytes that creating a BFS file adds to the kernel's count for the process: an inode (256 bytes
/// on ext4) and a directory entry, in shared pages.
const NAME_BYTES: u64 = 512;

/// Returns every way in which the measurements contradict the claim.
pub fn violations(claim: &Claim) -> Vec<String> {
    let mut all = Vec::new();
    let needed = claim.user_bytes as f64 * claim.geometry.expansion();
    if (claim.written_bytes as f64) < needed {
        all.push(format!(
            "{} of {needed:.0} bytes reached the devices: {} needs {:.2} times the {} user bytes",
            claim.written_bytes,
            claim.geometry,
            claim.geometry.expansion(),
            claim.user_bytes
        ));
    }
    let Some(usage) = claim.usage else { return all };
    if (usage.data, usage.parity) != (claim.geometry.data, claim.geometry.parity) {
        all.push(format!(
            "the cluster writes {}+{}, but the benchmark claims {}",
            usage.data, usage.parity, claim.geometry
        ));
    }
    if claim.full_groups {
        all.extend(blocks(claim, &usage, needed));
    }
    all
}

/// Compares each server's device and log counters with the kernel's count for its process. `names`
/// is the total number of files that the servers created on the BFS.
///
/// The kernel counts slightly more, because it includes log messages and BFS writes. Writes in
/// flight during a reading appear in only one of the counts.
pub fn disagreements(servers: &[(String, Counters)], stores: &[Store], names: u64) -> Vec<String> {
    let mut all = Vec::new();
    let servers: Vec<_> = servers.iter().filter(|(name, _)| name != MOUNT_PROCESS).collect();
    let of_names = names * NAME_BYTES / servers.len().max(1) as u64;
    for (name, counters) in servers {
        let (kernel, own) = (counters.write_bytes, written(stores, name));
        let slack = STORE_SLACK_BYTES.max(kernel / 100 * STORE_TOLERANCE_PERCENT);
        if own + slack + of_names < kernel || own > kernel + slack {
            all.push(format!(
                "{name} reports {own} bytes written to its devices and log, but the kernel \
                 counted {kernel}"
            ));
        }
    }
    all
}

/// Checks the geometry against the allocated blocks. N+K blocks hold N blocks of data, so the
/// allocated space gives (N+K)/N. A full group holds 2 MiB of data, so the block size gives N.
fn blocks(claim: &Claim, usage: &ClusterUsage, needed: f64) -> Option<String> {
    let (used, count) = (usage.used_bytes as f64, usage.blocks as f64);
    if used + (claim.left_bytes as f64) < needed {
        return Some(format!(
            "{used} bytes were allocated to blocks, but the data needs {needed:.0}"
        ));
    }
    let mean = used / count;
    // If small blocks were freed meanwhile, the benchmark wrote more blocks than the net change
    // shows.
    let least = used / (count + claim.left_blocks as f64);
    let expected = claim.geometry.block_bytes() as f64;
    // Any other geometry has half or twice the block size, or a different expansion.
    let another = mean < expected * BLOCK_TOLERANCE || least > expected / BLOCK_TOLERANCE;
    another.then(|| {
        format!(
            "the mean block has {mean:.0} bytes, but full {} groups have {expected}",
            claim.geometry
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const GEOMETRY: Geometry = Geometry { data: 2, parity: 1 };

    fn claim() -> Claim {
        let usage = ClusterUsage {
            data: 2,
            parity: 1,
            used_bytes: 150 << 20,
            blocks: 150,
            ..ClusterUsage::default()
        };
        Claim {
            geometry: GEOMETRY,
            user_bytes: 100 << 20,
            written_bytes: 151 << 20,
            usage: Some(usage),
            left_bytes: 0,
            left_blocks: 0,
            full_groups: true,
        }
    }

    #[test]
    fn concurrent_reclamation_is_not_reported_as_missing_blocks() {
        let usage = ClusterUsage { used_bytes: 147 << 20, blocks: 147, ..claim().usage.unwrap() };
        let with = |left_bytes| Claim { usage: Some(usage), left_bytes, ..claim() };
        assert_eq!(violations(&with(3 << 20)).len(), 0);
        assert_eq!(violations(&with(2 << 20)).len(), 1);
        // Freed small blocks change the block count but hardly the space.
        let usage = ClusterUsage { blocks: 120, ..claim().usage.unwrap() };
        let with = |left_blocks| Claim { usage: Some(usage), left_blocks, ..claim() };
        assert_eq!(violations(&with(30)).len(), 0);
        assert_eq!(violations(&with(10)).len(), 1);
    }

    #[test]
    fn consistent_claim_passes() {
        assert_eq!(violations(&claim()), Vec::<String>::new());
    }

    #[test]
    fn claim_fails_if_bytes_did_not_reach_the_devices() {
        assert_eq!(violations(&Claim { written_bytes: 149 << 20, ..claim() }).len(), 1);
        assert_eq!(violations(&Claim { written_bytes: 0, usage: None, ..claim() }).len(), 1);
    }

    #[test]
    fn server_counters_must_match_kernel_counters() {
        let mismatches = |bytes: u64, names: u64| {
            let half = |name: &str| Store {
                process: "bbd1".to_owned(),
                name: name.to_owned(),
                write_bytes: bytes / 2,
                ..Store::default()
            };
            let kernel = Counters { write_bytes: 1 << 30, ..Counters::default() };
            let stores = [half("log"), half("device 1")];
            disagreements(&[("bbd1".to_owned(), kernel)], &stores, names).len()
        };
        let own = |bytes| mismatches(bytes, 0);
        assert_eq!(own(1 << 30), 0);
        assert_eq!(own((1 << 30) / 100 * 98), 0);
        assert_eq!(own((1 << 30) / 100 * 96), 1);
        assert_eq!(own((1 << 30) / 100 * 104), 1);
        assert_eq!(own(0), 1);
        // Files created on the BFS appear only in the kernel's count.
        let names = (1 << 30) / 100 * 4 / NAME_BYTES;
        assert_eq!(mismatches((1 << 30) / 100 * 96, names), 0);
        assert_eq!(mismatches((1 << 30) / 100 * 92, names), 1);
        assert_eq!(mismatches((1 << 30) / 100 * 104, names), 1);
    }

    #[test]
    fn claim_fails_with_another_geometry() {
        let usage = claim().usage.unwrap();
        let with = |usage| violations(&Claim { usage: Some(usage), ..claim() });
        // The map reports 1+1 mirroring.
        assert_eq!(with(ClusterUsage { data: 1, ..usage }).len(), 1);
        // 512 KiB blocks indicate 4+2.
        assert_eq!(with(ClusterUsage { blocks: 300, ..usage }).len(), 1);
        // No parity at all.
        assert_eq!(with(ClusterUsage { used_bytes: 100 << 20, blocks: 100, ..usage }).len(), 1);
        // Small blocks are fine if full groups are not expected.
        let small = ClusterUsage { blocks: 3000, ..usage };
        let claim = Claim { usage: Some(small), full_groups: false, ..claim() };
        assert!(violations(&claim).is_empty());
    }
}

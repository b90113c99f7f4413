//! Validates write results. The kernel's counters show how many bytes the servers wrote, and the
//! cluster's status shows in which blocks.

use super::cluster::Geometry;
use super::sample::Placed;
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
    pub placed: Option<Placed>,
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
pub fn complaints(claim: &Claim) -> Vec<String> {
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
    let Some(placed) = claim.placed else { return all };
    if (placed.data, placed.parity) != (claim.geometry.data, claim.geometry.parity) {
        all.push(format!(
            "the cluster writes {}+{}, but the benchmark claims {}",
            placed.data, placed.parity, claim.geometry
        ));
    }
    if claim.full_groups {
        all.extend(blocks(claim, &placed, needed));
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
fn blocks(claim: &Claim, placed: &Placed, needed: f64) -> Option<String> {
    let (used, count) = (placed.used_bytes as f64, placed.blocks as f64);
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
        let placed =
            Placed { data: 2, parity: 1, used_bytes: 150 << 20, blocks: 150, ..Placed::default() };
        Claim {
            geometry: GEOMETRY,
            user_bytes: 100 << 20,
            written_bytes: 151 << 20,
            placed: Some(placed),
            left_bytes: 0,
            left_blocks: 0,
            full_groups: true,
        }
    }

    #[test]
    fn space_that_comes_back_meanwhile_is_not_taken_for_missing_blocks() {
        let placed = Placed { used_bytes: 147 << 20, blocks: 147, ..claim().placed.unwrap() };
        let with = |left_bytes| Claim { placed: Some(placed), left_bytes, ..claim() };
        assert_eq!(complaints(&with(3 << 20)).len(), 0);
        assert_eq!(complaints(&with(2 << 20)).len(), 1);
        // Freed small blocks change the block count but hardly the space.
        let placed = Placed { blocks: 120, ..claim().placed.unwrap() };
        let with = |left_blocks| Claim { placed: Some(placed), left_blocks, ..claim() };
        assert_eq!(complaints(&with(30)).len(), 0);
        assert_eq!(complaints(&with(10)).len(), 1);
    }

    #[test]
    fn an_honest_row_passes() {
        assert_eq!(complaints(&claim()), Vec::<String>::new());
    }

    #[test]
    fn a_row_whose_bytes_did_not_reach_the_devices_fails() {
        assert_eq!(complaints(&Claim { written_bytes: 149 << 20, ..claim() }).len(), 1);
        assert_eq!(complaints(&Claim { written_bytes: 0, placed: None, ..claim() }).len(), 1);
    }

    #[test]
    fn what_a_server_says_of_its_devices_must_be_what_the_kernel_counted() {
        let judged = |bytes: u64, names: u64| {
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
        let own = |bytes| judged(bytes, 0);
        assert_eq!(own(1 << 30), 0);
        assert_eq!(own((1 << 30) / 100 * 98), 0);
        assert_eq!(own((1 << 30) / 100 * 96), 1);
        assert_eq!(own((1 << 30) / 100 * 104), 1);
        assert_eq!(own(0), 1);
        // Files created on the BFS appear only in the kernel's count.
        let names = (1 << 30) / 100 * 4 / NAME_BYTES;
        assert_eq!(judged((1 << 30) / 100 * 96, names), 0);
        assert_eq!(judged((1 << 30) / 100 * 92, names), 1);
        assert_eq!(judged((1 << 30) / 100 * 104, names), 1);
    }

    #[test]
    fn a_row_with_another_geometry_fails() {
        let placed = claim().placed.unwrap();
        let with = |placed| complaints(&Claim { placed: Some(placed), ..claim() });
        // The map reports 1+1 mirroring.
        assert_eq!(with(Placed { data: 1, ..placed }).len(), 1);
        // 512 KiB blocks indicate 4+2.
        assert_eq!(with(Placed { blocks: 300, ..placed }).len(), 1);
        // No parity at all.
        assert_eq!(with(Placed { used_bytes: 100 << 20, blocks: 100, ..placed }).len(), 1);
        // Small blocks are fine if full groups are not expected.
        let small = Placed { blocks: 3000, ..placed };
        let claim = Claim { placed: Some(small), full_groups: false, ..claim() };
        assert!(complaints(&claim).is_empty());
    }
}

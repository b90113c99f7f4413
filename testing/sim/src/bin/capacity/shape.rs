//! The workloads, as sequences of parity groups.

use bb_erasure::Geometry;
use bb_pgio::{ChunkSize, PgLayout};
use bb_proto::Fragment;
use bb_sim::scale::{GROUP_BYTES, RECORD_BYTES};

pub const DATA: u8 = 8;
pub const PARITY: u8 = 2;
pub const REGION_LOG2: u8 = 26;

const RANKS: u64 = 1000;
const LARGE_FILE_WRITERS: u64 = 64;
const LARGE_FILE_GROUPS: u64 = 2048;
const SMALL_FILE_BYTES: u64 = 100_000;

#[derive(Clone, Copy, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Shape {
    /// Files of 4 GiB, written sequentially
    Large,
    /// One file in which 1,000 ranks interleave records of 47,008 bytes
    Shared,
    /// Files of 100 KB
    Small,
}

/// The data of one parity group.
pub struct Group {
    /// Files are numbered in the order of their first groups.
    pub file: u64,
    pub writer: u64,
    pub fragments: Vec<Fragment>,
}

fn fragment(offset: u64, pg_offset: u64, len: u64) -> Fragment {
    let narrow = |bytes: u64| u32::try_from(bytes).expect("within a group");
    Fragment { offset, pg_offset: narrow(pg_offset), len: narrow(len) }
}

impl Shape {
    /// A rough figure for `bytes` of blocks, which sizes the log and rejects an impossible run.
    pub const fn estimated_memory(self, bytes: u64) -> u64 {
        match self {
            Self::Large => bytes / 900,
            Self::Shared => bytes / 125,
            Self::Small => bytes / 96,
        }
    }

    /// The layout that a client chooses.
    pub fn layout(self) -> PgLayout {
        let fragments = self.group(0).fragments;
        let bytes = fragments.iter().map(|fragment| fragment.len as usize).sum();
        let geometry = Geometry::new(DATA, PARITY).expect("a valid geometry");
        PgLayout::fit(geometry, bytes, ChunkSize::default().log2_for(bytes, fragments.len()))
    }

    /// The writers take turns.
    pub fn group(self, number: u64) -> Group {
        let writers = if matches!(self, Self::Large) { LARGE_FILE_WRITERS } else { RANKS };
        let (writer, turn) = (number % writers, number / writers);
        let (file, fragments) = match self {
            Self::Large => (
                turn / LARGE_FILE_GROUPS * writers + writer,
                vec![fragment(turn % LARGE_FILE_GROUPS * GROUP_BYTES, 0, GROUP_BYTES)],
            ),
            Self::Shared => (0, interleaved(writer, turn)),
            Self::Small => (number, vec![fragment(0, 0, SMALL_FILE_BYTES)]),
        };
        Group { file, writer, fragments }
    }
}

/// A fragment ends with its record, its group or its region.
fn interleaved(rank: u64, turn: u64) -> Vec<Fragment> {
    let (mut fragments, mut used) = (Vec::new(), 0_u64);
    while used < GROUP_BYTES {
        let written = turn * GROUP_BYTES + used;
        let (record, done) = (written / RECORD_BYTES, written % RECORD_BYTES);
        let offset = (record * RANKS + rank) * RECORD_BYTES + done;
        let region_end = (offset + 1).next_multiple_of(1 << REGION_LOG2);
        let len = (RECORD_BYTES - done).min(GROUP_BYTES - used).min(region_end - offset);
        fragments.push(fragment(offset, used, len));
        used += len;
    }
    fragments
}

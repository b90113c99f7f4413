//! Records what the kernel has read and written for the traced processes, so that a report notices
//! I/O that bypasses the C library.

use procfs_core::FromRead;
use procfs_core::process::Io;

use super::spools::Spools;
use crate::clock::{SECOND_NS, now_ns};
use crate::format::Chunk;

const INTERVAL_NS: u64 = SECOND_NS / 10;
/// Smaller increases are not worth a chunk.
const STEP_BYTES: u64 = 4 << 20;

#[derive(Default)]
pub struct KernelCounters {
    sampled_ns: u64,
    read_bytes: u64,
    write_bytes: u64,
}

impl KernelCounters {
    /// Adds the increases to the host's chunk. A process's counters include the children that it has
    /// waited for, so the running processes also account for those that have ended.
    pub fn sample(&mut self, spools: &Spools<'_>, chunk: &mut Chunk) {
        if now_ns() - self.sampled_ns < INTERVAL_NS {
            return;
        }
        self.sampled_ns = now_ns();
        let mut read_bytes = 0;
        let mut write_bytes = 0;
        for pid in spools.pids() {
            let Ok(io) = Io::from_file(format!("/proc/{pid}/io")) else { continue };
            read_bytes += io.read_bytes;
            write_bytes += io.write_bytes;
        }
        chunk.kernel_read_bytes += advance(&mut self.read_bytes, read_bytes);
        chunk.kernel_write_bytes += advance(&mut self.write_bytes, write_bytes);
    }
}

/// Returns the increase to record.
const fn advance(recorded: &mut u64, present: u64) -> u64 {
    if present < *recorded + STEP_BYTES {
        return 0;
    }
    present - std::mem::replace(recorded, present)
}

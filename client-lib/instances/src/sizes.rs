//! Divides a server's memory.

const MIB: u64 = 1 << 20;
/// The least memory that leaves room for a device.
pub const MEMORY_BYTES_MIN: u64 = 320 * MIB;
/// The server's limit for a device, a log and the buffers.
pub const STORE_BYTES_MIN: u64 = 64 * MIB;
const BUDGET_BYTES_MIN: u64 = 16 * MIB;
const BUFFER_BYTES_MAX: u64 = 512 * MIB;
/// The code, stacks, caches and connections of the server and its agent.
const PROGRAM_BYTES: u64 = 48 * MIB;
/// See invariant 16 (metadata budget).
const LOG_BYTES_PER_METADATA_BYTE: u64 = 6;
/// A file with one parity group takes about 1,150 bytes, and inline data may take half the budget.
const METADATA_BYTES_PER_FILE: u64 = 2_800;

/// The sizes of a server's parts.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    pub(crate) buffer_bytes: u64,
    pub(crate) metadata_bytes: u64,
    pub(crate) block_table_bytes: u64,
    pub(crate) log_bytes: u64,
    pub(crate) device_bytes: u64,
}

impl Sizes {
    /// Everything is in `memory_bytes`. The metadata counts twice, because of its snapshots. The
    /// kernel's index of the pages takes a 400th.
    pub fn in_memory(memory_bytes: u64, files: u64) -> Self {
        let sizes =
            Self::new(memory_bytes, memory_bytes / 64, memory_bytes / 256).with_files(files);
        let taken = sizes.process_bytes() + sizes.log_bytes + memory_bytes / 256;
        Self { device_bytes: memory_bytes.saturating_sub(taken) / MIB * MIB, ..sizes }
    }

    /// The log and the device are on a disk.
    pub fn on_disk(memory_bytes: u64, device_bytes: u64, files: u64) -> Self {
        let metadata_bytes = (memory_bytes / 5).min(device_bytes / 64);
        let sizes = Self::new(memory_bytes, metadata_bytes, memory_bytes / 5);
        Self { device_bytes, ..sizes.with_files(files) }
    }

    /// Makes room for the metadata of at least this many small files.
    fn with_files(self, files: u64) -> Self {
        let needed = (files * METADATA_BYTES_PER_FILE).next_multiple_of(MIB);
        Self {
            metadata_bytes: self.metadata_bytes.max(needed),
            log_bytes: self.log_bytes.max(needed * LOG_BYTES_PER_METADATA_BYTE),
            ..self
        }
    }

    /// False if the room for files has left too little for the other parts.
    pub const fn fit(&self, memory_bytes: u64) -> bool {
        self.device_bytes >= STORE_BYTES_MIN && self.process_bytes() <= memory_bytes
    }

    /// The memory with which [`Self::in_memory`] gives a device of at least `device_bytes`.
    pub fn memory_for(device_bytes: u64) -> u64 {
        let steps = std::iter::successors(Some(MEMORY_BYTES_MIN), |it| it.checked_add(it / 64));
        let mut steps = steps.map(|bytes| bytes / MIB * MIB);
        steps.find(|it| Self::in_memory(*it, 0).device_bytes >= device_bytes).unwrap_or(u64::MAX)
    }

    fn new(memory_bytes: u64, metadata_bytes: u64, block_table_bytes: u64) -> Self {
        let metadata_bytes = metadata_bytes.max(BUDGET_BYTES_MIN) / MIB * MIB;
        let for_metadata = metadata_bytes * LOG_BYTES_PER_METADATA_BYTE;
        Self {
            buffer_bytes: (memory_bytes / 32).clamp(STORE_BYTES_MIN, BUFFER_BYTES_MAX) >> 22 << 22,
            metadata_bytes,
            block_table_bytes: block_table_bytes.max(BUDGET_BYTES_MIN),
            log_bytes: if memory_bytes < 1024 * MIB { for_metadata * 2 / 3 } else { for_metadata },
            device_bytes: 0,
        }
    }

    const fn process_bytes(&self) -> u64 {
        PROGRAM_BYTES + self.buffer_bytes + 2 * self.metadata_bytes + self.block_table_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_fit_the_memory_and_meet_the_limits_of_the_server() {
        let mut random = fastrand::Rng::with_seed(1);
        for shift in (0..40).cycle().take(1000) {
            let memory = MEMORY_BYTES_MIN + random.u64(..1 << shift);
            let sizes = Sizes::in_memory(memory, 0);
            assert!(sizes.process_bytes() + sizes.log_bytes + sizes.device_bytes <= memory);
            assert!(sizes.log_bytes.min(sizes.device_bytes) >= STORE_BYTES_MIN, "{sizes:?}");
            assert!(Sizes::on_disk(memory, 1 << 44, 0).fit(memory));
            assert!(Sizes::in_memory(Sizes::memory_for(memory), 0).device_bytes >= memory);
        }
    }
}

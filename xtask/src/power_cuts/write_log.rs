//! Reads the log of QEMU's `blklogwrites` driver, which has the format of Linux's dm-log-writes.
//!
//! Sector 0 is a superblock. Each entry is a header sector, followed by the data of a write. QEMU
//! appends an entry after executing the command and before completing it to the guest.

use std::ops::Range;

use crate::vm::machine::RECORD_SECTOR_BYTES as BLOCK_BYTES;

const MAGIC: u64 = 0x006a_7366_7773_6872;
const VERSION: u64 = 1;
const FLAG_FLUSH: u64 = 1;
const FLAG_DISCARD: u64 = 4;

/// One command of a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The command.
    pub action: Action,
    /// The device's 4 KiB blocks that it changes.
    pub blocks: Range<usize>,
    /// The size of the log once it held this entry.
    pub log_bytes: usize,
}

/// The kinds of commands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// The log does not show FUA: [`fua::mark`](super::fua::mark) sets it.
    Write { data: Vec<u8>, fua: bool },
    /// Deallocate.
    Discard,
    /// Flush.
    Flush,
}

/// Parses a complete log. The superblock's entry count is ignored: it lags behind.
pub fn parse(log: &[u8], device_bytes: u64) -> Result<Vec<Entry>, String> {
    let (superblock, mut rest) = log.split_at_checked(BLOCK_BYTES).ok_or("the log is empty")?;
    let [magic, version, _, sector_bytes] = fields(superblock);
    if (magic, version, sector_bytes) != (MAGIC, VERSION, BLOCK_BYTES as u64) {
        return Err("not a version 1 write log with 4 KiB sectors".to_owned());
    }
    let mut entries = Vec::new();
    while !rest.is_empty() {
        let entry = entry(&mut rest, log.len(), device_bytes / BLOCK_BYTES as u64);
        entries.push(entry.map_err(|problem| format!("entry {}: {problem}", entries.len()))?);
    }
    Ok(entries)
}

fn entry(rest: &mut &[u8], log_bytes: usize, device_blocks: u64) -> Result<Entry, String> {
    let mut take = |bytes| rest.split_off(..bytes).ok_or("truncated");
    let [first, count, flags, _] = fields(take(BLOCK_BYTES)?);
    let end = first.checked_add(count).filter(|&end| end <= device_blocks);
    let index = |block: Option<u64>| usize::try_from(block?).ok();
    let (first, end) = index(Some(first)).zip(index(end)).ok_or("outside of the device")?;
    let action = match flags {
        0 if count > 0 => {
            Action::Write { data: take((end - first) * BLOCK_BYTES)?.to_vec(), fua: false }
        }
        FLAG_FLUSH => Action::Flush,
        FLAG_DISCARD => Action::Discard,
        _ => return Err(format!("unsupported: flags {flags:#x}, {count} sectors")),
    };
    Ok(Entry { action, blocks: first..end, log_bytes: log_bytes - rest.len() })
}

/// The first four little-endian words of a sector.
fn fields(sector: &[u8]) -> [u64; 4] {
    std::array::from_fn(|index| u64::from_le_bytes(sector.as_chunks().0[index]))
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// A write that fills its blocks with `byte`.
    pub fn write(blocks: Range<usize>, byte: u8, fua: bool) -> Entry {
        let data = vec![byte; blocks.len() * BLOCK_BYTES];
        Entry { action: Action::Write { data, fua }, blocks, log_bytes: 0 }
    }

    fn log(sectors: &[[u64; 4]]) -> Vec<u8> {
        let superblock = [MAGIC, VERSION, 0, BLOCK_BYTES as u64];
        let mut log = Vec::new();
        for words in [superblock].iter().chain(sectors) {
            log.extend(words.iter().flat_map(|word| word.to_le_bytes()));
            log.resize(log.len().next_multiple_of(BLOCK_BYTES), 0);
        }
        log
    }

    #[test]
    fn writes_flushes_and_discards_are_parsed_with_their_positions() {
        let log = log(&[[5, 1, 0, 0], [7; 4], [0, 0, FLAG_FLUSH, 0], [2, 9, FLAG_DISCARD, 0]]);
        let data = log[2 * BLOCK_BYTES..3 * BLOCK_BYTES].to_vec();
        let expected = [
            (Action::Write { data, fua: false }, 5..6, 3),
            (Action::Flush, 0..0, 4),
            (Action::Discard, 2..11, 5),
        ]
        .map(|(action, blocks, end)| Entry {
            action,
            blocks,
            log_bytes: end * BLOCK_BYTES,
        });
        assert_eq!(parse(&log, 1 << 20).unwrap(), expected);
    }

    #[test]
    fn damaged_logs_are_refused() {
        for (log, problem) in [
            (vec![], "empty"),
            (vec![0; BLOCK_BYTES], "not a version 1"),
            (log(&[[0, 2, 0, 0], [7; 4]]), "truncated"),
            (log(&[[256, 1, FLAG_DISCARD, 0]]), "outside"),
            (log(&[[u64::MAX, 2, 0, 0]]), "outside"),
            (log(&[[0; 4]]), "unsupported"),
        ] {
            assert!(parse(&log, 1 << 20).unwrap_err().contains(problem), "{problem}");
        }
    }
}

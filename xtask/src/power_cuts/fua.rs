//! Adds the FUA bits to a write log.
//!
//! QEMU's NVMe controller ignores FUA: such a write reaches `blklogwrites` as a plain one, without
//! a flush. The provider's trace shows which writes it submitted with FUA.

use std::collections::{BTreeMap, VecDeque};

use super::write_log::{Action, Entry};
use crate::Outcome;
use crate::vm::machine::RECORD_SECTOR_BYTES as BLOCK_BYTES;

/// The value of `BB_LOG` that makes `bbd` trace its commands.
pub const FILTER: &str = "info,bb_nvme::dma=trace";

/// Sets `fua` in the writes of the device whose name contains `address`. The n-th recorded write of
/// a block is the n-th traced one, because the server never has two of them in flight.
pub fn mark(entries: &mut [Entry], trace: &str, address: &str) -> Outcome {
    let mut traced: BTreeMap<usize, VecDeque<bool>> = BTreeMap::new();
    let ours = |line: &&str| {
        line.contains("bb_nvme::dma")
            && field(line, "op") == Some("write")
            && field(line, "device").is_some_and(|name| name.contains(address))
    };
    for line in trace.lines().filter(ours) {
        let number = |name| field(line, name)?.parse::<usize>().ok();
        let fua = field(line, "fua").and_then(|text| text.parse().ok());
        let (Some(offset), Some(bytes), Some(fua)) = (number("offset"), number("bytes"), fua)
        else {
            return Err(format!("cannot read the trace line: {line}"));
        };
        for block in offset / BLOCK_BYTES..(offset + bytes) / BLOCK_BYTES {
            traced.entry(block).or_default().push_back(fua);
        }
    }
    for Entry { action, blocks, .. } in entries {
        let Action::Write { fua, .. } = action else { continue };
        *fua = true;
        for block in blocks.clone() {
            let next = traced.get_mut(&block).and_then(VecDeque::pop_front);
            *fua &= next.ok_or_else(|| format!("a write of block {block} is not in the trace"))?;
        }
    }
    Ok(())
}

fn field<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    let value = line.split(' ').find_map(|word| word.strip_prefix(name)?.strip_prefix('='))?;
    Some(value.trim_matches('"'))
}

#[cfg(test)]
mod tests {
    use super::super::write_log::tests::write;
    use super::*;

    const TRACE: &str = r#"
TRACE bb_nvme::dma: op="write" bytes=8192 offset=4096 device="0000:01:00.0/ns1" fua=true
TRACE bb_nvme::dma: op="write" bytes=4096 offset=4096 device="0000:02:00.0/ns1" fua=true
TRACE bb_nvme::dma: op="read" bytes=4096 offset=4096 device="0000:01:00.0/ns1" fua=false
TRACE bb_nvme::dma: op="write" bytes=4096 offset=4096 device="0000:01:00.0/ns1" fua=false
"#;

    #[test]
    fn writes_are_matched_by_device_block_and_order_even_if_split() {
        let mut entries = [write(2..3, 1, false), write(1..2, 1, false), write(1..2, 2, false)];
        mark(&mut entries, TRACE, "0000:01:00.0").unwrap();
        assert_eq!(entries, [write(2..3, 1, true), write(1..2, 1, true), write(1..2, 2, false)]);
    }

    #[test]
    fn a_write_that_was_not_traced_is_an_error() {
        assert!(mark(&mut [write(1..3, 1, false)], TRACE, "0000:02:00.0").is_err());
    }
}

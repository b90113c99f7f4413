//! Fuzzes the decoders of block store records and superblocks.

use bb_fuzz::{Target, crc_slot};
use bb_proto::{PartitionId, PgId, SessionId, Tick};

use super::allocator::BlockAddress;
use super::record::{
    PageRecord, decode_confirmed, decode_page, decode_record, encode_confirmed, encode_free,
    encode_page, encode_put, kind_name,
};
use super::superblock::for_fuzz;
use super::table::{BlockEntry, BlockKey, BlockState, CommitStatus, SizesLog2};

#[global_allocator]
static ALLOCATOR: bb_fuzz::Counting = bb_fuzz::Counting;

const DIR: &str = env!("CARGO_MANIFEST_DIR");

fn entry(sequence: u32, logs: SizesLog2) -> BlockEntry {
    let (slot, session, home) = (Tick(3), SessionId(9), PartitionId(2));
    let key = BlockKey { pg: PgId { slot, session, sequence, home }, index: 1 };
    let crcs: Vec<u32> = (0..1 << (logs.block - logs.chunk)).collect();
    let address = BlockAddress { chunk: 7, slot: 1 };
    let mut entry = BlockEntry::new(key, address, logs, crcs.as_slice().into());
    entry.commit_status = CommitStatus::Confirmed;
    entry.state = BlockState::Live;
    entry
}

fn run_record(bytes: &[u8]) -> bool {
    let _ = kind_name(bytes);
    let record = decode_record(bytes).is_ok_and(|record| {
        // A decoded record re-encodes to the same length.
        let again = match record {
            PageRecord::Put(entry) => encode_put(&entry),
            PageRecord::Free(keys) => encode_free(&keys),
        };
        again.len() == bytes.len()
    });
    let page = decode_page(bytes).is_ok_and(|entries| {
        assert_eq!(encode_page(entries.iter()).len(), bytes.len());
        true
    });
    record || page || decode_confirmed(bytes).is_ok()
}

#[test]
fn fuzz_block_records() {
    let small = SizesLog2 { block: 12, chunk: 12 };
    let large = SizesLog2 { block: 18, chunk: 14 };
    let put = encode_put(&entry(1, large));
    let mut newer = put.clone();
    newer[0] = 2;
    let page = encode_page([entry(1, small), entry(2, large)].iter());
    Target {
        name: "block-records",
        crate_dir: DIR,
        seeds: vec![
            ("good-put", put),
            ("good-free", encode_free(&[entry(1, small).key(), entry(2, small).key()])),
            ("good-confirmed", encode_confirmed(Tick(6))),
            ("good-page", page),
            ("bad-newer", newer),
        ],
        // The records have no checksum of their own. The log's checksum covers them.
        repair: None,
        memory_bytes_max: (8 << 10, 16),
        run: &run_record,
    }
    .check();
}

#[test]
fn fuzz_device_superblocks() {
    Target {
        name: "device-superblocks",
        crate_dir: DIR,
        seeds: vec![("good-64-mib", for_fuzz::example()), ("bad-zeros", vec![0; 100])],
        repair: Some(&|bytes| {
            if let Some(wire) = bytes.get_mut(..for_fuzz::BYTES) {
                let checksum = |all: &[u8]| bb_erasure::crc32c(&all[..for_fuzz::BYTES - 4]);
                crc_slot(wire, for_fuzz::BYTES - 4, checksum);
            }
        }),
        memory_bytes_max: (4096, 1),
        run: &for_fuzz::accepts,
    }
    .check();
}

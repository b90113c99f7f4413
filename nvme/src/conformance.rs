//! The conformance tests for providers of [`Device`](crate::Device). Each function panics if the
//! provider violates the contract. Every provider's tests call [`run_all`] on a device without
//! faults.

use std::time::Duration;

use bb_runtime::{Buf, BufPool, JoinHandle, Rt};

use crate::device::{BLOCK_BYTES, DeviceError, DeviceRef, DeviceStats, Durability, OpStats};

/// The smallest device that the tests support, in bytes.
pub const CAPACITY_BYTES_MIN: u64 = 16 << 20;

/// The smallest buffer pool that the tests support, in bytes.
pub const POOL_BYTES_MIN: usize = 8 << 20;

const BLOCK_LEN: usize = 4096;

/// A device under test. The tests overwrite its contents.
#[derive(Clone)]
pub struct Subject {
    /// The runtime that the device runs on.
    pub rt: Rt,
    /// A pool of at least [`POOL_BYTES_MIN`] with no other user.
    pub pool: BufPool,
    /// A device of at least [`CAPACITY_BYTES_MIN`] with no other user.
    pub device: DeviceRef,
}

/// Runs all conformance tests.
pub async fn run_all(subject: &Subject) {
    info_reports_a_usable_capacity(subject).await;
    reads_return_written_data(subject).await;
    invalid_ranges_are_rejected_without_effect(subject).await;
    concurrent_operations_all_succeed(subject).await;
    concurrent_flushes_all_complete(subject).await;
    abandoned_write_still_completes(subject).await;
    unmapped_range_can_be_rewritten(subject).await;
    statistics_add_up(subject).await;
}

impl Subject {
    /// A buffer in which each 8-byte word encodes its position and `tag`.
    async fn pattern(&self, len: usize, tag: u64) -> Buf {
        let mut buf = self.pool.alloc(len).await;
        for (at, word) in buf.as_chunks_mut::<8>().0.iter_mut().enumerate() {
            let value = (tag << 32 | at as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15);
            word.copy_from_slice(&value.to_le_bytes());
        }
        buf.freeze()
    }

    async fn write(&self, offset: u64, buf: &Buf, durability: Durability) {
        let written = self.device.write(offset, buf.clone(), durability).await;
        written.expect("a write within the device succeeds");
    }

    async fn read(&self, offset: u64, len: usize) -> Buf {
        let buf = self.pool.alloc(len).await;
        let buf = self.device.read(offset, buf).await;
        buf.expect("a read within the device succeeds").freeze()
    }

    async fn assert_reads(&self, offset: u64, expected: &Buf) {
        let got = self.read(offset, expected.len()).await;
        let differs = got.iter().zip(expected.iter()).position(|(got, want)| got != want);
        assert_eq!(differs, None, "at {offset}: first byte that differs");
    }
}

/// The capacity is a whole number of blocks, and the name is not empty.
pub async fn info_reports_a_usable_capacity(subject: &Subject) {
    let info = subject.device.info();
    assert!(info.capacity_bytes >= CAPACITY_BYTES_MIN, "the device is too small for the tests");
    assert!(info.capacity_bytes.is_multiple_of(BLOCK_BYTES));
    assert!(!info.name.is_empty());
}

/// Reads return the written data. Covers several sizes, the first and last block, both durability
/// modes, a buffer slice and an overwrite.
pub async fn reads_return_written_data(subject: &Subject) {
    let capacity = subject.device.info().capacity_bytes;
    for (tag, blocks) in [1_usize, 2, 3, 16, 255, 256].into_iter().enumerate() {
        let buf = subject.pattern(blocks * BLOCK_LEN, tag as u64).await;
        let len = buf.len() as u64;
        let durability = if tag % 2 == 0 { Durability::Cached } else { Durability::Durable };
        for offset in [0, 5 * BLOCK_BYTES, capacity - len] {
            subject.write(offset, &buf, durability).await;
            subject.assert_reads(offset, &buf).await;
        }
    }
    let whole = subject.pattern(4 * BLOCK_LEN, 77).await;
    subject.write(0, &whole, Durability::Cached).await;
    let slice = subject.pattern(4 * BLOCK_LEN, 78).await.slice(BLOCK_LEN..3 * BLOCK_LEN);
    subject.write(BLOCK_BYTES, &slice, Durability::Durable).await;
    subject.device.flush().await.expect("flushes");
    subject.assert_reads(0, &whole.slice(..BLOCK_LEN)).await;
    subject.assert_reads(BLOCK_BYTES, &slice).await;
    subject.assert_reads(3 * BLOCK_BYTES, &whole.slice(3 * BLOCK_LEN..)).await;
}

/// A misaligned, empty, out-of-bounds or overflowing range fails. It writes nothing and is not
/// counted in the statistics.
pub async fn invalid_ranges_are_rejected_without_effect(subject: &Subject) {
    let device = &subject.device;
    let capacity = device.info().capacity_bytes;
    let before = subject.pattern(2 * BLOCK_LEN, 1).await;
    let last = capacity - 2 * BLOCK_BYTES;
    for offset in [0, last] {
        subject.write(offset, &before, Durability::Cached).await;
    }
    let counted = device.stats();
    let other = subject.pattern(3 * BLOCK_LEN, 2).await;
    let block = other.slice(..BLOCK_LEN);
    let wrong = [
        (1, block.clone()),
        (512, block.clone()),
        (0, other.slice(..100)),
        (0, other.slice(..BLOCK_LEN + 512)),
        (0, other.slice(..0)),
        (0, other.slice(512..512 + BLOCK_LEN)),
        (last, other.clone()),
        (capacity, block.clone()),
        (u64::MAX - 4095, block),
    ];
    for (offset, buf) in wrong {
        let len = buf.len() as u64;
        let expected = Err(DeviceError::Range { offset, len });
        assert_eq!(device.write(offset, buf.clone(), Durability::Durable).await, expected);
        // A fresh buffer is always aligned, so the misaligned buffer applies only to writes.
        if (buf.as_ptr() as usize).is_multiple_of(BLOCK_LEN) {
            let target = subject.pool.alloc(buf.len()).await;
            let read = device.read(offset, target).await.map(drop);
            assert_eq!(read, expected);
            assert_eq!(device.unmap(offset, len).await, expected);
        }
    }
    assert_eq!(device.stats(), counted, "invalid ranges are not counted");
    for offset in [0, last] {
        subject.assert_reads(offset, &before).await;
    }
}

/// 64 concurrent writes with a flush, and then 64 concurrent reads, all succeed with the right
/// data.
pub async fn concurrent_operations_all_succeed(subject: &Subject) {
    let lens = |i: u64| BLOCK_LEN << (i % 4);
    let offset_of = |i: u64| i * 8 * BLOCK_BYTES;
    for round in 0..3_u64 {
        let mut writes = Vec::new();
        for i in 0..64_u64 {
            let buf = subject.pattern(lens(i), round << 8 | i).await;
            let durability = if i % 16 == 3 { Durability::Durable } else { Durability::Cached };
            writes.push(subject.device.write(offset_of(i), buf, durability));
        }
        let flush = subject.device.flush();
        for write in writes {
            write.await.expect("writes");
        }
        flush.await.expect("flushes");
        let mut reads = Vec::new();
        for i in 0..64_u64 {
            let buf = subject.pool.alloc(lens(i)).await;
            reads.push(subject.device.read(offset_of(i), buf));
        }
        // Completions can be awaited in any order.
        for (i, read) in reads.into_iter().enumerate().rev() {
            let expected = subject.pattern(lens(i as u64), round << 8 | i as u64).await;
            assert_eq!(read.await.expect("reads")[..], expected[..], "operation {i}");
        }
    }
}

/// Every flush call completes, even if it arrives during another flush or other callers drop
/// theirs. The provider issues at most one flush per call.
pub async fn concurrent_flushes_all_complete(subject: &Subject) {
    let before = subject.device.stats().flush;
    let buf = subject.pattern(BLOCK_LEN, 5).await;
    let tasks: Vec<JoinHandle<()>> = (0..32_u64)
        .map(|i| {
            let (subject, buf) = (subject.clone(), buf.clone());
            subject.rt.clone().spawn(async move {
                subject.write(i * BLOCK_BYTES, &buf, Durability::Cached).await;
                drop(subject.device.flush());
                subject.device.flush().await.expect("flushes");
            })
        })
        .collect();
    for task in tasks {
        task.await.expect("no task is aborted");
    }
    drop(buf);
    drain(subject).await;
    let after = subject.device.stats().flush;
    let flushes = after.count - before.count;
    // The tasks make 64 calls, and `drain` makes one.
    assert!((1..=65).contains(&flushes), "{flushes} flushes for 65 calls");
    assert_eq!(after.errors, before.errors);
}

/// A write whose future is dropped still completes, and its buffer returns to the pool.
pub async fn abandoned_write_still_completes(subject: &Subject) {
    let offset = 64 * BLOCK_BYTES;
    let zeros = subject.pool.try_alloc_zeroed(BLOCK_LEN).expect("a free buffer").freeze();
    subject.write(offset, &zeros, Durability::Cached).await;
    drop(zeros);
    let buf = subject.pattern(BLOCK_LEN, 6).await;
    let expected = buf.to_vec();
    drop(subject.device.write(offset, buf, Durability::Cached));
    drop(subject.device.read(offset, subject.pool.alloc(BLOCK_LEN).await));
    drain(subject).await;
    assert_eq!(subject.read(offset, BLOCK_LEN).await[..], expected[..]);
}

/// An unmap preserves the adjacent data, and the range can be written again.
pub async fn unmapped_range_can_be_rewritten(subject: &Subject) {
    let old = subject.pattern(16 * BLOCK_LEN, 8).await;
    subject.write(0, &old, Durability::Durable).await;
    subject.device.unmap(4 * BLOCK_BYTES, 8 * BLOCK_BYTES).await.expect("unmaps");
    subject.assert_reads(0, &old.slice(..4 * BLOCK_LEN)).await;
    subject.assert_reads(12 * BLOCK_BYTES, &old.slice(12 * BLOCK_LEN..)).await;
    // The contents are undefined, but the read must succeed.
    subject.read(4 * BLOCK_BYTES, 8 * BLOCK_LEN).await;
    let new = subject.pattern(2 * BLOCK_LEN, 9).await;
    subject.write(5 * BLOCK_BYTES, &new, Durability::Durable).await;
    subject.assert_reads(5 * BLOCK_BYTES, &new).await;
    subject.device.flush().await.expect("flushes");
}

/// The operation counts, byte counts and latency histogram match the operations issued.
pub async fn statistics_add_up(subject: &Subject) {
    drain(subject).await;
    let before = subject.device.stats();
    let buf = subject.pattern(3 * BLOCK_LEN, 10).await;
    for i in 0..7 {
        subject.write(i * 4 * BLOCK_BYTES, &buf, Durability::Cached).await;
    }
    subject.write(7 * 4 * BLOCK_BYTES, &buf, Durability::Durable).await;
    for i in 0..5 {
        subject.read(i * 4 * BLOCK_BYTES, 2 * BLOCK_LEN).await;
    }
    subject.device.unmap(0, 4 * BLOCK_BYTES).await.expect("unmaps");
    subject.device.flush().await.expect("flushes");
    subject.device.flush().await.expect("flushes");
    let after = subject.device.stats();
    let done = |pick: fn(&DeviceStats) -> &OpStats| {
        let (after, before) = (pick(&after), pick(&before));
        let timed: u64 = after.latency_us_log2.iter().sum();
        assert_eq!(timed, after.count + after.errors, "each operation is timed once");
        assert_eq!(after.errors, before.errors);
        (after.count - before.count, after.bytes - before.bytes)
    };
    assert_eq!(done(|stats| &stats.write), (8, 24 * BLOCK_BYTES));
    assert_eq!(done(|stats| &stats.read), (5, 10 * BLOCK_BYTES));
    assert_eq!(done(|stats| &stats.unmap), (1, 4 * BLOCK_BYTES));
    assert_eq!(done(|stats| &stats.flush), (2, 0));
    assert_eq!(after.durable_writes - before.durable_writes, 1);
    assert_eq!(after.flushes() - before.flushes(), 3, "a durable write counts as a flush");
}

/// Waits for abandoned operations to finish: until their buffers are back in the pool and a later
/// flush has completed. The caller must hold no buffer.
async fn drain(subject: &Subject) {
    let mut waited_ms = 0;
    while subject.pool.stats().used_bytes > 0 {
        assert!(waited_ms < 10_000, "an operation keeps its buffer forever");
        subject.rt.sleep(Duration::from_millis(5)).await;
        waited_ms += 5;
    }
    subject.device.flush().await.expect("flushes");
}

//! The effects of client options, as the servers see them.

use std::rc::Rc;

use crate::fake::Fake;
use bb_client::ClientOptions;
use bb_proto::Kind;
use bb_runtime::Executor;
use futures_util::future::join_all;

const RDWR_CREATE: i32 = libc::O_RDWR | libc::O_CREAT;
const BLOCK: usize = 100_000;
const BLOCKS: usize = 24;

/// The number of blocks written to device 0, which reports that it is overloaded, rather than to
/// device 1.
fn blocks_of_the_loaded_device(deterministic: Option<bool>, map_setting: bool) -> usize {
    let executor = Executor::simulated(7);
    let rt = executor.rt();
    let fake = Fake::over(&rt, 1, 2);
    {
        let mut map = fake.map.borrow_mut();
        (map.data, map.parity, map.deterministic) = (1, 0, map_setting);
    }
    fake.loads.borrow_mut().insert(0, 1_000);
    let on = fake.clone();
    executor.block_on(async move {
        let options = ClientOptions { deterministic, ..ClientOptions::default() };
        let client = fake.client(options).await;
        let file = client.open(b"/f", RDWR_CREATE, 0o644).await.expect("opens");
        for block in 0..BLOCKS {
            let at = (block * BLOCK) as u64;
            assert_eq!(file.pwrite(&[7; BLOCK], at).await.expect("writes"), BLOCK);
            file.fsync().await.expect("durable");
        }
        file.close().await.expect("closes");
    });
    let state = on.state.borrow();
    assert!(state.blocks.len() >= BLOCKS);
    state.blocks.keys().filter(|(device, ..)| *device == 0).count()
}

#[test]
fn placement_follows_the_client_option_or_else_the_map() {
    for (wanted, map_setting) in [(Some(false), true), (Some(false), false), (None, false)] {
        let loaded = blocks_of_the_loaded_device(wanted, map_setting);
        assert!(
            loaded <= 2,
            "{wanted:?}, {map_setting}: {loaded}, only before the first load report"
        );
    }
    for (wanted, map_setting) in [(Some(true), false), (Some(true), true), (None, true)] {
        let loaded = blocks_of_the_loaded_device(wanted, map_setting);
        assert!((5..=BLOCKS - 5).contains(&loaded), "{wanted:?}, {map_setting}: {loaded}");
    }
}

/// Creates the file `/f` with `len` bytes of value 7.
async fn write_sevens(fake: &Rc<Fake>, len: usize) {
    let writer = fake.client(ClientOptions::default()).await;
    let file = writer.open(b"/f", RDWR_CREATE, 0o644).await.expect("opens");
    file.pwrite(&vec![7; len], 0).await.expect("writes");
    file.close().await.expect("closes");
}

/// Reads a file sequentially. Returns the number of prefetched segments and of block requests.
fn reading_in_order(read_ahead_bytes: u64) -> (u64, u32) {
    let executor = Executor::simulated(8);
    let rt = executor.rt();
    let fake: Rc<Fake> = Fake::new(&rt);
    executor.block_on(async move {
        const LEN: usize = 4 << 20;
        write_sevens(&fake, LEN).await;
        let options = ClientOptions { read_ahead_bytes, ..ClientOptions::default() };
        let reader = fake.client(options).await;
        let file = reader.open(b"/f", libc::O_RDONLY, 0).await.expect("opens");
        let mut out = vec![0; 32 << 10];
        for at in (0..LEN as u64).step_by(out.len()) {
            assert_eq!(file.pread(&mut out, at).await.expect("reads"), out.len());
        }
        file.close().await.expect("closes");
        let gets = fake.state.borrow().served.get(&Kind::GetBlock).copied();
        (reader.counters().read_ahead, gets.unwrap_or(0))
    })
}

#[test]
fn reads_fetch_only_their_range_without_readahead() {
    let (none, single) = reading_in_order(0);
    assert_eq!(none, 0);
    assert!(single >= 128, "{single} requests for 128 reads");
    let (ahead, fewer) = reading_in_order(8 << 20);
    assert!(ahead > 0 && fewer < single / 2, "{ahead} segments, {fewer} requests");
}

/// Reads a 4 MiB file sequentially twice. Returns the number of block requests after each pass, and
/// the peak cache size.
fn reading_twice(read_cache_bytes: u64) -> (u64, u64, u64) {
    let executor = Executor::simulated(10);
    let rt = executor.rt();
    let fake: Rc<Fake> = Fake::new(&rt);
    executor.block_on(async move {
        const LEN: usize = 4 << 20;
        write_sevens(&fake, LEN).await;
        let options =
            ClientOptions { read_cache_bytes, read_ahead_bytes: 1 << 20, ..Default::default() };
        let reader = fake.client(options).await;
        let file = reader.open(b"/f", libc::O_RDONLY, 0).await.expect("opens");
        let mut out = vec![0; 50_000];
        let mut gets = Vec::new();
        for _ in 0..2 {
            for at in (0..LEN as u64).step_by(out.len()) {
                assert!(file.pread(&mut out, at).await.expect("reads") > 0);
                assert!(out.iter().all(|b| *b == 7));
            }
            gets.push(reader.counters().gets);
        }
        file.close().await.expect("closes");
        (gets[0], gets[1], reader.counters().kept_bytes_max)
    })
}

#[test]
fn file_larger_than_the_cache_streams_each_segment_once() {
    let (once, twice, cached) = reading_twice(3 << 20);
    assert!((16..=18).contains(&once), "{once} requests for 16 segments");
    assert!((32..=36).contains(&twice), "{twice} requests for 32 segments");
    assert!(cached < 2 << 20, "{cached} bytes, of which a window of 1 MiB is wanted");
    let (once, twice, cached) = reading_twice(8 << 20);
    assert!(once <= 18 && twice == once, "{once} and {twice} requests: the file is cached");
    assert!(cached >= 4 << 20, "{cached}");
}

/// The number of map lookups for 32 KiB reads at these positions.
fn lookups(positions: impl Iterator<Item = u64>) -> u32 {
    let executor = Executor::simulated(11);
    let rt = executor.rt();
    let fake: Rc<Fake> = Fake::new(&rt);
    executor.block_on(async move {
        write_sevens(&fake, 4 << 20).await;
        let options = ClientOptions { map_piece_bytes: 64 << 10, ..ClientOptions::default() };
        let reader = fake.client(options).await;
        let file = reader.open(b"/f", libc::O_RDONLY, 0).await.expect("opens");
        let mut out = vec![0; 32 << 10];
        for position in positions {
            assert_eq!(file.pread(&mut out, position << 15).await.expect("reads"), out.len());
            assert!(out.iter().all(|byte| *byte == 7));
        }
        file.close().await.expect("closes");
        fake.state.borrow().served.get(&Kind::Lookup).copied().unwrap_or(0)
    })
}

#[test]
fn sequential_reads_look_up_regions_and_random_reads_pages() {
    let in_order = lookups(0..128);
    // The count depends on the order of the replies.
    assert!(in_order <= 2 * 4, "{in_order} lookups for four regions");
    let anywhere = lookups((0..128_u8).map(|n| u64::from(n.reverse_bits() >> 1)));
    assert!((64..=70).contains(&anywhere), "{anywhere} lookups for 64 pages");
}

#[test]
fn concurrent_lookups_of_a_page_are_coalesced() {
    let executor = Executor::simulated(12);
    let rt = executor.rt();
    let fake: Rc<Fake> = Fake::new(&rt);
    executor.block_on(async move {
        write_sevens(&fake, 4 << 20).await;
        let reader = fake.client(ClientOptions::default()).await;
        let file = reader.open(b"/f", libc::O_RDONLY, 0).await.expect("opens");
        // Read three regions backwards, so that there is no readahead.
        let reads = (0..24_u64).rev().map(|n| {
            let file = &file;
            async move {
                let mut out = vec![0; 4096];
                assert_eq!(file.pread(&mut out, n << 17).await.expect("reads"), out.len());
                assert!(out.iter().all(|byte| *byte == 7));
            }
        });
        join_all(reads).await;
        // The first two reads look up only their own bytes.
        assert_eq!(fake.state.borrow().served.get(&Kind::Lookup), Some(&(2 + 3)));
        file.close().await.expect("closes");
    });
}

const RECORD: usize = 47_008;
const RECORDS: usize = 384;

/// Two clients write alternating records of a file, and a third reads them in `order`. Returns the
/// reader's number of block requests.
fn reading_records(order: impl Iterator<Item = usize> + 'static) -> u64 {
    let executor = Executor::simulated(9);
    let rt = executor.rt();
    let fake: Rc<Fake> = Fake::new(&rt);
    executor.block_on(async move {
        for writer in 0..2 {
            let client = fake.client(ClientOptions::default()).await;
            let file = client.open(b"/f", RDWR_CREATE, 0o644).await.expect("opens");
            for record in (writer..RECORDS).step_by(2) {
                let byte = u8::try_from(record % 251).expect("small");
                let at = (record * RECORD) as u64;
                assert_eq!(file.pwrite(&[byte; RECORD], at).await.expect("writes"), RECORD);
            }
            file.close().await.expect("closes");
        }
        let reader = fake.client(ClientOptions::default()).await;
        let file = reader.open(b"/f", libc::O_RDONLY, 0).await.expect("opens");
        let mut out = vec![0; RECORD];
        for record in order {
            let at = (record * RECORD) as u64;
            assert_eq!(file.pread(&mut out, at).await.expect("reads"), RECORD);
            let byte = u8::try_from(record % 251).expect("small");
            assert!(out.iter().all(|b| *b == byte), "record {record}");
        }
        file.close().await.expect("closes");
        reader.counters().gets
    })
}

/// The number of requests for this many records in 256 KiB segments, plus a few for the reads
/// before the pattern is detected.
const fn in_segments(records: usize) -> u64 {
    ((records * RECORD).div_ceil(256 << 10) + 16) as u64
}

#[test]
fn strided_records_of_one_writer_are_fetched_in_segments() {
    let gets = reading_records((0..RECORDS).step_by(2));
    assert!(gets <= in_segments(RECORDS / 2), "{gets} requests");
}

#[test]
fn records_in_write_order_are_fetched_in_segments() {
    // Some records are skipped, so no stride lasts and each gap restarts the detection.
    let gets = reading_records((0..RECORDS).filter(|record| record % 2 == 0 && record % 7 != 6));
    assert!(gets <= in_segments(RECORDS / 2) + 64, "{gets} requests");
}

#[test]
fn noncontiguous_records_are_fetched_with_vectored_reads() {
    let reads = (RECORDS / 8) as u64;
    let gets = reading_records((0..RECORDS).step_by(8));
    assert!(gets <= reads * 3 / 4, "{gets} requests for {reads} reads");
}

/// The fake ignores the records of a lookup.
#[test]
fn sparse_reader_may_change_its_records() {
    let order = || [1, 0, 7].into_iter().flat_map(|first| (first..RECORDS).step_by(20));
    assert!(reading_records(order()) <= 2 * order().count() as u64);
}

#[test]
fn mount_point_is_unknown_if_the_server_reports_none() {
    let executor = Executor::simulated(7);
    let fake = Fake::over(&executor.rt(), 1, 2);
    let client = executor.block_on(async move { fake.client(ClientOptions::default()).await });
    assert_eq!(client.mount_point(), None);
}

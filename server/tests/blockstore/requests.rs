//! Tests of put, get and free requests.

use std::rc::Rc;
use std::time::Duration;

use bb_commitlog::Class;
use bb_nvme::Device;
use bb_nvme::FaultKind;
use bb_proto::{
    Code, Failure, GetBlock, GetBlockReply, Header, Incarnation, Kind, Rights, ServiceClass,
    SessionId,
};
use bb_server::blockstore::{DEVICE_PAGE, TableCost};
use bb_server::context::Stream;
use bb_server::membership::{LocalState, LocalStore};
use bb_transport::{Incoming, Peer, Role};
use futures_util::future::join;

use crate::world::{DEVICE, Process, capability, content, formatted, key, pg, put_of};

#[test]
fn a_block_reads_back_whole_and_in_parts_until_it_is_freed() {
    formatted(1, 8, |world| async move {
        let process = world.start().await;
        let block = key(1, 2);
        process.put(block, 16).await.unwrap();
        assert_eq!(process.get(block, 16).await, Ok(content(block, 16)));
        let part = process.get_chunks(block, 3, 2).await.unwrap();
        assert_eq!(part, content(block, 16)[3 << 12..5 << 12]);
        process.free(block).await.unwrap();
        assert_eq!(process.get(block, 16).await.unwrap_err().kind(), Code::Stale);
        process.free(block).await.unwrap();
        assert_eq!(process.store.status().used_bytes, 0);
    });
}

#[test]
fn put_is_idempotent() {
    formatted(2, 8, |world| async move {
        let process = Rc::new(world.start().await);
        let block = key(1, 0);
        let both: Vec<_> = (0..2)
            .map(|_| {
                let process = process.clone();
                world.rt.spawn(async move { process.put(block, 14).await })
            })
            .collect();
        for put in both {
            assert_eq!(put.await, Ok(Ok(())));
        }
        process.put(block, 14).await.unwrap();
        assert_eq!(process.store.status().used_bytes, 1 << 14);
        let other = put_of(key(9, 9), 14, 12);
        let mismatched = bb_proto::PutBlock { pg: block.pg, index: block.index, ..other };
        let payload = process.payload(&content(key(9, 9), 14)).await;
        let reply = process.store.handle_put(mismatched, payload, ServiceClass::Client).await;
        assert_eq!(reply.unwrap_err().kind(), Code::Invalid);
        assert_eq!(process.get(block, 14).await, Ok(content(block, 14)));
    });
}

#[test]
fn corrupt_payload_changes_nothing() {
    formatted(3, 8, |world| async move {
        let process = world.start().await;
        let block = key(1, 0);
        let mut bytes = content(block, 15);
        bytes[20_000] ^= 1;
        let payload = process.payload(&bytes).await;
        let put = put_of(block, 15, 12);
        let reply = process.store.handle_put(put, payload, ServiceClass::Client).await;
        assert_eq!(reply.unwrap_err().kind(), Code::Corrupt);
        assert_eq!(process.store.status().used_bytes, 0);
        process.put(block, 15).await.unwrap();
    });
}

#[test]
fn invariant_17_unauthorized_and_invalid_requests_are_rejected() {
    formatted(4, 8, |world| async move {
        let process = world.start().await;
        let block = key(1, 0);
        let attempt = async |change: &dyn Fn(&mut bb_proto::PutBlock)| {
            let mut put = put_of(block, 12, 12);
            change(&mut put);
            let payload = process.payload(&content(block, 12)).await;
            let reply = process.store.handle_put(put, payload, ServiceClass::Client).await;
            reply.unwrap_err()
        };
        assert_eq!(attempt(&|p| p.capability.rights = Rights::READ).await.kind(), Code::Denied);
        let other = |p: &mut bb_proto::PutBlock| p.capability.session = SessionId(8);
        assert_eq!(attempt(&other).await.kind(), Code::Denied);
        let ahead = attempt(&|p| p.pg = pg(101, 1)).await;
        assert_eq!((ahead.kind(), ahead.value), (Code::SlotAhead, 100));
        assert_eq!(attempt(&|p| p.block_log2 = 13).await.kind(), Code::Invalid);
        process.put(block, 14).await.unwrap();
        let get = GetBlock {
            pg: block.pg,
            capability: capability(),
            index: 0,
            chunk_log2: 12,
            chunk_first: 0,
            chunk_count: 1,
            extra_runs: Vec::new(),
            pages: 0..0,
        };
        let attempt =
            async |get: GetBlock| process.store.handle_get(&get).await.err().unwrap().kind();
        assert_eq!(attempt(GetBlock { chunk_log2: 13, ..get.clone() }).await, Code::Invalid);
        assert_eq!(
            attempt(GetBlock { chunk_first: 3, chunk_count: 2, ..get.clone() }).await,
            Code::Invalid
        );
        let beyond = GetBlock { extra_runs: vec![(2, 1), (4, 1)], ..get.clone() };
        assert_eq!(attempt(beyond).await, Code::Invalid);
        assert_eq!(attempt(GetBlock { index: 1, ..get.clone() }).await, Code::Stale);
        let mut cannot = get;
        cannot.capability.rights = Rights::WRITE;
        assert_eq!(attempt(cannot).await, Code::Denied);
    });
}

#[test]
fn non_contiguous_chunks_are_returned_in_order() {
    formatted(4, 8, |world| async move {
        let process = world.start().await;
        let block = key(1, 0);
        process.put(block, 16).await.unwrap();
        let get = GetBlock {
            pg: block.pg,
            capability: capability(),
            index: 0,
            chunk_log2: 12,
            chunk_first: 1,
            chunk_count: 2,
            extra_runs: vec![(5, 1), (6, 3), (15, 1)],
            pages: 0..0,
        };
        let get = GetBlock::decode(&get.encode()).expect("well formed");
        let reply = process.store.handle_get(&get).await.unwrap();
        let bytes: Vec<u8> = reply.payload.iter().flat_map(|buf| buf.to_vec()).collect();
        let all = content(block, 16);
        let wanted: Vec<u8> =
            get.runs().flat_map(|run| all[run.start << 12..run.end << 12].to_vec()).collect();
        assert!(bytes == wanted && bytes.len() == 7 << 12);
        let crcs = GetBlockReply::decode(&reply.body).unwrap().chunk_crcs;
        assert_eq!(crcs, bytes.chunks(4096).map(bb_erasure::crc32c).collect::<Vec<_>>());
        for more in [vec![(0, 1)], vec![(2, 1)], vec![(5, 0)], vec![(6, 1), (5, 1)]] {
            let body = GetBlock { extra_runs: more.clone(), ..get.clone() }.encode();
            assert!(GetBlock::decode(&body).is_err(), "{more:?} is unsorted or empty");
        }
    });
}

/// Requests every second run of three chunks of a 16-chunk block, starting with the first or second
/// run.
fn every_other(block: bb_server::blockstore::BlockKey, odd: bool) -> GetBlock {
    let mut runs = (u16::from(odd)..6).step_by(2).map(|n| (3 * n, 3.min(16 - 3 * n)));
    let (chunk_first, chunk_count) = runs.next().unwrap();
    GetBlock {
        pg: block.pg,
        capability: capability(),
        index: 0,
        chunk_log2: 12,
        chunk_first,
        chunk_count,
        extra_runs: runs.collect(),
        pages: 0..0,
    }
}

#[test]
fn interleaved_reads_are_coalesced() {
    formatted(5, 8, |world| async move {
        let process = Rc::new(world.start().await);
        for n in 1..=40 {
            process.put(key(n, 0), 16).await.unwrap();
        }
        let device = process.device.clone();
        let device_read = || device.stats().read.bytes;
        let (used, read) = (process.pool.stats().used_bytes, device_read());
        let read_all = |odd: bool, blocks: std::ops::RangeInclusive<u32>| {
            let process = process.clone();
            world.rt.spawn(async move {
                for n in blocks {
                    let get = every_other(key(n, 0), odd);
                    let reply = process.store.handle_get(&get).await.unwrap();
                    let bytes: Vec<u8> = reply.payload.iter().flat_map(|b| b.to_vec()).collect();
                    let all = content(key(n, 0), 16);
                    let wanted = get.runs().flat_map(|run| &all[run.start << 12..run.end << 12]);
                    assert!(bytes.iter().eq(wanted), "block {n}");
                    let crcs = GetBlockReply::decode(&reply.body).unwrap().chunk_crcs;
                    assert!(bytes.chunks(4096).map(bb_erasure::crc32c).eq(crcs));
                }
            })
        };
        // A single reader causes only its own ranges to be read, however long it continues.
        read_all(false, 1..=20).await.unwrap();
        assert_eq!(device_read() - read, 20 * (9 << 12));
        // With two interleaved readers, each block is read once, whole.
        let read = device_read();
        let (one, other) = (read_all(false, 21..=40), read_all(true, 21..=40));
        one.await.unwrap();
        other.await.unwrap();
        assert_eq!(device_read() - read, 20 << 16);
        // After one reader stops, the wasted reads are bounded and their memory is released.
        let read = device_read();
        read_all(false, 1..=40).await.unwrap();
        assert_eq!(device_read() - read, 16 * (16 << 12) + 24 * (9 << 12));
        world.rt.sleep(Duration::from_millis(200)).await;
        assert_eq!(process.pool.stats().used_bytes, used);
        // A freed block is not served, even if it is still cached.
        read_all(true, 1..=1).await.unwrap();
        process.free(key(1, 0)).await.unwrap();
        let rejected = process.store.handle_get(&every_other(key(1, 0), false)).await;
        assert_eq!(rejected.err().unwrap().kind(), Code::Stale);
    });
}

#[test]
fn page_read_fetches_only_its_pages_with_the_original_crc() {
    formatted(6, 8, |world| async move {
        let process = world.start().await;
        let block = key(1, 0);
        let all = content(block, 16);
        let payload = process.payload(&all).await;
        let put = put_of(block, 16, 14);
        process.store.handle_put(put, payload, ServiceClass::Client).await.unwrap();
        let get = GetBlock {
            pg: block.pg,
            capability: capability(),
            index: 0,
            chunk_log2: 14,
            chunk_first: 2,
            chunk_count: 1,
            extra_runs: Vec::new(),
            pages: 1..3,
        };
        let get = GetBlock::decode(&get.encode()).expect("well formed");
        let from = (2 << 14) + (1 << 12);
        // Returns how many bytes the device read for the request.
        let read = async |process: &Process| {
            let before = process.store.status().read_bytes;
            let reply = process.store.handle_get(&get).await?;
            let bytes: Vec<u8> = reply.payload.iter().flat_map(|buf| buf.to_vec()).collect();
            // The CRC is that of the data as it was put, whatever was read.
            let crcs = GetBlockReply::decode(&reply.body).unwrap().chunk_crcs;
            let wanted = &all[from..from + (2 << 12)];
            assert_eq!(crcs, [bb_erasure::crc32c(wanted)]);
            let read = process.store.status().read_bytes - before;
            Ok::<_, Failure>((read, bytes == wanted))
        };
        assert_eq!(read(&process).await.unwrap(), (2 << 12, true));
        // After a restart only the whole chunk's CRC is known, until the chunk has been read once.
        world.kill(process);
        let process = world.start().await;
        assert_eq!(read(&process).await.unwrap(), (1 << 14, true));
        assert_eq!(read(&process).await.unwrap(), (2 << 12, true));
        let rot = |from: usize| {
            let matches_page = |at: &u64| world.data.peek(*at, 4096) == all[from..from + 4096];
            let at =
                world.data.blocks_in_use().into_iter().find(matches_page).expect("on the disk");
            world.data.flip_bit(at);
        };
        // Corruption in the preceding page does not matter unless the whole chunk must be read.
        rot(2 << 14);
        assert_eq!(read(&process).await.unwrap(), (2 << 12, true));
        // The reader detects corruption in the requested pages.
        rot(from);
        assert_eq!(read(&process).await.unwrap(), (2 << 12, false));
        rot(3 << 14);
        let unknown = GetBlock { chunk_first: 3, ..get.clone() };
        assert_eq!(process.store.handle_get(&unknown).await.err().unwrap().kind(), Code::Corrupt);
        for (first, end, chunk_count) in [(1, 1, 1), (2, 1, 1), (3, 5, 1), (1, 2, 2)] {
            let body = GetBlock { pages: first..end, chunk_count, ..get.clone() }.encode();
            let rejected = GetBlock::decode(&body).is_err();
            assert!(rejected, "pages {first} to {end} of {chunk_count} chunks");
        }
    });
}

#[test]
fn full_device_rejects_puts_but_serves_other_requests() {
    formatted(5, 8, |world| async move {
        let process = world.start().await;
        let mut held = Vec::new();
        for sequence in 0.. {
            match process.put(key(sequence, 0), 18).await {
                Ok(()) => held.push(key(sequence, 0)),
                Err(failure) => {
                    assert_eq!(failure.kind(), Code::NoSpace);
                    break;
                }
            }
        }
        assert_eq!(held.len(), 7 * 4, "all but the reserve");
        assert_eq!(process.store.load_report().free_mib, 0);
        process.put_as(key(900, 0), 20, ServiceClass::Reclaim).await.unwrap();
        for block in &held {
            assert_eq!(process.get(*block, 18).await, Ok(content(*block, 18)));
        }
        process.free(held[5]).await.unwrap();
        process.put(key(901, 0), 18).await.unwrap();
        let again = process.put(key(902, 0), 18).await;
        assert_eq!(again.unwrap_err().kind(), Code::NoSpace);
        world.cut_power(process);
        let process = world.start().await;
        assert_eq!(process.get(key(901, 0), 18).await, Ok(content(key(901, 0), 18)));
        assert_eq!(process.store.status().blocks, 29);
    });
}

#[test]
fn invariant_16_block_table_over_its_budget_rejects_client_puts() {
    formatted(5, 8, |world| async move {
        let process = world.start().await;
        let store = &process.store;
        let three = 3 * TableCost::of_block(1).memory_bytes;
        store.set_table_budget(store.table_cost().memory_bytes + three);
        for sequence in [0, 1, 2, 2] {
            process.put(key(sequence, 0), 12).await.unwrap();
        }
        assert_eq!(process.put(key(3, 0), 12).await.unwrap_err().kind(), Code::NoSpace);
        assert_eq!((store.load_report().free_mib, store.status().free_bytes), (0, Some(0)));
        process.free(key(0, 0)).await.unwrap();
        process.put(key(3, 0), 12).await.unwrap();
        process.put_as(key(4, 0), 12, ServiceClass::Reclaim).await.unwrap();
    });
}

#[test]
fn table_cost_matches_the_memory_and_the_snapshots_of_a_full_table() {
    const BLOCKS: u32 = 3000;
    for (block_log2, chunk_log2) in [(14_u8, 14_u8), (18, 16), (18, 14), (18, 12)] {
        let chunks = (u64::from(BLOCKS + 200) << block_log2) >> 20;
        formatted(5, chunks, |world| async move {
            let process = world.start().await;
            let (store, keys) = (&process.store, Vec::from_iter((0..BLOCKS).map(|n| key(n, 0))));
            for batch in keys.chunks(20) {
                store.prefill(batch, block_log2, chunk_log2).await.unwrap();
            }
            let (cost, each) =
                (store.table_cost(), TableCost::of_block(1 << (block_log2 - chunk_log2)));
            let empty = TableCost::of_device(chunks << 20).memory_bytes;
            assert_eq!(cost.memory_bytes, empty + u64::from(BLOCKS) * each.memory_bytes);
            let logged: usize =
                store.pages().filter_map(|page| store.snapshot(page)).map(|s| s.len()).sum();
            for (counted, real) in
                [(cost.memory_bytes, store.memory_bytes()), (cost.snapshot_bytes, logged)]
            {
                assert!((0.98..1.1).contains(&(counted as f64 / real as f64)), "{counted}, {real}");
            }
        });
    }
}

#[test]
fn invariant_17_client_cannot_claim_the_reserve_with_its_service_class() {
    formatted(5, 8, |world| async move {
        let process = world.start().await;
        for sequence in 0..7 {
            process.put(key(sequence, 0), 20).await.unwrap();
        }
        let put = async |role, class| {
            let block = key(900, 0);
            let request = Incoming {
                header: Header { fence: 1, ..Header::request(Kind::PutBlock, class) },
                body: put_of(block, 18, 12).encode(),
                payload: Some(process.payload(&content(block, 18)).await),
                peer: Rc::new(Peer::new(1, role, "writer".into())),
            };
            process.store.serve(request).await.map(drop).map_err(|failure| failure.kind())
        };
        for class in [ServiceClass::Control, ServiceClass::Replication, ServiceClass::Reclaim] {
            assert_eq!(put(Role::Client, class).await, Err(Code::NoSpace), "{class:?}");
        }
        assert_eq!(put(Role::Server, ServiceClass::Reclaim).await, Ok(()));
    });
}

#[test]
fn enospc_on_write_does_not_fail_the_device() {
    formatted(5, 8, |world| async move {
        let process = world.start().await;
        let notified = Rc::new(std::cell::Cell::new(false));
        let notified_2 = notified.clone();
        process.store.on_failure(move |_| notified_2.set(true));
        process.put(key(1, 0), 18).await.unwrap();
        let before = (process.store.status().blocks, process.store.status().used_bytes);
        for sequence in 2..6 {
            world.data.inject(FaultKind::NoSpace);
            // The put that is scheduled second waits for the other, and then succeeds.
            let puts = join(process.put(key(sequence, 0), 18), process.put(key(sequence, 0), 18));
            let (a, b) = puts.await;
            let (rejected, written) = if a.is_err() { (a, b) } else { (b, a) };
            assert_eq!(rejected.unwrap_err().kind(), Code::NoSpace);
            written.unwrap();
            process.free(key(sequence, 0)).await.unwrap();
            world.data.inject(FaultKind::NoSpace);
            let rejected = process.put(key(sequence, 1), 18).await.unwrap_err();
            assert_eq!(rejected.kind(), Code::NoSpace);
            assert_eq!(process.get(key(sequence, 1), 18).await.unwrap_err().kind(), Code::Stale);
        }
        assert!(!notified.get());
        let after = (process.store.status().blocks, process.store.status().used_bytes);
        assert_eq!(before, after);
        process.put(key(7, 0), 18).await.unwrap();
        world.cut_power(process);
        let process = world.start().await;
        // The rejected puts leave nothing behind and do not make recovery verify later blocks.
        assert_eq!((process.report.blocks, process.report.torn), (2, 0));
        assert!(process.report.checked <= 1, "{:?}", process.report);
        for sequence in [1, 7] {
            let block = key(sequence, 0);
            assert_eq!(process.get(block, 18).await, Ok(content(block, 18)));
        }
    });
}

#[test]
fn invariant_13_concurrent_puts_share_a_flush() {
    formatted(6, 24, |world| async move {
        let process = Rc::new(world.start().await);
        let before = process.flushes();
        process.put(key(1000, 0), 16).await.unwrap();
        assert_eq!(process.flushes(), before, "a durable write");
        let puts: Vec<_> = (0..64)
            .map(|sequence| {
                let process = process.clone();
                world.rt.spawn(async move {
                    process.put(key(sequence, 0), 16).await.unwrap();
                })
            })
            .collect();
        for put in puts {
            put.await.unwrap();
        }
        assert!(world.data.is_durable(0, world.data.capacity_bytes()));
        let flushes = process.flushes() - before;
        assert!((1..=16).contains(&flushes), "{flushes} flushes for 64 puts");
    });
}

#[test]
fn failed_flush_fails_the_device_permanently() {
    formatted(7, 8, |world| async move {
        let process = Rc::new(world.start().await);
        process.put(key(0, 0), 12).await.unwrap();
        let notified = Rc::new(std::cell::RefCell::new(Vec::new()));
        let notified_2 = notified.clone();
        process.store.on_failure(move |why| notified_2.borrow_mut().push(why.to_owned()));
        world.data.inject(FaultKind::FailedFlush);
        let puts: Vec<_> = (1..9)
            .map(|sequence| {
                let process = process.clone();
                world.rt.spawn(async move { process.put(key(sequence, 0), 14).await })
            })
            .collect();
        let mut failed = 0;
        for put in puts {
            if let Err(failure) = put.await.unwrap() {
                assert_eq!(failure.kind(), Code::DeviceFailed);
                failed += 1;
            }
        }
        assert!(failed > 0);
        assert_eq!(notified.borrow().len(), 1, "the callback runs once");
        let kinds = [
            process.put(key(20, 0), 12).await.unwrap_err().kind(),
            process.get(key(0, 0), 12).await.unwrap_err().kind(),
            process.free(key(0, 0)).await.unwrap_err().kind(),
        ];
        assert_eq!(kinds, [Code::DeviceFailed; 3]);
        assert!(!process.store.status().problem.is_empty());
        assert_eq!(
            (process.store.load_report().load, process.store.load_report().free_mib),
            (1000, 0)
        );
    });
}

#[test]
fn log_failure_does_not_fail_the_data_device() {
    formatted(7, 8, |world| async move {
        let process = Rc::new(world.start().await);
        process.put(key(0, 0), 12).await.unwrap();
        let notified = Rc::new(std::cell::Cell::new(false));
        let notified_2 = notified.clone();
        process.store.on_failure(move |_| notified_2.set(true));
        world.log.inject(FaultKind::WriteError);
        let puts: Vec<_> = (1..9)
            .map(|sequence| {
                let process = process.clone();
                world.rt.spawn(async move { process.put(key(sequence, 0), 14).await })
            })
            .collect();
        for put in puts {
            assert_eq!(put.await.unwrap().unwrap_err().kind(), Code::Busy);
        }
        // No device failure is reported, either to the cluster or to clients.
        assert!(!notified.get());
        let kinds = [
            process.put(key(20, 0), 12).await.unwrap_err().kind(),
            process.get(key(0, 0), 12).await.unwrap_err().kind(),
            process.free(key(0, 0)).await.unwrap_err().kind(),
        ];
        assert_eq!(kinds, [Code::Busy; 3]);
        assert!(!process.store.status().problem.is_empty());
        world.kill(Rc::into_inner(process).expect("its tasks have ended"));
        let process = world.start().await;
        assert_eq!(process.get(key(0, 0), 12).await, Ok(content(key(0, 0), 12)));
        process.put(key(1, 0), 14).await.unwrap();
    });
}

#[test]
fn medium_error_affects_only_one_block() {
    formatted(8, 8, |world| async move {
        let process = world.start().await;
        process.put(key(1, 0), 12).await.unwrap();
        process.put(key(2, 0), 12).await.unwrap();
        world.data.break_block(1 << 20);
        let failure = process.get(key(1, 0), 12).await.unwrap_err();
        assert_eq!(failure.kind(), Code::DeviceFailed);
        assert_eq!(process.get(key(2, 0), 12).await, Ok(content(key(2, 0), 12)));
        assert_eq!(process.store.problem(), None);
    });
}

#[test]
fn bit_rot_is_returned_with_the_original_checksum() {
    formatted(9, 8, |world| async move {
        let process = world.start().await;
        let block = key(1, 0);
        process.put(block, 12).await.unwrap();
        world.data.flip_bit(1 << 20);
        let get = GetBlock {
            pg: block.pg,
            capability: capability(),
            index: 0,
            chunk_log2: 12,
            chunk_first: 0,
            chunk_count: 1,
            extra_runs: Vec::new(),
            pages: 0..0,
        };
        let reply = process.store.handle_get(&get).await.unwrap();
        let crcs = bb_proto::GetBlockReply::decode(&reply.body).unwrap().chunk_crcs;
        assert_eq!(crcs, put_of(block, 12, 12).chunk_crcs);
        assert_ne!(bb_erasure::crc32c(&reply.payload[0]), crcs[0]);
    });
}

#[test]
fn invariant_4_space_is_not_reused_while_it_is_read() {
    formatted(10, 2, |world| async move {
        let process = Rc::new(world.start().await);
        // Clients can use one chunk, and this block fills it.
        let block = key(1, 0);
        process.put(block, 20).await.unwrap();
        world.data.stall();
        let reader = process.clone();
        let reading = world.rt.spawn(async move { reader.get(block, 20).await });
        world.rt.sleep(Duration::from_millis(1)).await;
        process.free(block).await.unwrap();
        let rejected = process.put(key(2, 0), 20).await.unwrap_err();
        assert_eq!(rejected.kind(), Code::NoSpace);
        world.data.release();
        assert_eq!(reading.await, Ok(Ok(content(block, 20))));
        process.put(key(2, 0), 20).await.unwrap();
    });
}

#[test]
fn invariant_15_freed_chunks_are_unmapped_when_idle() {
    formatted(11, 8, |world| async move {
        let process = world.start().await;
        for sequence in 0..4 {
            process.put(key(sequence, 0), 20).await.unwrap();
        }
        for sequence in 0..4 {
            process.free(key(sequence, 0)).await.unwrap();
        }
        assert!(process.store.status().unmap_bytes > 0);
        world.rt.sleep(Duration::from_millis(20)).await;
        assert_eq!(process.store.status().unmap_bytes, 0);
        use bb_nvme::Device;
        assert_eq!(process.device.stats().unmap.bytes, 4 << 20);
        for sequence in 10..17 {
            process.put(key(sequence, 0), 20).await.unwrap();
        }
    });
}

#[test]
fn invariant_12_recovery_verifies_only_possibly_torn_blocks() {
    formatted(12, 24, |world| async move {
        let process = world.start().await;
        for sequence in 0..200 {
            process.put(key(sequence, 0), 14).await.unwrap();
        }
        world.cut_power(process);
        let process = world.start().await;
        assert_eq!(process.report.blocks, 200);
        assert!(process.report.checked <= 4, "{:?}", process.report);
        assert_eq!(process.report.torn, 0);
    });
}

#[test]
fn invariant_12_retried_put_rewrites_an_unreadable_block() {
    formatted(14, 8, |world| async move {
        let process = world.start().await;
        // The next process cannot know whether this put was acknowledged.
        let block = key(1, 0);
        process.put(block, 14).await.unwrap();
        world.cut_power(process);
        world.data.break_block(1 << 20);
        let process = world.start().await;
        assert_eq!(process.report.unreadable, 1);
        assert_eq!(process.get_chunks(block, 1, 3).await, Ok(content(block, 14)[4096..].to_vec()));
        // Later puts do not move the durability mark past the unreadable block.
        for sequence in 2..10 {
            process.put(key(sequence, 0), 14).await.unwrap();
        }
        world.cut_power(process);
        let process = world.start().await;
        assert_eq!(process.report.unreadable, 1);
        assert_eq!(process.get(block, 14).await.unwrap_err().kind(), Code::DeviceFailed);
        process.put(block, 14).await.unwrap();
        assert_eq!(process.get(block, 14).await, Ok(content(block, 14)));
        process.put(key(10, 0), 14).await.unwrap();
        world.cut_power(process);
        let process = world.start().await;
        assert_eq!((process.report.blocks, process.report.unreadable), (10, 0));
        assert!(process.report.checked <= 1, "{:?}", process.report);
        assert_eq!(process.get(block, 14).await, Ok(content(block, 14)));
    });
}

/// Fills all log space except the checkpoint reserve.
async fn fill_log(process: &Process) {
    // A "confirmed through slot 0" record.
    let record = [[1, 3, 0, 0, 1, 0, 0, 0], [0; 8]].concat();
    let stream = Stream::Blocks { device: DEVICE, page: DEVICE_PAGE }.id();
    while let Some(mut reservation) = process.log.try_admit(Class::Control, record.len()).unwrap() {
        process.log.append(stream, &mut reservation, &record).unwrap().durable.await.unwrap();
    }
}

#[test]
fn invariant_14_node_starts_with_a_full_log() {
    formatted(15, 24, |world| async move {
        world.has_checkpoints.set(false);
        let process = Rc::new(world.start().await);
        process.put(key(0, 0), 18).await.unwrap();
        // The records of these puts reach the log, but their data does not reach the device.
        world.data.stall();
        for sequence in 1..20 {
            let putter = process.clone();
            process.rt.spawn(async move { putter.put(key(sequence, 0), 18).await });
        }
        world.rt.sleep(Duration::from_millis(5)).await;
        for _ in 0..2 {
            fill_log(&process).await;
            // Let the tail advance to the first record that is still needed.
            world.rt.sleep(Duration::from_millis(5)).await;
        }
        world.rt.kill(process.rt.domain());
        world.cut_power(Rc::into_inner(process).expect("its tasks are gone"));
        world.data.release();

        let process = world.start().await;
        assert!(process.report.torn > 0, "{:?}", process.report);
        assert!(process.log.try_admit(Class::Control, 100).unwrap().is_none());
        assert_eq!(process.get(key(0, 0), 18).await, Ok(content(key(0, 0), 18)));
        // The other record that a node logs before its checkpoints begin.
        let local = LocalStore::new(process.rt.clone(), process.log.clone(), LocalState::default());
        let begun =
            world.rt.timeout(Duration::from_secs(1), local.begin_incarnation(Incarnation(2))).await;
        begun.expect("does not wait for log space").expect("logged");
    });
}

#[test]
fn memory_per_block_is_within_the_documented_limit() {
    formatted(13, 256, |world| async move {
        let process = world.start().await;
        let before = process.store.memory_bytes();
        let count: u32 = 20_000;
        for sequence in 0..count {
            process.put(key(sequence, 0), 12).await.unwrap();
        }
        let small = (process.store.memory_bytes() - before) / count as usize;
        println!("bytes of memory per 4 KiB block: {small}");
        assert!(small <= 120, "{small} bytes");
    });
}

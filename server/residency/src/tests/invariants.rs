//! Tests of the invariants that residency maintains.

use std::rc::Rc;

use bb_bfs::process_id::ProcessId;
use bb_cluster::NodeEntry;
use bb_files::fid_of;
use bb_namespace::NamespaceService;
use bb_partition::Mutation;
use bb_partition::file::FileChange;
use bb_partition::region::mutation::{Range, RegionId, RegionMutation};
use bb_partition::session::{SessionChange, SessionMutation};
use bb_proto::meta::{
    BfsHandle, FileTruncate, Namespace as Request, NamespaceOp, OpMode, OpOpen, ReadThrough,
    Reopen, Residency as Op, SessionOpen, encode,
};
use bb_proto::{
    Capability, ClientSequence, Code, Kind, OpId, RegionIndex, Rights, ServiceClass, SessionId,
};
use bb_runtime::Rt;
use futures_util::future::join;

use super::world::{FID, HANDLE, PACK_ABOVE_BYTES, REGION_LOG2, server, simulate};
use crate::Partitions;

fn pattern(seed: u8, len: usize) -> Vec<u8> {
    (0..len).map(|i| seed ^ u8::try_from(i % 251).unwrap()).collect()
}

fn put(model: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    model.resize(model.len().max(offset + bytes.len()), 0);
    model[offset..offset + bytes.len()].copy_from_slice(bytes);
}

fn below(rt: &Rt, bound: u64) -> usize {
    usize::try_from(rt.random_below(bound)).unwrap()
}

#[test]
fn sync_writes_sparse_overlapping_fragments_durably() {
    for seed in 0..bb_fuzz::cases(20).into() {
        simulate(seed, |world| async move {
            let before = pattern(7, 700_000);
            world.bfs.put(HANDLE, &before);
            let node = world.start().await;
            node.create_record(&world).await;
            let mut model = before;
            for round in 0..3 {
                for _ in 0..12 {
                    let offset = below(&world.rt, 3 << 20);
                    let region_left = (1 << 20) - offset % (1 << 20);
                    let len = (1 + below(&world.rt, 200_000)).min(region_left);
                    let bytes = pattern(u8::try_from(world.next() % 256).unwrap(), len);
                    node.write(&world, offset as u64, &bytes).await;
                    put(&mut model, offset, &bytes);
                }
                let state = node.run(Op::Sync, 0).await.unwrap();
                assert!(state.bytes_done > 0 && state.bytes_done == state.bytes_total);
                let file = world.bfs.get(HANDLE);
                assert!(file.bytes == model, "seed {seed}, round {round}");
                assert!(file.durable == model, "clean data is durable on the BFS");
                let counts = node.counts().await;
                assert_eq!((counts.dirty, counts.pending), (0, 0));
            }
        });
    }
}

#[test]
fn small_gaps_share_a_prestage_group_and_a_sync_write() {
    simulate(1, |world| async move {
        let mut model = pattern(7, 900_000);
        world.bfs.put(HANDLE, &model);
        let node = world.start().await;
        node.create_record(&world).await;
        node.write_scattered(&world, 500, &[1; 1000], 10, 1000).await;
        (0..100).for_each(|n| put(&mut model, 500 + n * 1000, &[1; 10]));
        // This dirty range is too large to prestage across, so the last gap gets its own group.
        node.write(&world, 100_000, &vec![2; 799_000]).await;
        model[100_000..899_000].fill(2);
        node.run(Op::Prestage, 0).await.unwrap();
        let counts = node.counts().await;
        assert_eq!((counts.dirty, counts.clean, counts.groups), (800_000, 100_000, 4));
        node.run(Op::Sync, 0).await.unwrap();
        assert!(world.bfs.get(HANDLE).durable == model);
        assert_eq!(world.bfs.writes.get(), 1);
    });
}

#[test]
fn sync_concurrency_scales_with_the_node_count() {
    for (nodes, regions) in [(1, 8), (10, 20)] {
        simulate(1, |world| async move {
            let node = world.start_with_an_empty_file().await;
            for region in 0..30 {
                node.write_inline(&world, region << REGION_LOG2, &[1]).await;
            }
            let mut map = (*node.shared.map()).clone();
            map.epoch += 1;
            map.nodes.extend((2..=nodes).map(|id| NodeEntry { id, ..NodeEntry::default() }));
            node.shared.set_map(map);
            world.bfs.gate_closed.set(true);
            node.begin(Op::Sync, 0).await.unwrap();
            world.wait_ms(500).await;
            assert_eq!(node.counts().await.pending, regions);
        });
    }
}

#[test]
fn invariant_9_write_during_sync_stays_dirty() {
    simulate(1, |world| async move {
        let node = world.start_with_an_empty_file().await;
        node.write(&world, 0, &[1; 1000]).await;
        world.bfs.gate_closed.set(true);
        let op = node.begin(Op::Sync, 0).await.unwrap();
        world.wait_ms(100).await;
        assert_eq!(node.counts().await.pending, 1000);
        node.write(&world, 100, &[2; 50]).await;
        world.bfs.open_gate();
        assert!(node.status(op, 60_000, false).await.ended);
        let counts = node.counts().await;
        assert_eq!((counts.dirty, counts.clean, counts.pending), (50, 950, 0));
        assert_eq!(world.bfs.get(HANDLE).bytes, [1; 1000]);
        node.run(Op::Sync, 0).await.unwrap();
        assert_eq!(world.bfs.get(HANDLE).bytes[100..150], [2; 50]);
        assert_eq!(node.counts().await.dirty, 0);
    });
}

#[test]
fn operation_fails_with_fenced_when_its_partition_moves() {
    simulate(5, |world| async move {
        let node = world.start_with_an_empty_file().await;
        node.write(&world, 0, &[1; 1000]).await;
        world.bfs.gate_closed.set(true);
        let op = node.begin(Op::Sync, 0).await.unwrap();
        let moves = async {
            world.wait_ms(100).await;
            node.move_to(2, &[]);
            world.bfs.open_gate();
        };
        let (state, ()) = join(node.status(op, 60_000, false), moves).await;
        assert_eq!(state.failure.expect("the operation fails").kind(), Code::Fenced);
    });
}

#[test]
fn failed_set_times_and_power_cut_cause_no_conflict() {
    simulate(8, |world| async move {
        let node = world.start_with_an_empty_file().await;
        node.write(&world, 0, &[1; 1000]).await;
        node.file(FileChange::RaiseSize { epoch: node.epoch(), size: 1000, mtime_ns: 77 }).await;
        world.bfs.times_fail.set(true);
        let failure = node.run(Op::Sync, 0).await.expect_err("the sync reports the error");
        assert_eq!(failure.errno, libc::EIO);
        node.write(&world, 0, &[2; 1000]).await;
        world.bfs.lose_power();
        node.run(Op::Sync, 0).await.expect("no conflict");
        assert_eq!(world.bfs.get(HANDLE).bytes, [2; 1000]);
    });
}

#[test]
fn operation_stops_after_another_node_served_its_partition() {
    simulate(7, |world| async move {
        let node = world.start_with_an_empty_file().await;
        node.write(&world, 0, &[1; 1000]).await;
        world.bfs.stat_hangs.set(true);
        let op = node.begin(Op::Sync, 0).await.unwrap();
        world.wait_ms(100).await;
        node.move_to(2, &[1]);
        world.wait_ms(100).await;
        node.move_to(1, &[]);
        world.wait_ms(100).await;
        world.bfs.open_gate();
        let state = node.status(op, 60_000, false).await;
        assert_eq!(state.failure.expect("the operation must stop").kind(), Code::Fenced);
        node.run(Op::Sync, 0).await.expect("started again");
        assert_eq!(world.bfs.get(HANDLE).bytes, [1; 1000]);
    });
}

#[test]
fn invariant_8_request_from_an_earlier_tenure_is_not_run() {
    simulate(6, |world| async move {
        let node = world.start().await;
        let partition = node.partition(0);
        let session = SessionId(7);
        let open = SessionChange::Open(SessionOpen { key: vec![7; 16], ..SessionOpen::default() });
        let open = Mutation::Session(SessionMutation { session, change: open });
        partition.submit(ServiceClass::Client, open).await.unwrap();
        world.bfs.gate_closed.set(true);
        let op = OpMode { path: b"/dir".into(), mode: 0o755 };
        let request = Request {
            session: 7,
            sequence: 1,
            op: Some(NamespaceOp::Mkdir(op)),
            ..Request::default()
        };
        let moves = async {
            world.wait_ms(100).await;
            // On the other node, the client could retry, get `EEXIST` and move on.
            node.move_to(2, &[1]);
            world.wait_ms(100).await;
            node.move_to(1, &[]);
            world.wait_ms(100).await;
            assert!(partition.serves());
            world.bfs.open_gate();
        };
        let (reply, ()) =
            join(node.namespace.clone().perform(partition.clone(), request), moves).await;
        assert_eq!(reply.expect_err("the request must not run").kind(), Code::Fenced);
    });
}

#[test]
fn read_only_reopen_cannot_truncate() {
    simulate(6, |world| async move {
        world.bfs.put(HANDLE, &[1; 2000]);
        let node = world.start().await;
        let bfs_handle =
            BfsHandle { bfs: vec![2; 16], handle_type: 1, handle: HANDLE.to_vec(), birth_ns: 0 };
        let partition = node.partition(0);
        let open = SessionChange::Open(SessionOpen { key: vec![7; 16], ..SessionOpen::default() });
        let open = Mutation::Session(SessionMutation { session: SessionId(7), change: open });
        partition.submit(ServiceClass::Client, open).await.unwrap();
        let (session, fid, rights) = (SessionId(7), fid_of(&bfs_handle), Rights::READ);
        let had = Capability { session, fid, rights, signature: [0; 16] };
        let again = Reopen { capability: (&had).into(), bfs_handle };
        let reopen = |sequence, flags| {
            let op = OpOpen { path: b"/f".into(), flags, mode: 0, reopen: Some(again.clone()) };
            let op = Some(NamespaceOp::Open(op));
            let request = Request { session: 7, sequence, op, ..Request::default() };
            node.namespace.clone().perform(partition.clone(), request)
        };
        reopen(1, libc::O_RDONLY).await.expect("a reopen with the same rights succeeds");
        reopen(2, libc::O_RDONLY | libc::O_TRUNC).await.expect_err("O_TRUNC needs write access");
        assert_eq!(world.bfs.get(HANDLE).bytes, [1; 2000]);
    });
}

#[test]
fn invariant_8_unlinked_file_is_dropped_after_a_renewed_grace() {
    simulate(1, |world| async move {
        let node = world.start_with_an_empty_file().await;
        let partition = node.partition(0);
        node.file(FileChange::SetDeleted).await;
        world.bfs.files.borrow_mut().clear();
        let lock = node.files.records.lock(FID).await;
        node.files.resume(&partition);
        // The grace period from startup has ended.
        world.wait_ms(1_500).await;
        node.files.begin_grace(&node.partition(1));
        drop(lock);
        world.wait_ms(500).await;
        assert!(partition.file(FID).is_some(), "clients may still reclaim their opens");
        world.wait_ms(5_000).await;
        assert!(partition.file(FID).is_none());
    });
}

#[test]
fn invariant_7_truncate_of_unlinked_file_skips_the_grace() {
    simulate(1, |world| async move {
        let node = world.start_with_an_empty_file().await;
        let partition = node.partition(0);
        node.file(FileChange::SetHidden { hidden: true }).await;
        node.files.resume(&partition);
        world.wait_ms(500).await;
        node.files.begin_grace(&node.partition(1));
        node.file(FileChange::TruncateBegin {
            size: 5,
            session: SessionId(1),
            sequence: ClientSequence(1),
            process: ProcessId::new(1, node.shared.incarnation.0),
        })
        .await;
        node.files.resume(&partition);
        world.wait_ms(800).await;
        let record = partition.file(FID).expect("the file counts as open during the grace period");
        assert_eq!(record.rare().truncating, None);
        assert_eq!(world.bfs.get(HANDLE).bytes.len(), 5);
    });
}

#[test]
fn invariant_7_sync_waits_for_an_unfinished_truncate() {
    simulate(4, |world| async move {
        world.bfs.put(HANDLE, &[1; 2000]);
        let node = world.start().await;
        node.create_record(&world).await;
        world.bfs.unmounted.set(true);
        let capability = (&server()).into();
        let truncate = FileTruncate { capability, size: 500, session: 7, sequence: 1 };
        assert!(node.call(Kind::FileTruncate, 0, encode(&truncate)).await.is_err());
        world.bfs.unmounted.set(false);
        node.run(Op::Sync, 0).await.unwrap();
        assert_eq!(world.bfs.get(HANDLE).bytes, [1; 500]);
    });
}

#[test]
fn invariant_7_read_through_hides_data_being_truncated() {
    for record_is_elsewhere in [false, true] {
        simulate(4, |world| async move {
            let node = world.start().await;
            let home = node.partition(0).id();
            let region = (1..16).find(|region| node.partition(*region).id() != home).unwrap();
            let start = u64::from(region) << REGION_LOG2;
            world.bfs.put(HANDLE, &vec![1; usize::try_from(start).unwrap() + 2000]);
            node.create_record(&world).await;
            node.elsewhere.set(record_is_elsewhere.then_some(home));
            // Neither the region nor the BFS has applied the truncate yet.
            node.file(FileChange::TruncateBegin {
                size: start + 4,
                session: SessionId(1),
                sequence: ClientSequence(1),
                process: ProcessId::new(1, node.shared.incarnation.0),
            })
            .await;
            node.file(FileChange::RaiseSize { epoch: node.epoch(), size: 32 << 20, mtime_ns: 0 })
                .await;
            let read = node.read_through(&world, start, 8).await;
            assert_eq!(read, [1, 1, 1, 1, 0, 0, 0, 0], "elsewhere: {record_is_elsewhere}");
        });
    }
}

#[test]
fn invariant_10_intent_is_logged_before_any_write() {
    simulate(2, |world| async move {
        let node = world.start_with_an_empty_file().await;
        node.write(&world, 0, &[1; 1000]).await;
        world.bfs.gate_closed.set(true);
        node.begin(Op::Sync, 0).await.unwrap();
        world.wait_ms(100).await;
        assert!(node.has_intent());
        // The BFS write hangs. After a crash, its intent is recovered from the log.
        world.kill(node, false);
        let node = world.start().await;
        assert!(node.has_intent(), "found in the log");
        assert_eq!(node.counts().await.pending, 1000);
    });
}

#[test]
fn invariant_10_hung_write_cannot_overwrite_clean_data() {
    simulate(3, |world| async move {
        let node = world.start_with_an_empty_file().await;
        node.write(&world, 0, &[1; 1000]).await;
        world.bfs.gate_closed.set(true);
        let old = node.shared.incarnation;
        node.begin(Op::Sync, 0).await.unwrap();
        world.wait_ms(100).await;
        world.kill(node, false);
        let node = world.start().await;
        node.write(&world, 0, &[2; 500]).await;
        let op = node.begin(Op::Sync, 0).await.unwrap();
        world.wait_ms(30_000).await;
        let counts = node.counts().await;
        assert_eq!((counts.clean, world.bfs.writes.get()), (0, 0), "the old process is not fenced");
        assert!(!node.status(op, 0, false).await.ended || counts.dirty > 0);
        // The hung write completes late. Only then is its process fenced.
        world.bfs.open_gate();
        world.wait_ms(10).await;
        assert_eq!(world.bfs.get(HANDLE).bytes, [1; 1000]);
        world.bfs.alive.borrow_mut().remove(&ProcessId::new(1, old.0));
        world.wait_ms(70_000).await;
        node.run(Op::Sync, 0).await.unwrap();
        let bytes = world.bfs.get(HANDLE).bytes;
        assert_eq!((&bytes[..500], &bytes[500..]), (&[2; 500][..], &[1; 500][..]));
        let counts = node.counts().await;
        assert_eq!((counts.dirty, counts.pending, counts.clean), (0, 0, 1000));
    });
}

#[test]
fn invariant_10_sync_session_ends_only_after_fencing() {
    simulate(13, |world| async move {
        let node = world.start_with_an_empty_file().await;
        node.write(&world, 0, &[1; 1000]).await;
        // The file ends in a hole, so the session sets the size after all data is clean.
        node.file(FileChange::RaiseSize { epoch: node.epoch(), size: 5000, mtime_ns: 0 }).await;
        world.bfs.resize_hangs.set(true);
        let old = node.shared.incarnation;
        node.begin(Op::Sync, 0).await.unwrap();
        world.wait_ms(100).await;
        assert!(!world.bfs.resize_hangs.get() && !node.has_intent(), "no region has an intent");
        world.kill(node, false);
        let node = world.start().await;
        world.wait_ms(30_000).await;
        // The hung truncate completes late. Only then is its process fenced.
        world.bfs.open_gate();
        world.wait_ms(10).await;
        world.bfs.alive.borrow_mut().remove(&ProcessId::new(1, old.0));
        node.write(&world, 0, &[2; 500]).await;
        node.run(Op::Sync, 0).await.unwrap();
        let bytes = world.bfs.get(HANDLE).bytes;
        assert_eq!(
            (bytes.len(), &bytes[..500], &bytes[500..1000]),
            (5000, &[2; 500][..], &[1; 500][..])
        );
    });
}

#[test]
fn invariant_11_unmounted_bfs_cleans_and_drops_nothing() {
    simulate(4, |world| async move {
        let node = world.start_with_an_empty_file().await;
        node.write(&world, 0, &[1; 1000]).await;
        node.run(Op::Sync, 0).await.unwrap();
        node.write(&world, 5000, &[2; 1000]).await;
        world.bfs.unmounted.set(true);
        for op in [Op::Sync, Op::Purge, Op::PurgeDirty, Op::Prestage] {
            let failure = node.run(op, 0).await.unwrap_err();
            assert_eq!(failure.kind(), Code::BfsUnavailable, "{op:?}");
        }
        let counts = node.counts().await;
        assert_eq!((counts.dirty, counts.clean), (1000, 1000));
        world.bfs.unmounted.set(false);
        node.run(Op::Sync, 0).await.unwrap();
        assert_eq!(node.counts().await.clean, 2000);
    });
}

#[test]
fn invariant_11_unmount_during_sync_loses_nothing() {
    simulate(5, |world| async move {
        let node = world.start_with_an_empty_file().await;
        // Use more regions than run concurrently, so that the last ones find the BFS unmounted.
        for region in 0..12_u64 {
            node.write(&world, region << 20, &[3; 1000]).await;
        }
        world.bfs.gate_closed.set(true);
        let op = node.begin(Op::Sync, 0).await.unwrap();
        world.wait_ms(100).await;
        world.bfs.unmounted.set(true);
        world.bfs.open_gate();
        let state = node.status(op, 60_000, false).await;
        assert_eq!(state.failure.unwrap().kind(), Code::BfsUnavailable);
        let counts = node.counts().await;
        assert_eq!((counts.dirty + counts.clean, counts.pending), (12_000, 0), "nothing dropped");
        assert!(counts.dirty >= 4_000, "unwritten data stays dirty");
        world.bfs.unmounted.set(false);
        node.run(Op::Sync, 0).await.unwrap();
        assert_eq!(node.counts().await.clean, 12_000);
    });
}

#[test]
fn full_bfs_reports_enospc_and_data_stays_dirty() {
    simulate(6, |world| async move {
        let node = world.start_with_an_empty_file().await;
        node.write(&world, 10, &pattern(1, 100_000)).await;
        world.bfs.no_space.set(true);
        let failure = node.run(Op::Sync, 0).await.unwrap_err();
        assert_eq!((failure.kind(), failure.errno), (Code::Errno, libc::ENOSPC));
        let counts = node.counts().await;
        assert_eq!((counts.dirty, counts.pending, counts.clean), (100_000, 0, 0));
        world.bfs.no_space.set(false);
        node.run(Op::Sync, 0).await.unwrap();
        assert_eq!(world.bfs.get(HANDLE).bytes[10..], pattern(1, 100_000));
    });
}

#[test]
fn data_is_clean_only_after_bfs_fsync() {
    simulate(12, |world| async move {
        let node = world.start_with_an_empty_file().await;
        node.write(&world, 0, &[1; 1000]).await;
        world.bfs.fsync_fails.set(true);
        let failure = node.run(Op::Sync, 0).await.unwrap_err();
        assert_eq!((failure.kind(), failure.errno), (Code::Errno, libc::EIO));
        let counts = node.counts().await;
        assert_eq!((counts.dirty, counts.pending, counts.clean), (1000, 0, 0));
    });
}

#[test]
fn writeback_error_keeps_all_affected_regions_dirty() {
    for seed in 0..bb_fuzz::cases(20).into() {
        simulate(seed, |world| async move {
            let node = world.start_with_an_empty_file().await;
            let mut model = Vec::new();
            for region in 0..4 {
                let bytes = pattern(region, 50_000);
                node.write(&world, u64::from(region) << 20, &bytes).await;
                put(&mut model, usize::from(region) << 20, &bytes);
            }
            world.bfs.writeback_fails.set(true);
            node.run(Op::Sync, 0).await.expect_err("one could not be written back");
            node.run(Op::Sync, 0).await.expect("now it can");
            assert!(world.bfs.get(HANDLE).durable == model, "seed {seed}: bytes are lost");
        });
    }
}

#[test]
fn sync_covers_all_earlier_data_despite_concurrent_writes() {
    const FRAGMENTS: usize = 4_096;
    for seed in 0..8 {
        simulate(seed, |world| async move {
            let node = Rc::new(world.start_with_an_empty_file().await);
            node.write_scattered(&world, 0, &[1; FRAGMENTS * 2], 2, 8).await;
            let writers = (0..20).map(|writer| {
                let (node, world) = (node.clone(), world.clone());
                world.rt.clone().spawn(async move {
                    for n in 0..20 {
                        node.write_inline(&world, (writer * 20 + n) * 8 + 4, &[2; 2]).await;
                    }
                })
            });
            let writers: Vec<_> = writers.collect();
            world.wait_ms(world.rt.random_below(8)).await;
            node.run(Op::Sync, 0).await.unwrap();
            for writer in writers {
                writer.await.expect("no panic");
            }
            let there = world.bfs.get(HANDLE).bytes;
            let missing = (0..FRAGMENTS).filter(|n| there.get(n * 8..n * 8 + 2) != Some(&[1, 1]));
            assert_eq!(missing.count(), 0, "seed {seed}");
        });
    }
}

#[test]
fn prestage_does_not_rely_on_placeholders_of_another_process() {
    simulate(3, |world| async move {
        world.bfs.put(HANDLE, &[1; 50_000]);
        let node = world.start().await;
        node.create_record(&world).await;
        node.run(Op::Prestage, 0).await.unwrap();
        node.run(Op::Purge, 0).await.unwrap();
        let before = ProcessId::new(1, 99);
        world.bfs.alive.borrow_mut().insert(before);
        let begin = RegionMutation::StageBegin {
            id: RegionId { fid: FID, region: RegionIndex(0) },
            op: OpId(77),
            process: before,
            range: Range { start: 10_000, end: 20_000 },
            epoch: node.epoch(),
        };
        let begin = Mutation::Region(begin);
        node.partition(0).submit(ServiceClass::Client, begin).await.unwrap();
        let op = node.begin(Op::Prestage, 0).await.unwrap();
        assert!(
            !node.status(op, 5_000, false).await.ended,
            "the other prestage may never complete"
        );
        world.bfs.alive.borrow_mut().remove(&before);
        let state = node.status(op, 60_000, false).await;
        assert!(state.ended && state.failure.is_none(), "{state:?}");
        assert_eq!(node.counts().await.clean, 50_000);
    });
}

#[test]
fn invariant_14_hung_bfs_reads_do_not_exhaust_buffers() {
    simulate(3, |world| async move {
        const READS: u32 = 40;
        world.bfs.put(HANDLE, &vec![1; (READS as usize) << 20]);
        let node = Rc::new(world.start().await);
        node.create_record(&world).await;
        world.bfs.gate_closed.set(true);
        let reads = (0..READS).map(|region| {
            let (node, offset) = (node.clone(), u64::from(region) << 20);
            let message = ReadThrough {
                capability: (&server()).into(),
                offset,
                len: 1 << 20,
                ..ReadThrough::default()
            };
            world
                .rt
                .spawn(async move { node.call(Kind::ReadThrough, region, encode(&message)).await })
        });
        let reads: Vec<_> = reads.collect();
        world.wait_ms(3_000).await;
        let pool = world.pool.stats();
        assert!(pool.used_bytes < pool.total_bytes / 4, "{pool:?}");
        world.wait_ms(3_000).await;
        world.bfs.open_gate();
        let mut busy = 0;
        for read in reads {
            match read.await.expect("no panic") {
                Ok(_) => {}
                Err(failure) => busy += u32::from(failure.kind() == Code::Busy),
            }
        }
        assert!((1..READS).contains(&busy), "{busy} of {READS} failed with Busy");
    });
}

#[test]
fn prestage_never_overwrites_newer_data() {
    let mut overlapped = 0;
    for step in 0..30 {
        overlapped += simulate(step, |world| async move {
            let before = pattern(9, 2_500_001);
            world.bfs.put(HANDLE, &before);
            let node = world.start().await;
            node.create_record(&world).await;
            node.write(&world, 1000, &[5; 3000]).await;
            let op = node.begin(Op::Prestage, 0).await.unwrap();
            world.rt.sleep(std::time::Duration::from_micros(250 * step)).await;
            let ended = node.status(op, 0, false).await.ended;
            node.write(&world, 1_200_000, &[6; 100]).await;
            let overlapped = !ended && node.status(op, 0, false).await.ended;
            let state = node.status(op, 60_000, false).await;
            assert!(state.ended && state.failure.is_none(), "{state:?}");
            let counts = node.counts().await;
            assert_eq!((counts.dirty, counts.clean), (3100, 2_500_001 - 3100), "step {step}");
            // All data is buffered, so a sync must produce the newest value of every byte.
            node.run(Op::Sync, 0).await.unwrap();
            let mut model = before;
            put(&mut model, 1000, &[5; 3000]);
            put(&mut model, 1_200_000, &[6; 100]);
            assert!(world.bfs.get(HANDLE).bytes == model);
            u32::from(overlapped || !ended)
        });
    }
    assert!(overlapped > 0, "no write overlapped a prestage");
}

#[test]
fn prestage_reopens_a_region_that_is_evicted_before_its_intent() {
    simulate(1, |world| async move {
        world.bfs.put(HANDLE, &[1; 50_000]);
        let node = world.start().await;
        node.create_record(&world).await;
        let op = node.begin(Op::Prestage, 0).await.unwrap();
        let id = RegionId { fid: FID, region: RegionIndex(0) };
        let until = world.rt.now() + std::time::Duration::from_millis(50);
        while world.rt.now() < until {
            let evict = Mutation::Region(RegionMutation::Evict { id });
            node.partition(0).submit(ServiceClass::Client, evict).await.unwrap();
        }
        let state = node.status(op, 60_000, false).await;
        assert!(state.ended && state.failure.is_none(), "{state:?}");
        assert_eq!(node.counts().await.clean, 50_000);
    });
}

#[test]
fn prestage_waits_for_offline_devices_instead_of_enospc() {
    simulate(1, |world| async move {
        world.bfs.put(HANDLE, &pattern(3, 100_000));
        let node = world.start().await;
        node.create_record(&world).await;
        let mut map = (*node.shared.map()).clone();
        let all = map.devices.clone();
        map.devices.truncate(1);
        map.epoch += 1;
        node.shared.set_map(map.clone());
        let op = node.begin(Op::Prestage, 0).await.unwrap();
        world.wait_ms(2_000).await;
        let state = node.status(op, 0, false).await;
        assert!(!state.ended, "{state:?}");
        map.devices = all;
        map.epoch += 1;
        node.shared.set_map(map);
        let state = node.status(op, 60_000, false).await;
        assert!(state.ended && state.failure.is_none(), "{state:?}");
        assert_eq!(node.counts().await.clean, 100_000);
    });
}

#[test]
fn invariant_9_write_during_packing_is_preserved() {
    const WRITE: usize = 1000;
    // Enough inline data to exceed the packing threshold.
    const WRITES: usize = 26;
    for seed in 0..20 {
        simulate(seed, |world| async move {
            let node = world.start_with_an_empty_file().await;
            world.slow_puts(std::time::Duration::from_millis(10));
            let mut model = Vec::new();
            for n in 0..WRITES {
                let bytes = pattern(u8::try_from(n).unwrap(), WRITE);
                node.write_inline(&world, (n * WRITE) as u64, &bytes).await;
                put(&mut model, n * WRITE, &bytes);
            }
            let mut writes = 0;
            while node.counts_of_groups(0).1 == 0 {
                writes += 1;
                assert!(writes < 1000, "nothing is packed");
                let at = below(&world.rt, (WRITES as u64 - 1) * WRITE as u64);
                let bytes = pattern(u8::try_from(writes % 256).unwrap(), WRITE);
                node.write_inline(&world, at as u64, &bytes).await;
                put(&mut model, at, &bytes);
            }
            world.wait_ms(3000).await;
            assert!(node.host.inline().bytes() <= PACK_ABOVE_BYTES);
            assert_eq!(node.counts().await.dirty, model.len() as u64, "bytes stay dirty");
            // All data is buffered, so a sync must produce the newest value of every byte.
            node.run(Op::Sync, 0).await.unwrap();
            assert!(world.bfs.get(HANDLE).bytes == model, "seed {seed}");
        });
    }
}

#[test]
fn external_change_is_a_conflict_until_forced() {
    for force in [1, 2] {
        simulate(8, |world| async move {
            world.bfs.put(HANDLE, &[1; 100]);
            let node = world.start().await;
            node.create_record(&world).await;
            node.write(&world, 0, &[2; 10]).await;
            world.bfs.put(HANDLE, &[3; 100]);
            let failure = node.run(Op::Sync, 0).await.unwrap_err();
            assert_eq!(failure.kind(), Code::Conflict);
            assert_eq!(world.bfs.get(HANDLE).bytes, [3; 100]);
            assert!(node.stat().await.conflict && node.counts().await.dirty == 10);
            node.run(Op::Sync, force).await.unwrap();
            let expected: &[u8] = if force == 1 { &[2; 10] } else { &[3; 10] };
            assert_eq!(&world.bfs.get(HANDLE).bytes[..10], expected);
            let after = node.stat().await;
            assert_eq!((after.conflict, after.bytes.unwrap().dirty, after.size), (false, 0, 100));
            // Burstbay's own write is not taken for an out-of-band change.
            node.write(&world, 50, &[4; 10]).await;
            node.run(Op::Sync, 0).await.unwrap();
        });
    }
}

#[test]
fn a_purge_drops_clean_bytes_only_and_reads_go_through() {
    simulate(9, |world| async move {
        let node = world.start_with_an_empty_file().await;
        node.write(&world, 0, &[1; 1000]).await;
        node.run(Op::Sync, 0).await.unwrap();
        node.write(&world, 2000, &[2; 1000]).await;
        node.run(Op::Purge, 0).await.unwrap();
        let counts = node.counts().await;
        assert_eq!((counts.dirty, counts.clean), (1000, 0));
        let read = node.read_through(&world, 500, 1000).await;
        assert_eq!((&read[..500], &read[500..]), (&[1; 500][..], &[0; 500][..]));
        node.run(Op::PurgeDirty, 0).await.unwrap();
        assert_eq!((node.counts().await.dirty, node.stat().await.size), (0, 1000));
        node.run(Op::Pin, 0).await.unwrap();
        assert!(node.stat().await.pinned);
        node.run(Op::Unpin, 0).await.unwrap();
        assert!(!node.stat().await.pinned);
    });
}

#[test]
fn a_cancelled_sync_leaves_nothing_pending() {
    simulate(10, |world| async move {
        let node = world.start_with_an_empty_file().await;
        node.write(&world, 0, &[1; 1000]).await;
        world.bfs.gate_closed.set(true);
        let op = node.begin(Op::Sync, 0).await.unwrap();
        world.wait_ms(100).await;
        assert!(!node.status(op, 0, true).await.ended, "a write is in flight");
        world.bfs.open_gate();
        let state = node.status(op, 60_000, false).await;
        assert!(state.ended);
        assert_eq!(node.counts().await.pending, 0);
        node.run(Op::Sync, 0).await.unwrap();
        assert_eq!(node.counts().await.clean, 1000);
    });
}

#[test]
fn resumed_sync_session_does_not_see_its_own_writes_as_external() {
    simulate(11, |world| async move {
        let node = world.start_with_an_empty_file().await;
        node.write(&world, 0, &[1; 1000]).await;
        world.bfs.gate_closed.set(true);
        let op = node.begin(Op::Sync, 0).await.unwrap();
        world.wait_ms(100).await;
        world.kill(node, true);
        world.bfs.open_gate();
        let node = world.start().await;
        let state = node.status(op, 60_000, false).await;
        assert!(state.ended && state.failure.is_none(), "{state:?}");
        let after = node.stat().await;
        assert_eq!((after.bytes.unwrap().clean, after.conflict), (1000, false));
        node.write(&world, 0, &[2; 10]).await;
        node.run(Op::Sync, 0).await.unwrap();
    });
}

/// Each residency mutant is caught by the test of its invariant.
#[cfg(feature = "mutants")]
mod mutants {
    use bb_mutants::Mutant;

    fn found_by(mutant: Mutant, test: fn()) {
        let _injection = mutant.inject();
        let result = std::panic::catch_unwind(test);
        assert!(result.is_err(), "{mutant:?} is not found");
    }

    #[test]
    fn are_found() {
        use super as rules;
        found_by(Mutant::SyncWithoutIntent, rules::invariant_10_intent_is_logged_before_any_write);
        found_by(Mutant::CleanBeforeBfsFsync, rules::data_is_clean_only_after_bfs_fsync);
        found_by(Mutant::OwnFsyncOnly, rules::writeback_error_keeps_all_affected_regions_dirty);
        found_by(
            Mutant::IgnoreHungWrite,
            rules::invariant_10_hung_write_cannot_overwrite_clean_data,
        );
        found_by(Mutant::DropDirtyUnmounted, rules::invariant_11_unmount_during_sync_loses_nothing);
        found_by(Mutant::MarkCleanChanged, rules::invariant_9_write_during_sync_stays_dirty);
        found_by(Mutant::PrestageOverwrites, rules::prestage_never_overwrites_newer_data);
        found_by(Mutant::PackOverwrites, rules::invariant_9_write_during_packing_is_preserved);
        found_by(Mutant::IgnoreGuard, rules::external_change_is_a_conflict_until_forced);
    }
}

//! Append, acknowledge, replay.

use std::time::Duration;

use crate::common::{append, commit, simulate};
use bb_commitlog::{Class, LogError, Pace, StreamId};

#[test]
fn acknowledged_records_are_replayed_in_order() {
    simulate(1, |world| async move {
        world.format().await;
        let (log, received, process) = world.open().await.unwrap();
        assert!(received.0.is_empty());
        for i in 0..100_u8 {
            commit(&log, u64::from(i % 3), &[i; 40]).await;
        }
        world.cut_power(log, &process);
        let (log, received, _) = world.open().await.unwrap();
        for stream in 0..3 {
            let expected: Vec<Vec<u8>> =
                (0..100).filter(|i| u64::from(i % 3) == stream).map(|i| vec![i; 40]).collect();
            assert_eq!(received.records(stream), expected);
        }
        assert_eq!(log.incarnation(), 2);
        assert_eq!(log.oldest().unwrap().0, StreamId(0));
    });
}

#[test]
fn records_appended_together_share_a_write() {
    simulate(2, |world| async move {
        world.format().await;
        let (log, _, _process) = world.open().await.unwrap();
        let before = log.stats().groups;
        let mut waiting = Vec::new();
        for i in 0..50_u8 {
            waiting.push(append(&log, 1, &[i; 100]).await.unwrap());
        }
        for append in waiting {
            append.durable.await.unwrap();
        }
        assert!(log.stats().groups - before <= 4, "{:?}", log.stats());
    });
}

#[test]
fn deferred_record_is_written_with_the_next_or_after_a_delay() {
    simulate(2, |world| async move {
        world.format().await;
        let (log, _, process) = world.open().await.unwrap();
        let with_next = async |byte| {
            let mut reservation = log.admit(Class::Client, 100).await.unwrap();
            log.append_at(Pace::WithNext, StreamId(1), &mut reservation, &[byte; 100]).unwrap()
        };
        let before = log.stats().groups;
        let alone = with_next(1).await;
        world.rt.sleep(Duration::from_millis(1)).await;
        assert_eq!(
            (alone.durable.peek(), log.stats().groups),
            (None, before),
            "the record is deferred"
        );
        commit(&log, 2, &[2; 100]).await;
        assert_eq!(
            (alone.durable.peek(), log.stats().groups),
            (Some(Ok(())), before + 1),
            "one write"
        );
        let late = with_next(3).await;
        world.rt.sleep(Duration::from_millis(50)).await;
        assert_eq!(late.durable.peek(), Some(Ok(())), "the linger timer wrote the record");
        // A clean close writes deferred records.
        let last = with_next(4).await;
        log.close().await.unwrap();
        assert_eq!(last.durable.peek(), Some(Ok(())));
        world.crash(log, &process);
        let (_, received, _process) = world.open().await.unwrap();
        assert_eq!(received.records(1).len(), 3);
    });
}

#[test]
fn invariant_13_acknowledgements_follow_log_order() {
    simulate(3, |world| async move {
        world.format().await;
        let (log, _, _process) = world.open().await.unwrap();
        for _ in 0..200 {
            let first = append(&log, 1, &[1; 3000]).await.unwrap();
            world.rt.yield_now().await;
            world.rt.yield_now().await;
            let second = append(&log, 1, &[2; 10]).await.unwrap();
            second.durable.await.unwrap();
            assert_eq!(first.durable.peek(), Some(Ok(())));
            assert!(log.durable_through() > second.lsn);
            if log.usage().client_free_bytes < 100_000 {
                log.checkpoint(StreamId(1), vec![3; 10]).unwrap().durable.await.unwrap();
            }
        }
    });
}

#[test]
fn snapshot_replaces_earlier_records_and_precedes_later_ones() {
    simulate(4, |world| async move {
        world.format().await;
        let (log, _, process) = world.open().await.unwrap();
        commit(&log, 1, b"old").await;
        commit(&log, 2, b"other").await;
        let snapshot: Vec<u8> =
            (0..50_000_u32).flat_map(|i| i.to_le_bytes()).take(70_000).collect();
        let checkpoint = log.checkpoint(StreamId(1), snapshot.clone()).unwrap();
        // Append while the snapshot's chunks are in flight.
        let during = append(&log, 1, b"during").await.unwrap();
        assert_eq!(
            log.checkpoint(StreamId(1), Vec::new()).err(),
            Some(LogError::CheckpointInProgress { stream: StreamId(1) })
        );
        during.durable.await.unwrap();
        checkpoint.durable.await.unwrap();
        commit(&log, 1, b"after").await;
        assert_eq!(log.oldest().unwrap().0, StreamId(2));
        world.crash(log, &process);
        let (_, received, _) = world.open().await.unwrap();
        assert_eq!(received.snapshot(1), Some(snapshot));
        assert_eq!(received.records(1), [b"during".to_vec(), b"after".to_vec()]);
        assert_eq!(received.records(2), [b"other".to_vec()]);
    });
}

#[test]
fn retired_stream_is_discarded_and_can_be_reused() {
    simulate(5, |world| async move {
        world.format().await;
        let (log, _, process) = world.open().await.unwrap();
        commit(&log, 1, b"first life").await;
        commit(&log, 2, b"kept").await;
        log.retire(StreamId(1)).unwrap().durable.await.unwrap();
        assert_eq!(log.oldest().unwrap().0, StreamId(2));
        assert!(log.retire(StreamId(1)).is_err());
        world.crash(log, &process);
        let (log, received, process) = world.open().await.unwrap();
        assert_eq!(received.records(1), Vec::<Vec<u8>>::new());
        commit(&log, 1, b"second life").await;
        world.crash(log, &process);
        let (_, received, _) = world.open().await.unwrap();
        assert_eq!(received.records(1), [b"second life".to_vec()]);
        assert_eq!(received.records(2), [b"kept".to_vec()]);
    });
}

#[test]
fn small_snapshots_share_writes() {
    simulate(2, |world| async move {
        world.format().await;
        let (log, _, process) = world.open().await.unwrap();
        let before = log.stats().groups;
        let start = |stream| log.checkpoint(StreamId(stream), vec![7; 100]).unwrap();
        for append in (0..40).map(start).collect::<Vec<_>>() {
            append.durable.await.unwrap();
        }
        assert!(log.stats().groups - before < 15, "{:?}", log.stats());
        world.cut_power(log, &process);
        assert_eq!(world.open().await.unwrap().0.usage().streams, 40);
    });
}

#[test]
fn probes_measure_the_device_and_leave_records_and_reserves_alone() {
    simulate(3, |world| async move {
        world.format().await;
        let (log, _, process) = world.open().await.unwrap();
        commit(&log, 1, b"before").await;
        let before = log.write_times();
        world.disk.set_extra_latency(Duration::from_millis(7));
        log.probe().await.unwrap();
        let after = log.write_times();
        assert_eq!((after.groups - before.groups, (after.took - before.took).as_millis()), (1, 7));
        // These would fill the ring twice.
        for _ in 0..1_024 {
            log.probe().await.unwrap();
        }
        commit(&log, 1, b"after").await;
        world.cut_power(log, &process);
        let (_, received, _) = world.open().await.unwrap();
        assert_eq!(received.records(1), [b"before".to_vec(), b"after".to_vec()]);
    });
}

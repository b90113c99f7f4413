//! A full ring never deadlocks. See invariant 14 (no deadlock when full).

use std::time::Duration;

use bb_commitlog::{Class, LogError, StreamId};

use crate::common::{append, commit, simulate};

#[test]
fn invariant_14_full_ring_resumes_after_a_checkpoint() {
    simulate(31, |world| async move {
        world.format().await;
        let (log, _, process) = world.open().await.unwrap();
        let soon = Duration::from_millis(10);
        let mut acknowledged = 0_u32;
        for _lap in 0..20 {
            // Append until admission blocks.
            loop {
                let record = [&acknowledged.to_le_bytes()[..], &[7; 3000]].concat();
                match world.rt.timeout(soon, append(&log, 1, &record)).await {
                    Ok(appended) => appended.unwrap().durable.await.unwrap(),
                    Err(_) => break,
                }
                acknowledged += 1;
            }
            assert!(world.rt.timeout(soon, log.admit(Class::Rebuild, 10)).await.is_err());
            // Each higher class can still append, using its own reserve.
            for class in [Class::Reclaim, Class::Replication, Class::Control] {
                let mut taken = 0;
                while let Some(mut reservation) = log.try_admit(class, 3000).unwrap() {
                    let record = [&acknowledged.to_le_bytes()[..], &[8; 2996]].concat();
                    log.append(StreamId(1), &mut reservation, &record)
                        .unwrap()
                        .durable
                        .await
                        .unwrap();
                    acknowledged += 1;
                    taken += 1;
                }
                assert!(taken > 3, "{class:?} got {taken}");
            }
            // So can startup records, which cannot wait for a checkpoint.
            assert!(log.try_admit(Class::Start, 3000).unwrap().is_some());
            // A client blocks during the checkpoint and resumes when the checkpoint frees space.
            let (waiting, log2) = (world.rt.clone(), log.clone());
            let waiter =
                waiting.spawn(async move { append(&log2, 2, b"served").await.map(|a| a.lsn) });
            world.rt.yield_now().await;
            let snapshot = acknowledged.to_le_bytes().repeat(10_000);
            let first = log.checkpoint(StreamId(1), snapshot).unwrap();
            // The waiter's record from the previous lap also pins the tail.
            log.checkpoint(StreamId(2), Vec::new()).unwrap().durable.await.unwrap();
            first.durable.await.unwrap();
            waiter.await.unwrap().unwrap();
        }
        assert!(log.head().0 > 10 * crate::common::RING);
        world.cut_power(log, &process);
        let (_, received, _) = world.open().await.unwrap();
        let snapshot = received.snapshot(1).unwrap();
        assert_eq!(snapshot, acknowledged.to_le_bytes().repeat(10_000));
        assert!(received.records(1).is_empty());
    });
}

#[test]
fn invariant_14_higher_class_is_served_first() {
    simulate(32, |world| async move {
        world.format().await;
        let (log, _, _process) = world.open().await.unwrap();
        commit(&log, 1, b"start").await;
        let mut held = Vec::new();
        while let Some(reservation) = log.try_admit(Class::Control, 3000).unwrap() {
            held.push(reservation);
        }
        let order = std::rc::Rc::new(std::cell::RefCell::new(Vec::new()));
        let mut tasks = Vec::new();
        for class in [Class::Rebuild, Class::Client, Class::Replication, Class::Control] {
            let (log, order) = (log.clone(), order.clone());
            tasks.push(world.rt.spawn(async move {
                let _reservation = log.admit(class, 3000).await.unwrap();
                order.borrow_mut().push(class);
            }));
            world.rt.sleep(Duration::from_millis(1)).await;
        }
        while let Some(reservation) = held.pop() {
            drop(reservation);
            world.rt.sleep(Duration::from_millis(1)).await;
        }
        for task in tasks {
            task.await.unwrap();
        }
        let expected = [Class::Control, Class::Replication, Class::Client, Class::Rebuild];
        assert_eq!(*order.borrow(), expected);
        assert_eq!(log.usage().reserved_bytes, 0);
    });
}

#[test]
fn oversized_requests_are_rejected_immediately() {
    simulate(33, |world| async move {
        world.format().await;
        let (log, _, _process) = world.open().await.unwrap();
        let max = log.record_bytes_max();
        assert!(matches!(
            log.admit(Class::Client, max + 1).await.err(),
            Some(LogError::RecordTooLarge { .. })
        ));
        let many = std::iter::repeat_n(max, 10_000);
        assert!(matches!(
            log.admit_all(Class::Client, many).await.err(),
            Some(LogError::Full { .. })
        ));
        let mut small = log.admit(Class::Client, 10).await.unwrap();
        assert!(matches!(
            log.append(StreamId(1), &mut small, &vec![0; max]).err(),
            Some(LogError::Unreserved { .. })
        ));
        let mut large = log.admit(Class::Client, max).await.unwrap();
        log.append(StreamId(1), &mut large, &vec![0; max]).unwrap().durable.await.unwrap();
    });
}

#[test]
fn cancelled_admission_leaks_no_space() {
    simulate(34, |world| async move {
        world.format().await;
        let (log, _, _process) = world.open().await.unwrap();
        commit(&log, 1, b"keeps the tail").await;
        let mut held = Vec::new();
        while let Some(reservation) = log.try_admit(Class::Client, 3000).unwrap() {
            held.push(reservation);
        }
        for _ in 0..10 {
            let wait = log.admit(Class::Client, 3000);
            assert!(world.rt.timeout(Duration::from_millis(1), wait).await.is_err());
        }
        drop(held);
        assert_eq!(log.usage().reserved_bytes, 0);
        assert!(log.try_admit(Class::Client, 3000).unwrap().is_some());
    });
}

#[test]
fn a_checkpoint_lets_other_records_through_between_its_chunks() {
    simulate(35, |world| async move {
        world.format().await;
        let (log, _, _process) = world.open().await.unwrap();
        commit(&log, 1, b"start").await;
        let checkpoint = log.checkpoint(StreamId(1), vec![1; 300_000]).unwrap();
        let mut between = 0;
        while checkpoint.durable.peek().is_none() {
            commit(&log, 2, b"small").await;
            between += 1;
        }
        assert!(between > 10, "{between} records went between the chunks");
    });
}

#[test]
fn failed_try_admit_advances_the_tail() {
    simulate(36, |world| async move {
        world.format().await;
        let (log, _, _process) = world.open().await.unwrap();
        for _ in 0..3 {
            commit(&log, 1, &[1; 100]).await;
        }
        let mut held = Vec::new();
        while let Some(reservation) = log.try_admit(Class::Client, 100).unwrap() {
            held.push(reservation);
        }
        // This frees only a few blocks, which does not justify a trim unless a reservation fails.
        log.checkpoint(StreamId(1), Vec::new()).unwrap().durable.await.unwrap();
        held.truncate(held.len() - 1);
        let used = log.usage().used_bytes;
        while log.try_admit(Class::Client, 4000).unwrap().is_none() {
            world.rt.sleep(Duration::from_millis(1)).await;
        }
        assert!(log.usage().used_bytes < used);
    });
}

#[test]
fn dropping_the_log_fails_its_waiters() {
    simulate(37, |world| async move {
        world.format().await;
        let (log, _, _process) = world.open().await.unwrap();
        let appended = append(&log, 1, b"never leaves").await.unwrap();
        drop(log);
        assert_eq!(appended.durable.await, Err(LogError::Closed));
    });
}

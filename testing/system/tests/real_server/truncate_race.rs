//! Clients open one file with `O_TRUNC` while others write to it, as in IOR without `-g`.

use std::sync::Barrier;
use std::sync::atomic::{AtomicUsize, Ordering};

use bb_client::blocking::Client;

use crate::support::cluster::single;
use crate::support::{TestCluster, read};

const WRITERS: usize = 4;
const RECORDS_PER_WRITER: usize = 150;
const RECORD_BYTES: usize = 47_008;
const ROUNDS: usize = 3;

fn offset(writer: usize, record: usize) -> usize {
    (record * WRITERS + writer) * RECORD_BYTES
}

fn record_of(writer: usize) -> Vec<u8> {
    vec![u8::try_from(writer + 1).expect("few writers"); RECORD_BYTES]
}

/// Returns the number of records that the writer began before every open had returned.
fn write_records(client: &Client, writer: usize, turn: &Barrier, opened: &AtomicUsize) -> usize {
    // Each writer but the first opens the file when its predecessor has commits in flight.
    for _ in 0..writer {
        turn.wait();
    }
    let flags = libc::O_WRONLY | libc::O_CREAT | libc::O_TRUNC;
    let file = client.open(b"/shared", flags, 0o644);
    opened.fetch_add(1, Ordering::SeqCst);
    let (data, mut early) = (record_of(writer), 0);
    let mut write = |records: std::ops::Range<usize>| {
        for record in records {
            early += usize::from(opened.load(Ordering::SeqCst) < WRITERS);
            let file = file.as_ref().map_err(Clone::clone)?;
            file.pwrite(&data, offset(writer, record) as u64)?;
        }
        Ok::<_, bb_client::Error>(())
    };
    let first = write(0..RECORDS_PER_WRITER * 2 / 3);
    turn.wait();
    let second = write(RECORDS_PER_WRITER * 2 / 3..RECORDS_PER_WRITER);
    for _ in writer + 1..WRITERS {
        turn.wait();
    }
    first.and(second).and(file).and_then(|file| file.close()).expect("opens, writes and closes");
    early
}

#[test]
fn real_concurrent_truncates_remove_only_a_prefix_of_each_clients_writes() {
    let cluster = TestCluster::started(single(256));
    let clients: Vec<Client> = (0..WRITERS).map(|_| cluster.client(60)).collect();
    for round in 0..ROUNDS {
        let (turn, opened) = (&Barrier::new(WRITERS), &AtomicUsize::new(0));
        let early: Vec<usize> = std::thread::scope(|scope| {
            let spawn =
                |(writer, client)| scope.spawn(move || write_records(client, writer, turn, opened));
            let threads: Vec<_> = clients.iter().enumerate().map(spawn).collect();
            threads.into_iter().map(|thread| thread.join().expect("writes")).collect()
        });
        let contents = read(&clients[0], "/shared");
        for (writer, early) in early.into_iter().enumerate() {
            let data = record_of(writer);
            let survived = |record: &usize| {
                contents.get(offset(writer, *record)..).is_some_and(|rest| rest.starts_with(&data))
            };
            let survivors: Vec<usize> = (0..RECORDS_PER_WRITER).filter(survived).collect();
            let lost = RECORDS_PER_WRITER - survivors.len();
            let context = format!("round {round}, writer {writer}: {survivors:?} survived");
            assert!(survivors.iter().all(|record| *record >= lost), "{context}");
            assert!(lost <= early, "{context}, and only {early} preceded a truncate");
        }
    }
}

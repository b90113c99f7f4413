//! A client with little memory: every task that waits for memory eventually gets it (invariant 14,
//! no deadlock when full).

use std::rc::Rc;
use std::time::Duration;

use crate::fake::{Fake, Fate, RDWR_CREATE, run};
use bb_client::{Client, ClientOptions};
use bb_proto::Kind;
use bb_runtime::{BufPool, Rt};

async fn client_with(rt: &Rt, fake: &Rc<Fake>, pool: &BufPool, options: ClientOptions) -> Client {
    let seeds = vec![bb_transport::Address::from("server")];
    Client::connect(rt.clone(), pool.clone(), fake.caller(), seeds, options)
        .await
        .expect("connects")
}

/// A timeout that only a hang exceeds.
const LONG: Duration = Duration::from_secs(300);

#[test]
fn waiting_writers_seal_groups_opened_later() {
    run(1, |rt, fake| async move {
        let pool = BufPool::new(32 << 20, false).expect("memory");
        let options = ClientOptions { write_back_bytes: 2 << 20, ..ClientOptions::default() };
        let client = client_with(&rt, &fake, &pool, options).await;
        // Each writer has its own group with a 1 MiB slab, so two fit at a time.
        let writers: Vec<_> = (0..12)
            .map(|n| {
                let client = client.clone();
                rt.spawn(async move {
                    let path = format!("/f{n:02}");
                    let file = client.open(path.as_bytes(), RDWR_CREATE, 0o644).await;
                    let file = file.expect("opens");
                    file.pwrite(&[n; 300_000], 0).await.expect("writes");
                    file
                })
            })
            .collect();
        let all = futures_util::future::join_all(writers);
        let files = rt.timeout(LONG, all).await.expect("no writer hangs");
        for file in files {
            file.expect("runs").close().await.expect("closes");
        }
        assert_eq!(pool.stats().used_bytes, 0, "all buffers are released");
    });
}

#[test]
fn waiting_writer_seals_groups_once_they_become_sealable() {
    run(2, |rt, fake| async move {
        let pool = BufPool::new(32 << 20, false).expect("memory");
        // The budget fits two groups but not three.
        let options = ClientOptions { write_back_bytes: 5 << 19, ..ClientOptions::default() };
        let client = client_with(&rt, &fake, &pool, options).await;
        // Both files have the maximum of sealed groups in flight, plus an open one.
        fake.on_request(|request| match request.kind {
            bb_proto::Kind::Commit => Fate::Delayed(Duration::from_secs(3)),
            _ => Fate::Served,
        });
        let mut files = Vec::new();
        for n in 0..2 {
            let path = format!("/f{n}");
            let file = client.open(path.as_bytes(), RDWR_CREATE, 0o644).await.expect("opens");
            let file = Rc::new(file);
            for record in 0..4 {
                file.pwrite(&[1; 100], record * 100).await.expect("writes");
                let flushed = file.clone();
                drop(rt.spawn(async move { flushed.fsync().await }));
                rt.sleep(Duration::from_millis(1)).await;
            }
            file.pwrite(&[1; 300_000], 400).await.expect("writes");
            files.push(file);
        }
        let third = client.open(b"/third", RDWR_CREATE, 0o644).await.expect("opens");
        let write = third.pwrite(&[3; 300_000], 0);
        rt.timeout(LONG, write).await.expect("does not hang").expect("writes");
    });
}

#[test]
fn open_files_with_enospc_release_their_memory() {
    run(4, |rt, fake| async move {
        let pool = BufPool::new(32 << 20, false).expect("memory");
        // The budget fits two groups.
        let options = ClientOptions {
            write_back_bytes: 2 << 20,
            command_timeout: Duration::from_secs(5),
            ..ClientOptions::default()
        };
        let client = client_with(&rt, &fake, &pool, options).await;
        fake.state.borrow_mut().full = true;
        let writers: Vec<_> = (0..2)
            .map(|n| {
                let client = client.clone();
                rt.spawn(async move {
                    let path = format!("/full{n}");
                    let file = client.open(path.as_bytes(), RDWR_CREATE, 0o644).await;
                    let file = file.expect("opens");
                    let error = file.pwrite(&vec![n; 8 << 20], 0).await.expect_err("no space");
                    assert_eq!(error.errno(), libc::ENOSPC);
                    file
                })
            })
            .collect();
        let _full = futures_util::future::join_all(writers).await;
        fake.state.borrow_mut().full = false;
        let third = client.open(b"/third", RDWR_CREATE, 0o644).await.expect("opens");
        let write = third.pwrite(&[3; 300_000], 0);
        rt.timeout(LONG, write).await.expect("does not hang").expect("writes");
    });
}

#[test]
fn files_with_in_doubt_commits_release_their_memory() {
    run(5, |rt, fake| async move {
        let pool = BufPool::new(32 << 20, false).expect("memory");
        // The budget fits two groups.
        let options = ClientOptions {
            write_back_bytes: 2 << 20,
            request_timeout: Duration::from_secs(1),
            command_timeout: Duration::from_secs(5),
            ..ClientOptions::default()
        };
        let client = client_with(&rt, &fake, &pool, options).await;
        // An open refuses writes after an error, so each write gets an open of its own.
        let silent = [b"/silent0", b"/silent1"];
        let mut files = Vec::new();
        fake.on_request(|request| match request.kind {
            Kind::Commit | Kind::CancelCommit => Fate::Lost,
            _ => Fate::Served,
        });
        for at in 0..6 {
            for path in silent {
                let file = client.open(path, RDWR_CREATE, 0o644).await.expect("opens");
                file.pwrite(&[1; 1_000], at << 20).await.expect("is buffered");
                let error = file.fsync().await.expect_err("no reply");
                assert_eq!(error.errno(), libc::ETIMEDOUT);
                files.push(file);
            }
        }
        fake.on_request(|request| match request.kind {
            Kind::CancelCommit => Fate::Lost,
            _ => Fate::Served,
        });
        for path in silent {
            let file = client.open(path, RDWR_CREATE, 0o644).await.expect("opens");
            file.pwrite(&[2; 900_000], 8 << 20).await.expect("is buffered");
            files.push(file);
        }
        let third = client.open(b"/third", RDWR_CREATE, 0o644).await.expect("opens");
        let write = third.pwrite(&[3; 300_000], 0);
        rt.timeout(LONG, write).await.expect("does not hang").expect("writes");
    });
}

#[test]
fn slow_file_keeps_writing_and_leaves_memory_for_others() {
    run(6, |rt, fake| async move {
        let pool = BufPool::new(128 << 20, false).expect("memory");
        let options = ClientOptions { write_back_bytes: 32 << 20, ..ClientOptions::default() };
        let client = client_with(&rt, &fake, &pool, options).await;
        let slow = client.open(b"/slow", RDWR_CREATE, 0o644).await.expect("opens");
        let other = client.open(b"/other", RDWR_CREATE, 0o644).await.expect("opens");
        fake.on_request(|request| match request.kind {
            Kind::Commit => Fate::Delayed(Duration::from_secs(5)),
            _ => Fate::Served,
        });
        let (data, soon) = (vec![1; 1 << 20], Duration::from_millis(500));
        let mut taken = 0;
        while rt.timeout(soon, slow.pwrite(&data, taken << 20)).await.is_ok() {
            taken += 1;
        }
        assert!((20..=24).contains(&taken), "{taken} MiB");
        fake.no_faults();
        let write = async {
            other.pwrite(&vec![2; 64 << 20], 0).await.expect("writes");
            other.fsync().await.expect("flushes");
        };
        rt.timeout(4 * soon, write).await.expect("does not wait for the slow one");
        slow.fsync().await.expect("flushes");
    });
}

#[test]
fn cached_small_files_do_not_starve_reads_and_writes() {
    run(3, |rt, fake| async move {
        let writer = fake.client(ClientOptions::default()).await;
        let pool = BufPool::new(8 << 20, false).expect("memory");
        let reader = client_with(&rt, &fake, &pool, ClientOptions::default()).await;
        let mut out = [0; 100];
        for n in 0..2_500 {
            let path = format!("/f{n:04}");
            let file = writer.open(path.as_bytes(), RDWR_CREATE, 0o644).await.expect("opens");
            file.pwrite(&[7; 100], 0).await.expect("writes");
            file.close().await.expect("closes");
            let file = reader.open(path.as_bytes(), libc::O_RDONLY, 0).await.expect("opens");
            let read = rt.timeout(LONG, file.pread(&mut out, 0)).await;
            assert_eq!(read.expect("memory is found").expect("reads"), 100);
            file.close().await.expect("closes");
        }
        // A pool page serves one buffer size at a time, and every page holds cached data.
        let file = reader.open(b"/large", RDWR_CREATE, 0o644).await.expect("opens");
        let write = async {
            file.pwrite(&vec![9; 3 << 20], 0).await.expect("writes");
            file.fsync().await
        };
        rt.timeout(LONG, write).await.expect("memory is found").expect("is durable");
        assert!(pool.stats().used_bytes <= 4 << 20, "the cache accounts for allocated memory");
    });
}

#[test]
fn borrowing_reads_return_the_file_and_outlast_a_full_pool() {
    const LEN: usize = 24 << 20;
    run(3, |rt, fake| async move {
        let (mut random, mut model) = (fastrand::Rng::with_seed(3), vec![0; LEN]);
        let pool = BufPool::new(16 << 20, false).expect("memory");
        let client = client_with(&rt, &fake, &pool, ClientOptions::default()).await;
        let file = client.open(b"/f", RDWR_CREATE, 0o644).await.expect("opens");
        // The file starts with a hole.
        random.fill(&mut model[70_000..]);
        file.pwrite(&model[70_000..], 70_000).await.expect("writes");
        file.fsync().await.expect("syncs");
        let mut lent = 0;
        for round in 0..40 {
            // The first read is larger than the pool.
            let (at, len) = match round {
                0 => (0, LEN + 1),
                _ => (random.usize(..LEN), random.usize(1..2 << 20)),
            };
            let expected = at..LEN.min(at + len);
            let changed = random.usize(expected.clone());
            model[changed] ^= 1;
            file.pwrite(&model[changed..=changed], changed as u64).await.expect("writes");
            let mut out = vec![0xEE; len];
            let read = rt.timeout(LONG, file.pread_borrowing(None, &mut out, at as u64)).await;
            let (len, mut loans) = read.expect("does not hang").expect("reads");
            let slices = loans.gather(&out[..len]);
            let read = slices.iter().map(|slice| &slice[..]).collect::<Vec<_>>().concat();
            assert!(read == model[expected], "round {round}");
            lent += usize::from(read != out[..len]);
        }
        assert!(lent > 30, "only {lent} reads saved a copy");
    });
}

#[test]
fn failure_of_an_acknowledged_write_is_reported_by_fsync() {
    run(4, |_, fake| async move {
        let client = fake.client(ClientOptions::default()).await;
        let file = client.open(b"/f", RDWR_CREATE, 0o644).await.expect("opens");
        file.pwrite(b"first", 0).await.expect("writes");
        let end = file.acknowledgeable_end();
        assert!(end > 0);
        file.pwrite_acknowledged(None, b"lost", end).await;
        assert_eq!(file.acknowledgeable_end(), 0);
        assert_eq!(file.fsync().await.expect_err("lost a write").errno(), libc::EFBIG);
    });
}

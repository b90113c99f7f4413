//! File I/O through the client against the fake cluster, with and without faults.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use crate::fake::{Fake, Fate, RDWR_CREATE, quick, run};
use bb_client::{Client, ClientOptions, File};
use bb_cluster::DeviceState;
use bb_proto::engine::ReadBytes;
use bb_proto::meta::{FileSize, decode};
use bb_proto::{Code, Failure, Kind};
use bb_runtime::Rt;

pub fn pattern(seed: usize, len: usize) -> Vec<u8> {
    (0..len).map(|i| u8::try_from((i * 31 + i / 251 + seed * 97) % 256).expect("a byte")).collect()
}

pub async fn open(client: &Client, path: &str) -> File {
    client.open(path.as_bytes(), RDWR_CREATE, 0o644).await.expect("opens")
}

async fn read_all(file: &File) -> Vec<u8> {
    let mut out = vec![0; 9 << 20];
    let len = file.pread(&mut out, 0).await.expect("reads");
    out.truncate(len);
    out
}

#[test]
fn closed_data_is_visible_to_another_client() {
    run(1, |rt, fake| async move {
        let (a, b) = (fake.client(quick()).await, fake.client(quick()).await);
        for (n, len) in
            [0, 1, 3_901, 16_384, 16_385, 40_000, 1 << 20, 5_000_001].into_iter().enumerate()
        {
            let path = format!("/f{n}");
            let data = pattern(n, len);
            let file = open(&a, &path).await;
            assert_eq!(file.pwrite(&data, 0).await.expect("writes"), len);
            assert!(read_all(&file).await == data, "reads its own writes");
            file.close().await.expect("closes");
            let file = b.open(path.as_bytes(), libc::O_RDONLY, 0).await.expect("opens");
            assert!(read_all(&file).await == data, "{len}");
            file.close().await.expect("closes");
        }
        // A read-only close is sent in the background.
        rt.sleep(Duration::from_millis(10)).await;
        let state = fake.state.borrow();
        assert_eq!(state.inline.len(), 3, "small files are stored inline");
        assert!(state.files.values().all(|f| f.opens == 0));
    });
}

#[test]
fn small_file_is_delivered_with_its_open() {
    run(1, |_rt, fake| async move {
        let (a, b) = (fake.client(quick()).await, fake.client(quick()).await);
        for (n, len) in [3_901, 16_384, 40_000].into_iter().enumerate() {
            let data = pattern(n, len);
            let file = open(&a, "/f").await;
            file.truncate(0).await.expect("truncates");
            file.pwrite(&data, 0).await.expect("writes");
            file.close().await.expect("closes");
            let requests =
                || [Kind::Lookup, Kind::GetInline, Kind::FileStat].map(|k| fake.served(k));
            let before = requests();
            let file = b.open(b"/f", libc::O_RDONLY, 0).await.expect("opens");
            assert!(read_all(&file).await == data, "{len}");
            assert_eq!(requests(), before, "{len}");
            file.close().await.expect("closes");
        }
    });
}

#[test]
fn read_only_close_waits_only_when_many_are_in_flight() {
    run(1, |rt, fake| async move {
        let client = fake.client(quick()).await;
        open(&client, "/f").await.close().await.expect("closes");
        let slow = Duration::from_millis(500);
        fake.on_request(move |request| {
            if request.kind == Kind::FileClose { Fate::Delayed(slow) } else { Fate::Served }
        });
        let mut waited = Vec::new();
        for _ in 0..66 {
            let file = client.open(b"/f", libc::O_RDONLY, 0).await.expect("opens");
            let begin = rt.now();
            file.close().await.expect("closes");
            waited.push(rt.now().since(begin) >= slow / 2);
        }
        assert_eq!(waited.iter().filter(|waited| **waited).count(), 1, "{waited:?}");
        rt.sleep(2 * slow).await;
        assert_eq!(fake.state.borrow().files[&b"/f"[..]].opens, 0);
    });
}

#[test]
fn close_reports_the_bytes_that_its_open_has_read() {
    run(1, |rt, fake| async move {
        let client = fake.client(quick()).await;
        let file = open(&client, "/f").await;
        file.pwrite(&pattern(1, 100_000), 0).await.expect("writes");
        file.close().await.expect("closes");
        let reported = Rc::new(RefCell::new(Vec::new()));
        let closes = reported.clone();
        fake.on_request(move |request| {
            if request.kind == Kind::FileClose {
                closes.borrow_mut().push(decode::<FileSize>(&request.body).expect("valid").reads);
            }
            Fate::Served
        });
        let read = || client.open(b"/f", libc::O_RDONLY, 0);
        let unused = read().await.expect("opens");
        let used = read().await.expect("opens");
        read_all(&used).await;
        for file in [unused, used] {
            file.close().await.expect("closes");
            rt.sleep(Duration::from_millis(10)).await;
        }
        assert_eq!(*reported.borrow(), [None, Some(ReadBytes { buffer: 100_000, backing: 0 })]);
    });
}

#[test]
fn close_during_reopen_leaks_no_open() {
    run(1, |rt, fake| async move {
        let client = fake.client(quick()).await;
        let file = open(&client, "/f").await;
        file.pwrite(&pattern(1, 3 << 20), 0).await.expect("writes");
        file.close().await.expect("closes");
        let read = || client.open(b"/f", libc::O_RDONLY, 0);
        let (first, second) = (read().await.expect("opens"), read().await.expect("opens"));
        let before = fake.served(Kind::FileClose);
        // The server has lost the file's record, so the client repeats each open in turn.
        let refused = Cell::new(false);
        fake.on_request(move |request| match request.kind {
            Kind::Lookup if !refused.replace(true) => {
                Fate::Refused(Failure::new(Code::StaleFile, "unknown file"))
            }
            Kind::Namespace => Fate::ReplyDelayed(Duration::from_millis(100)),
            _ => Fate::Served,
        });
        let later = async {
            rt.sleep(Duration::from_millis(150)).await;
            second.close().await
        };
        let (bytes, closed) = futures_util::future::join(read_all(&first), later).await;
        closed.expect("closes");
        assert_eq!(bytes.len(), 3 << 20);
        // The fake counts two opens and two reopens. A real server would recognize the first reopen
        // as the same open.
        rt.sleep(Duration::from_millis(10)).await;
        assert_eq!(fake.state.borrow().files[&b"/f"[..]].opens, 2);
        assert_eq!(fake.served(Kind::FileClose) - before, 2, "closed under both of its ids");
    });
}

#[test]
fn small_writes_use_blocks_when_inline_space_is_full() {
    run(1, |_rt, fake| async move {
        let client = fake.client(quick()).await;
        let refused = Rc::new(Cell::new(0));
        let counted = refused.clone();
        fake.on_request(move |request| {
            if request.kind == Kind::Commit && request.payload.iter().any(|part| !part.is_empty()) {
                counted.set(counted.get() + 1);
                return Fate::Refused(Failure::new(Code::NoSpace, "metadata memory is full"));
            }
            Fate::Served
        });
        let file = open(&client, "/f").await;
        for at in 0..20 {
            file.pwrite(&pattern(at, 4096), at as u64 * 4096).await.expect("writes");
            file.fsync().await.expect("fsync");
        }
        assert_eq!(refused.get(), 1, "the node is tried only once");
        assert_eq!(read_all(&file).await.len(), 20 * 4096);
    });
}

#[test]
fn block_padding_is_zeroed() {
    run(1, |_rt, fake| async move {
        let client = fake.client(quick()).await;
        let large = open(&client, "/large").await;
        large.pwrite(&vec![0xa5; 4 << 20], 0).await.expect("writes");
        large.fsync().await.expect("fsync");
        fake.on_request(|request| {
            let inline =
                request.kind == Kind::Commit && request.payload.iter().any(|p| !p.is_empty());
            let full = || Fate::Refused(Failure::new(Code::NoSpace, "metadata memory is full"));
            if inline { full() } else { Fate::Served }
        });
        let earlier = fake.state.borrow().blocks.clone();
        let small = open(&client, "/small").await;
        small.pwrite(&[0xa5; 3_000], 0).await.expect("writes");
        small.fsync().await.expect("fsync");
        let state = fake.state.borrow();
        let new = state.blocks.iter().filter(|(key, _)| !earlier.contains_key(key));
        let blocks: Vec<&Vec<u8>> = new.map(|(_, (bytes, _))| bytes).collect();
        assert!(!blocks.is_empty());
        for block in blocks {
            let (written, behind) = block.split_at(3_000);
            assert!(written.iter().all(|b| *b == 0xa5) && behind.iter().all(|b| *b == 0));
        }
    });
}

#[test]
fn small_file_commit_carries_close_size_and_mtime() {
    run(1, |_rt, fake| async move {
        let client = fake.client(quick()).await;
        let (small, twice) = (open(&client, "/small").await, open(&client, "/twice").await);
        small.pwrite(&pattern(1, 3_901), 0).await.expect("writes");
        small.close().await.expect("closes");
        let requests = |kind| fake.state.borrow().served.get(&kind).copied().unwrap_or(0);
        assert_eq!(
            (requests(Kind::Commit), requests(Kind::FileClose), requests(Kind::FileSize)),
            (1, 0, 0)
        );
        // After the fsync, no commit is left to carry the close.
        twice.pwrite(&pattern(2, 3_901), 0).await.expect("writes");
        twice.fsync().await.expect("fsync");
        let other = open(&client, "/twice").await;
        other.pwrite(&pattern(3, 100), 5_000).await.expect("writes");
        // Each of the two opens is closed once.
        let closed = futures_util::future::join(twice.close(), other.close()).await;
        closed.0.and(closed.1).expect("both close");
        let state = fake.state.borrow();
        let observed = state.files.values().map(|f| (f.opens, f.mtime_ns != 0));
        assert_eq!(observed.collect::<Vec<_>>(), [(0, true), (0, true)]);
        let size = |path: &[u8]| state.files[path].size;
        assert_eq!((size(b"/small"), size(b"/twice")), (3_901, 5_100));
    });
}

#[test]
fn close_does_not_repeat_the_mtime_of_fsync_or_fallocate() {
    run(1, |_rt, fake| async move {
        let client = fake.client(quick()).await;
        // Some of these regions belong to another partition than the size and mtime.
        for region in 0..9 {
            let path = format!("/{region}");
            let file = open(&client, &path).await;
            if region == 0 {
                file.allocate(0, 0, 100).await.expect("extends");
            } else {
                file.pwrite(&pattern(1, 100), region << 30).await.expect("writes");
                file.fsync().await.expect("fsync");
            }
            let set_mtime = |mtime_ns| {
                let mut state = fake.state.borrow_mut();
                let file = state.files.get_mut(path.as_bytes()).expect("exists");
                std::mem::replace(&mut file.mtime_ns, mtime_ns)
            };
            assert!(set_mtime(1) > 1);
            file.close().await.expect("closes");
            assert_eq!(set_mtime(1), 1, "region {region}");
        }
    });
}

#[test]
fn invariant_8_close_fails_unless_the_name_is_durable() {
    run(1, |_rt, fake| async move {
        let client = fake.client(quick()).await;
        let named = |path: &[u8]| fake.state.borrow().files[path].durable_names;
        for (path, len) in [("/small", 3_901), ("/large", 3 << 20), ("/empty", 0)] {
            let file = open(&client, path).await;
            file.pwrite(&pattern(1, len), 0).await.expect("writes");
            fake.state.borrow_mut().names_fail = true;
            let refused = file.close().await.expect_err("the name is not durable");
            assert_eq!((refused.errno(), named(path.as_bytes())), (libc::EIO, 0), "{path}");
            fake.state.borrow_mut().names_fail = false;
            // The data is stored regardless.
            let again = open(&client, path).await;
            assert!(read_all(&again).await == pattern(1, len), "{path}");
            again.close().await.expect("closes");
            assert_eq!(named(path.as_bytes()), 1, "{path}");
        }
        fake.rt.sleep(Duration::from_secs(1)).await;
        let state = fake.state.borrow();
        assert!(state.files.values().all(|file| file.opens == 0), "every open is closed");
    });
}

#[test]
fn invariant_7_delayed_truncate_reply_does_not_change_the_size() {
    run(1, |rt, fake| async move {
        let client = fake.client(quick()).await;
        let file = open(&client, "/f").await;
        let cuts = Cell::new(0);
        *fake.hook.borrow_mut() = Some(Box::new(move |request| {
            if request.kind == Kind::FileTruncate && cuts.replace(1) == 0 {
                return Fate::ReplyDelayed(Duration::from_secs(1));
            }
            Fate::Served
        }));
        let later = async {
            rt.sleep(Duration::from_millis(100)).await;
            file.truncate(300).await
        };
        let (first, second) = futures_util::future::join(file.truncate(5_000), later).await;
        first.and(second).expect("both truncate");
        assert_eq!(file.size_hint(), 300);
        file.pwrite(&pattern(1, 100), 400).await.expect("writes");
        file.fsync().await.expect("durable");
        assert_eq!(fake.state.borrow().files[&b"/f"[..]].size, 500);
        file.close().await.expect("closes");
    });
}

#[test]
fn random_reads_writes_truncates_and_reopens_match_a_byte_array() {
    for seed in 0..12 {
        run(seed, |rt, fake| async move {
            let options = ClientOptions { write_back_bytes: 2 << 20, ..quick() };
            let (a, b) = (fake.client(options).await, fake.client(quick()).await);
            let mut model: Vec<u8> = Vec::new();
            let mut file = open(&a, "/f").await;
            for step in 0..120 {
                let draw = |below: u64| usize::try_from(rt.random_below(below)).expect("small");
                match draw(12) {
                    0..=5 => {
                        let (at, len) = (draw(3 << 20), [10, 5_000, 300_000][draw(3)]);
                        let data = pattern(step, 1 + draw(len));
                        file.pwrite(&data, at as u64).await.expect("writes");
                        model.resize(model.len().max(at + data.len()), 0);
                        model[at..at + data.len()].copy_from_slice(&data);
                    }
                    6..=8 => {
                        let (at, len) = (draw(3 << 20), 1 + draw(400_000));
                        let mut out = vec![0xEE; len];
                        let got = file.pread(&mut out, at as u64).await.expect("reads");
                        let end = model.len().min(at + len);
                        assert_eq!(got, end.saturating_sub(at), "seed {seed} step {step}");
                        assert!(out[..got] == model[at.min(end)..end], "seed {seed} step {step}");
                    }
                    9 => file.fsync().await.expect("fsyncs"),
                    10 => {
                        let size = draw(4 << 20);
                        file.truncate(size as u64).await.expect("truncates");
                        model.resize(size, 0);
                    }
                    _ => {
                        file.close().await.expect("closes");
                        let other = b.open(b"/f", libc::O_RDONLY, 0).await.expect("opens");
                        assert!(read_all(&other).await == model, "seed {seed} step {step}");
                        other.close().await.expect("closes");
                        file = open(&a, "/f").await;
                    }
                }
            }
            file.close().await.expect("closes");
        });
    }
}

/// Injects faults: drops requests and replies, delays requests, replies busy, advances the horizon
/// and drops sessions.
fn inject_faults(rt: &Rt, fake: &Rc<Fake>) {
    let (rt, fake2) = (rt.clone(), Rc::downgrade(fake));
    fake.on_request(move |request| {
        if request.kind == Kind::GetMap {
            return Fate::Served;
        }
        if rt.random_below(40) == 0
            && let Some(fake) = fake2.upgrade()
        {
            // Keep the horizon below the slot of new groups.
            let slot = fake.tick().saturating_sub(2);
            fake.state.borrow_mut().horizon = slot;
        }
        if rt.random_below(100) == 0
            && let Some(fake) = fake2.upgrade()
        {
            fake.state.borrow_mut().sessions.clear();
        }
        match rt.random_below(30) {
            0 => Fate::Lost,
            1 => Fate::ReplyLost,
            2 => Fate::NotConnected,
            3 => Fate::Refused(Failure::new(Code::Busy, "")),
            4 => Fate::Delayed(Duration::from_millis(rt.random_below(4_000))),
            _ => Fate::Served,
        }
    });
}

/// Writes, fsyncs and verifies under injected faults. Panics on wrong data.
fn run_with_faults(seed: u64) {
    run(seed, |rt, fake| async move {
        let client = fake.client(quick()).await;
        inject_faults(&rt, &fake);
        let file = open(&client, "/f").await;
        let mut model = vec![0_u8; 3 << 20];
        for step in 0..25 {
            let draw = |below: u64| usize::try_from(rt.random_below(below)).expect("small");
            let at = draw(2 << 20);
            let data = pattern(step, 1 + draw(200_000));
            file.pwrite(&data, at as u64).await.expect("writes");
            model[at..at + data.len()].copy_from_slice(&data);
            if draw(3) == 0 {
                file.fsync().await.expect("fsyncs");
                let bytes = fake.contents(b"/f");
                assert!(bytes == model[..bytes.len()], "seed {seed} step {step}");
            }
        }
        file.fsync().await.expect("fsyncs");
        fake.no_faults();
        let got = read_all(&file).await;
        assert!(got == model[..got.len()], "seed {seed}");
        rt.sleep(Duration::from_secs(20)).await;
        let late = fake.contents(b"/f");
        assert!(late == model[..late.len()], "delayed requests change nothing: seed {seed}");
    });
}

#[test]
fn acknowledged_writes_read_back_under_faults() {
    (0..30).for_each(run_with_faults);
}

#[cfg(feature = "mutants")]
#[test]
fn client_mutants_are_detected() {
    use bb_mutants::Mutant;
    let assert_detected = |mutant: Mutant, test: fn(u64)| {
        let _injection = mutant.inject();
        let survives = |seed| std::panic::catch_unwind(|| test(seed)).is_ok();
        assert!(!(0..20).all(survives), "{mutant:?} was not detected");
    };
    assert_detected(Mutant::DropSealedBeforeCommit, run_with_faults);
    assert_detected(Mutant::FsyncBeforeCommit, run_with_faults);
    assert_detected(Mutant::SkipReorderWait, run_with_delayed_commit);
    assert_detected(Mutant::TrustCrc, run_with_bit_rot);
}

/// Flips a bit in a data block and reads the file back.
fn run_with_bit_rot(seed: u64) {
    run(seed, |_rt, fake| async move {
        let client = fake.client(quick()).await;
        let file = open(&client, "/f").await;
        file.pwrite(&pattern(3, 300_000), 0).await.expect("writes");
        file.fsync().await.expect("fsyncs");
        for ((_, _, index), (bytes, _)) in &mut fake.state.borrow_mut().blocks {
            if *index == 0 {
                bytes[1000] ^= 4;
            }
        }
        assert!(read_all(&file).await == pattern(3, 300_000));
        assert_eq!(client.reconstructed_blocks(), 1);
    });
}

#[test]
fn client_detects_bit_rot_and_reconstructs() {
    run_with_bit_rot(1);
}

#[test]
fn invariant_3_overlapping_commit_waits_for_the_earlier_outcome() {
    (0..5).for_each(run_with_delayed_commit);
}

/// Delays the first of two overlapping commits.
fn run_with_delayed_commit(seed: u64) {
    run(seed, |rt, fake| async move {
        let client = fake.client(quick()).await;
        let file = open(&client, "/f").await;
        file.pwrite(&pattern(0, 10), 500_000).await.expect("writes");
        file.fsync().await.expect("fsyncs");
        // The first commit is delayed for longer than the request timeout.
        let first = Cell::new(true);
        fake.on_request(move |request| {
            if request.kind == Kind::Commit && first.replace(false) {
                return Fate::Delayed(Duration::from_secs(3));
            }
            Fate::Served
        });
        file.pwrite(&pattern(1, 100_000), 0).await.expect("writes");
        let started = rt.now();
        let inner = file.pwrite(&pattern(1, 1), 0).await;
        inner.expect("writes");
        let flush = file.fsync();
        let mut flush = Box::pin(flush);
        assert!(rt.timeout(Duration::from_millis(100), &mut flush).await.is_err());
        file.pwrite(&pattern(2, 100_000), 50_000).await.expect("writes");
        file.fsync().await.expect("fsyncs");
        flush.await.expect("fsyncs");
        assert!(rt.now().since(started) >= Duration::from_secs(2), "it waited");
        rt.sleep(Duration::from_secs(10)).await;
        let bytes = fake.contents(b"/f");
        assert!(bytes[50_000..150_000] == pattern(2, 100_000));
        assert!(bytes[..50_000] == pattern(1, 100_000)[..50_000]);
    });
}

#[test]
fn calls_in_flight_survive_a_server_restart() {
    run(6, |rt, fake| async move {
        let client = fake.client(quick()).await;
        let file = Rc::new(open(&client, "/f").await);
        fake.down.set(true);
        let (f, c) = (file.clone(), client.clone());
        let write = rt.spawn(async move {
            f.pwrite(&pattern(1, 3 << 20), 0).await.expect("writes");
            f.fsync().await.expect("fsyncs");
        });
        let mkdir = rt.spawn(async move { c.mkdir(b"/d", 0o755).await });
        rt.sleep(Duration::from_secs(30)).await;
        assert!(!write.is_finished() && !mkdir.is_finished());
        fake.down.set(false);
        write.await.expect("runs");
        mkdir.await.expect("runs").expect("created");
        assert!(read_all(&file).await == pattern(1, 3 << 20));
    });
}

#[test]
fn retried_mkdir_is_executed_once() {
    run(7, |_rt, fake| async move {
        let client = fake.client(quick()).await;
        let first = Cell::new(true);
        fake.on_request(move |request| {
            let lost = request.kind == Kind::Namespace && first.replace(false);
            if lost { Fate::ReplyLost } else { Fate::Served }
        });
        client.mkdir(b"/d", 0o755).await.expect("not EEXIST");
        assert_eq!(fake.served(Kind::Namespace), 2);
        assert_eq!(client.mkdir(b"/d", 0o755).await.expect_err("exists").errno(), libc::EEXIST);
    });
}

#[test]
fn lost_session_is_replaced_and_unacknowledged_data_is_rewritten() {
    run(8, |_rt, fake| async move {
        let client = fake.client(quick()).await;
        let file = open(&client, "/f").await;
        file.pwrite(&pattern(1, 700_000), 0).await.expect("writes");
        fake.state.borrow_mut().sessions.clear();
        file.fsync().await.expect("fsyncs in a new session");
        fake.state.borrow_mut().sessions.clear();
        assert!(read_all(&file).await == pattern(1, 700_000));
        fake.state.borrow_mut().sessions.clear();
        file.pwrite(&pattern(2, 10_000), 0).await.expect("writes");
        file.close().await.expect("closes");
        assert_eq!(fake.contents(b"/f")[..10_000], pattern(2, 10_000));
    });
}

#[test]
fn lost_device_is_reconstructed_from_parity() {
    run(9, |_rt, fake| async move {
        let client = fake.client(quick()).await;
        let file = open(&client, "/f").await;
        let data = pattern(3, 4 << 20);
        file.pwrite(&data, 0).await.expect("writes");
        file.close().await.expect("closes");
        let data_block = {
            let state = fake.state.borrow();
            let found = state.blocks.keys().find(|(.., index)| *index == 0).map(|(d, ..)| *d);
            found.expect("a data block")
        };
        fake.state.borrow_mut().failed_devices.insert(data_block);
        let other = fake.client(quick()).await;
        let file = other.open(b"/f", libc::O_RDONLY, 0).await.expect("opens");
        assert!(read_all(&file).await == data);
        assert!(other.reconstructed_blocks() > 0);
        let file = open(&client, "/g").await;
        file.pwrite(&data, 0).await.expect("writes");
        file.close().await.expect("goes to the other three");
    });
}

#[test]
fn degraded_sequential_read_fetches_each_segment_once() {
    run(9, |_rt, fake| async move {
        const LEN: usize = 8 << 20;
        let client = fake.client(quick()).await;
        let file = open(&client, "/f").await;
        file.pwrite(&pattern(3, LEN), 0).await.expect("writes");
        file.close().await.expect("closes");
        // Some groups lose a data block, some their parity, and some nothing.
        fake.change_map(|map| map.devices[1].state = DeviceState::Failed.into());
        let reader = fake.client(ClientOptions { read_cache_bytes: 6 << 20, ..quick() }).await;
        let file = reader.open(b"/f", libc::O_RDONLY, 0).await.expect("opens");
        let (mut out, data) = (vec![0; 50_000], pattern(3, LEN));
        for at in (0..LEN).step_by(out.len()) {
            let len = file.pread(&mut out, at as u64).await.expect("reads");
            assert!(out[..len] == data[at..at + len], "at {at}");
        }
        assert!(reader.reconstructed_blocks() >= 4, "{}", reader.reconstructed_blocks());
        let gets = fake.state.borrow().served[&Kind::GetBlock];
        assert!((32..=34).contains(&gets), "{gets} requests for 32 segments");
    });
}

#[test]
fn surviving_block_of_a_lost_group_is_readable() {
    run(9, |_rt, fake| async move {
        const BLOCK: usize = 1 << 20;
        let client = fake.client(quick()).await;
        let file = open(&client, "/f").await;
        let data = pattern(3, 2 * BLOCK);
        file.pwrite(&data, 0).await.expect("writes");
        file.close().await.expect("closes");
        let holds = |index: u8| {
            let state = fake.state.borrow();
            let found = state.blocks.keys().find(|(.., i)| *i == index).map(|(d, ..)| *d);
            found.expect("a block")
        };
        let lost = [holds(0), holds(2)];
        fake.change_map(|map| {
            let gone = map.devices.iter_mut().filter(|device| lost.contains(&device.id));
            gone.for_each(|device| device.state = DeviceState::Failed.into());
        });
        let reader = fake.client(quick()).await;
        let file = reader.open(b"/f", libc::O_RDONLY, 0).await.expect("opens");
        let mut out = vec![0; 64 << 10];
        for at in (BLOCK..2 * BLOCK).step_by(out.len()) {
            let len = file.pread(&mut out, at as u64).await.expect("is there");
            assert!(out[..len] == data[at..at + len], "at {at}");
        }
        let error = file.pread(&mut out, 0).await.expect_err("is lost");
        assert_eq!(error.errno(), libc::EIO, "{error}");
    });
}

#[test]
fn invariant_3_timed_out_commit_is_cancelled_before_a_later_one() {
    run(12, |rt, fake| async move {
        let client = fake.client(quick()).await;
        let file = open(&client, "/f").await;
        let lost = Rc::new(Cell::new(true));
        let losing = lost.clone();
        fake.on_request(move |request| match request.kind {
            Kind::Commit | Kind::CancelCommit if losing.get() => Fate::Lost,
            _ => Fate::Served,
        });
        file.pwrite(&pattern(1, 50_000), 0).await.expect("is buffered");
        assert!(file.fsync().await.is_err());
        assert!(file.close().await.is_err());
        let file = open(&client, "/f").await;
        file.pwrite(&pattern(2, 50_000), 0).await.expect("is buffered");
        rt.sleep(Duration::from_secs(1)).await;
        assert!(fake.state.borrow().applied.is_empty(), "waits for the cancel");
        lost.set(false);
        file.fsync().await.expect("fsyncs");
        assert_eq!(fake.state.borrow().cancelled.len(), 1);
        assert!(read_all(&file).await == pattern(2, 50_000));
    });
}

#[test]
fn many_small_fragments_are_split_across_commits() {
    const WRITES: usize = 10_000;
    run(8, |_, fake| async move {
        let client = fake.client(quick()).await;
        let file = open(&client, "/f").await;
        let record = pattern(1, 100);
        for n in 0..WRITES as u64 {
            file.pwrite(&record, n * 300).await.expect("writes");
        }
        file.fsync().await.expect("all of it is durable");
        let contents = fake.contents(b"/f");
        assert_eq!(contents.len(), 300 * (WRITES - 1) + 100);
        assert!(contents.chunks(300).all(|chunk| chunk[..100] == record));
    });
}

#[test]
fn truncate_discards_only_earlier_writes() {
    run(13, |_rt, fake| async move {
        let (a, b) = (fake.client(quick()).await, fake.client(quick()).await);
        let file = open(&a, "/f").await;
        file.pwrite(&pattern(1, 100_000), 0).await.expect("writes");
        let again = a.open(b"/f", libc::O_RDWR | libc::O_TRUNC, 0).await.expect("opens");
        assert!(read_all(&again).await.is_empty(), "unsealed data is truncated too");
        again.pwrite(b"new", 0).await.expect("writes");
        // Another client truncates the file, so the commit has a stale epoch.
        b.truncate(b"/f", 1).await.expect("truncates");
        again.close().await.expect("closes");
        file.close().await.expect("closes");
        let file = b.open(b"/f", libc::O_RDONLY, 0).await.expect("opens");
        assert_eq!(read_all(&file).await, b"new");
    });
}

#[test]
fn appends_of_two_clients_do_not_overwrite_each_other() {
    run(14, |_rt, fake| async move {
        let (a, b) = (fake.client(quick()).await, fake.client(quick()).await);
        let flags = RDWR_CREATE | libc::O_APPEND;
        let (f, g) = (
            a.open(b"/f", flags, 0o644).await.expect("opens"),
            b.open(b"/f", flags, 0o644).await.expect("opens"),
        );
        for n in 0..10 {
            f.pwrite(&pattern(n, 100), 0).await.expect("appends");
            g.pwrite(&pattern(n + 100, 100), 0).await.expect("appends");
        }
        f.close().await.expect("closes");
        g.close().await.expect("closes");
        let bytes = fake.contents(b"/f");
        assert_eq!(bytes.len(), 2_000);
        assert_eq!(bytes[1_900..], pattern(109, 100));
        assert_eq!(bytes[..100], pattern(0, 100));
    });
}

#[test]
fn bytes_that_no_fragment_covers_come_from_the_backing_file_system() {
    run(15, |_rt, fake| async move {
        let client = fake.client(quick()).await;
        open(&client, "/f").await.close().await.expect("closes");
        {
            let mut state = fake.state.borrow_mut();
            let file = state.files.get_mut(&b"/f"[..]).expect("created");
            file.backing = pattern(7, 3_000_000);
            file.size = 3_000_000;
        }
        let file = open(&client, "/f").await;
        file.pwrite(b"xyz", 1_000_000).await.expect("writes");
        let mut expected = pattern(7, 3_000_000);
        expected[1_000_000..1_000_003].copy_from_slice(b"xyz");
        assert!(read_all(&file).await == expected);
        file.pwrite(b"end", 3_500_000).await.expect("writes");
        file.fsync().await.expect("fsyncs");
        expected.resize(3_500_000, 0);
        expected.extend(b"end");
        assert!(read_all(&file).await == expected, "zeros between");
    });
}

#[test]
fn open_sees_the_current_size_despite_reordered_replies() {
    // The older reply arrives first or last.
    for older_ms in [30, 50] {
        run(25, |rt, fake| async move {
            let client = fake.client(quick()).await;
            let resize = |size: usize| {
                let mut state = fake.state.borrow_mut();
                let file = state.files.get_mut(&b"/f"[..]).expect("created");
                file.backing = pattern(7, size);
                file.size = size as u64;
            };
            open(&client, "/f").await.close().await.expect("closes");
            resize(3_000);
            let mut delays = [40, older_ms];
            fake.on_request(move |request| match request.kind {
                Kind::Namespace => {
                    delays.reverse();
                    Fate::ReplyDelayed(Duration::from_millis(delays[0]))
                }
                _ => Fate::Served,
            });
            let (other, path) = (client.clone(), "/f");
            let older = rt.spawn(async move { open(&other, path).await });
            rt.sleep(Duration::from_millis(1)).await;
            // The file is shortened out of band, which does not change the truncate epoch.
            resize(1_000);
            let newer = open(&client, path).await;
            assert!(read_all(&newer).await == pattern(7, 1_000), "{older_ms}");
            drop((older.await.expect("opened"), newer));
        });
    }
}

#[test]
fn stat_sees_earlier_writes_if_the_file_closes_before_the_reply() {
    run(27, |rt, fake| async move {
        let client = fake.client(quick()).await;
        let file = open(&client, "/f").await;
        file.pwrite(&pattern(1, 3_000), 0).await.expect("writes");
        // The stat is served before the write is committed, and its reply is delayed.
        fake.on_request(|request| match request.kind {
            Kind::Namespace => Fate::ReplyDelayed(Duration::from_millis(50)),
            _ => Fate::Served,
        });
        let stat_client = client.clone();
        let stat = rt.spawn(async move { stat_client.stat(b"/f").await });
        rt.sleep(Duration::from_millis(1)).await;
        file.close().await.expect("closes");
        assert_eq!(stat.await.expect("runs").expect("there").size, 3_000);
    });
}

#[test]
fn close_does_not_undo_a_remote_truncate() {
    run(26, |rt, fake| async move {
        let (client, other) = (fake.client(quick()).await, fake.client(quick()).await);
        let (closed, kept) = (open(&client, "/f").await, open(&client, "/f").await);
        closed.pwrite(&pattern(1, 3_000), 0).await.expect("writes");
        closed.fsync().await.expect("fsyncs");
        other.truncate(b"/f", 100).await.expect("truncates");
        fake.on_request(|request| match request.kind {
            Kind::Namespace => Fate::ReplyDelayed(Duration::from_millis(50)),
            _ => Fate::Served,
        });
        let (stat_client, rt2) = (client.clone(), rt.clone());
        let stat = rt2.spawn(async move { stat_client.stat(b"/f").await });
        rt.sleep(Duration::from_millis(1)).await;
        closed.close().await.expect("closes");
        assert_eq!(stat.await.expect("runs").expect("there").size, 100);
        drop(kept);
    });
}

#[test]
fn stale_fragment_map_is_fetched_again() {
    run(16, |_rt, fake| async move {
        let (a, b) = (fake.client(quick()).await, fake.client(quick()).await);
        let file = open(&a, "/f").await;
        file.pwrite(&pattern(1, 100_000), 0).await.expect("writes");
        file.fsync().await.expect("fsyncs");
        let reader = b.open(b"/f", libc::O_RDONLY, 0).await.expect("opens");
        let mut out = vec![0; 10];
        reader.pread(&mut out, 90_000).await.expect("reads");
        file.pwrite(&pattern(2, 100_000), 0).await.expect("writes");
        file.fsync().await.expect("fsyncs");
        // The old group is freed while the reader's map still lists it.
        {
            let mut state = fake.state.borrow_mut();
            let first = state.applied[0].0;
            state.blocks.retain(|(_, pg, _), _| *pg != first);
            state.groups.remove(&first);
        }
        reader.pread(&mut out, 10).await.expect("reads");
        assert_eq!(out, &pattern(2, 100_000)[10..20]);
    });
}

#[test]
fn namespace_and_residency_operations_work() {
    run(17, |_rt, fake| async move {
        let client = fake.client(quick()).await;
        for name in ["/a", "/b", "/c", "/d"] {
            open(&client, name).await.close().await.expect("closes");
        }
        let names: Vec<Vec<u8>> =
            client.readdir(b"/").await.expect("lists").into_iter().map(|e| e.name).collect();
        assert_eq!(names, [b"/a", b"/b", b"/c", b"/d"]);
        client.rename(b"/a", b"/z", 0).await.expect("renames");
        assert_eq!(client.stat(b"/a").await.expect_err("gone").errno(), libc::ENOENT);
        client.unlink(b"/b").await.expect("unlinks");
        client.mkdir(b"/dir", 0o755).await.expect("creates");
        let directory = client.open(b"/dir", libc::O_RDONLY, 0).await.err().expect("no file");
        assert_eq!(directory.errno(), libc::EISDIR);
        let flags = libc::O_RDONLY | libc::O_DIRECTORY;
        let error = client.open(b"/c", flags, 0).await.err().expect("no directory");
        assert_eq!(error.errno(), libc::ENOTDIR);
        assert_eq!(client.stat(b"relative").await.expect_err("no").errno(), libc::EINVAL);
        let file = open(&client, "/z").await;
        file.pwrite(b"12345", 0).await.expect("writes");
        assert_eq!(client.stat(b"/z").await.expect("stats").size, 5, "unsealed data counts");
        let operation = file.start(bb_proto::meta::Residency::Sync, 0, 0, 0).await.expect("starts");
        let mut seen = Vec::new();
        operation.wait(|state| seen.push(state.bytes_done)).await.expect("ends");
        assert_eq!(seen, [1, 2, 3]);
        assert!(operation.cancel().await.expect("replies").failure.is_some());
        let readonly = client.open(b"/z", libc::O_RDONLY, 0).await.expect("opens");
        assert_eq!(readonly.pwrite(b"x", 0).await.expect_err("no").errno(), libc::EBADF);
    });
}

#[test]
fn lost_operation_is_restarted_unless_cancelled() {
    run(19, |_rt, fake| async move {
        let client = fake.client(quick()).await;
        let file = open(&client, "/f").await;
        let operation = file.start(bb_proto::meta::Residency::Sync, 0, 0, 0).await.expect("starts");
        let before = operation.id();
        fake.state.borrow_mut().operations.clear();
        let mut seen = Vec::new();
        operation.wait(|state| seen.push(state.bytes_done)).await.expect("ends");
        assert_eq!(seen, [1, 2, 3]);
        assert_ne!(operation.id(), before);
        let operation = file.start(bb_proto::meta::Residency::Sync, 0, 0, 0).await.expect("starts");
        operation.cancel().await.expect("replies");
        fake.state.borrow_mut().operations.clear();
        assert!(operation.wait(|_| ()).await.is_err());
        assert!(fake.state.borrow().operations.is_empty());
    });
}

#[test]
fn write_memory_stays_bounded_across_many_files() {
    run(18, |rt, fake| async move {
        let options = ClientOptions { write_back_bytes: 4 << 20, ..quick() };
        let pool = bb_runtime::BufPool::new(32 << 20, false).expect("memory");
        let seeds = vec![bb_transport::Address::from("server")];
        let client = Client::connect(rt.clone(), pool.clone(), fake.caller(), seeds, options)
            .await
            .expect("connects");
        let mut files = Vec::new();
        for n in 0..60 {
            let file = open(&client, &format!("/f{n:02}")).await;
            file.pwrite(&pattern(n, 200_000), 0).await.expect("writes");
            files.push(file);
        }
        for file in files {
            file.close().await.expect("closes");
        }
        assert_eq!(pool.stats().used_bytes, 0, "all buffers are released");
        let most = pool.stats().used_bytes_max;
        assert!(most <= 12 << 20, "{most} bytes: 4 MiB of data plus parity in flight");
        for n in 0..60 {
            let bytes = fake.contents(format!("/f{n:02}").as_bytes());
            assert!(bytes == pattern(n, 200_000), "{n}");
        }
    });
}

//! Ordering guarantees: writes through several opens of a file, file sizes, and commits whose
//! replies are lost.

mod background;
mod truncates;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use crate::fake::{Fake, Fate, PARTITIONS, RDWR_CREATE, REGION_LOG2, quick, run};
use bb_client::{Client, File};
use bb_proto::{Code, Failure, Fid, Kind, RegionIndex, partition_of};
use bb_runtime::Rt;

async fn open(client: &Client, flags: i32) -> File {
    client.open(b"/f", flags, 0o644).await.expect("opens")
}

fn size(fake: &Fake) -> u64 {
    fake.state.borrow().files[&b"/f"[..]].size
}

#[test]
fn append_lands_after_unflushed_writes_of_another_open() {
    run(1, |_rt, fake| async move {
        let client = fake.client(quick()).await;
        let file = open(&client, RDWR_CREATE).await;
        let end = open(&client, RDWR_CREATE | libc::O_APPEND).await;
        file.pwrite(&[1; 1_000], 0).await.expect("writes");
        end.pwrite(&[2; 10], 0).await.expect("appends");
        file.pwrite(&[3; 1_000], 1_010).await.expect("writes");
        end.pwrite(&[4; 10], 0).await.expect("appends");
        file.close().await.and(end.close().await).expect("both close");
        let expected = [vec![1; 1_000], vec![2; 10], vec![3; 1_000], vec![4; 10]].concat();
        assert!(fake.contents(b"/f") == expected);
    });
}

#[test]
fn append_lands_after_unflushed_writes_despite_remote_truncate() {
    // The append is longer or shorter than the buffered write.
    for len in [2_000, 10] {
        run(2, |_rt, fake| async move {
            let (client, other) = (fake.client(quick()).await, fake.client(quick()).await);
            let end = open(&client, RDWR_CREATE | libc::O_APPEND).await;
            let file = open(&client, RDWR_CREATE).await;
            file.pwrite(&[1; 1_000], 0).await.expect("writes");
            other.truncate(b"/f", 0).await.expect("truncates");
            end.pwrite(&vec![2; len], 0).await.expect("appends");
            file.close().await.and(end.close().await).expect("both close");
            let bytes = fake.contents(b"/f");
            assert!(bytes[..1_000] == [1; 1_000], "{len}");
            assert!(bytes.ends_with(&vec![2; len]), "{len}");
        });
    }
}

#[test]
fn write_extends_a_file_that_was_shortened_out_of_band() {
    run(3, |_rt, fake| async move {
        let client = fake.client(quick()).await;
        let file = open(&client, RDWR_CREATE).await;
        file.pwrite(&[1; 3_000], 0).await.expect("writes");
        file.fsync().await.expect("fsyncs");
        {
            // The file was shortened out of band, and another client has opened it since. The
            // truncate epoch does not change.
            let state = &mut *fake.state.borrow_mut();
            let record = state.files.get_mut(&b"/f"[..]).expect("exists");
            record.fragments.clear();
            record.backing = vec![1; 1_000];
            record.size = 1_000;
        }
        let before = fake.served(Kind::FileSize);
        file.pwrite(&[2; 100], 2_000).await.expect("writes");
        file.fsync().await.expect("fsyncs");
        assert_eq!(size(&fake), 2_100);
        assert_eq!(fake.served(Kind::FileSize), before, "the commit carries the size");
    });
}

#[test]
fn retried_commit_does_not_acknowledge_size_after_truncate() {
    run(4, |rt, fake| async move {
        let (client, other) = (fake.client(quick()).await, fake.client(quick()).await);
        let file = Rc::new(open(&client, RDWR_CREATE).await);
        file.fsync().await.expect("makes its name durable");
        // The far region shares the file record's partition. An earlier region is in another one.
        let home = |region| partition_of(Fid(1), RegionIndex(region), PARTITIONS);
        let far = (2..).find(|region| home(*region) == home(0)).expect("one of them");
        let near = (1..far).find(|region| home(*region) != home(0)).expect("one of them");
        let at = |region: u32| u64::from(region) << REGION_LOG2;
        let first = Cell::new(true);
        fake.on_request(move |request| match request.kind {
            Kind::Commit if first.replace(false) => Fate::ReplyLost,
            _ => Fate::Served,
        });
        file.pwrite(&[1; 1_000], at(far)).await.expect("writes");
        let flushed = file.clone();
        let flushed = rt.spawn(async move { flushed.fsync().await });
        rt.sleep(Duration::from_millis(500)).await;
        assert_eq!(size(&fake), at(far) + 1_000, "the commit is recorded");
        other.truncate(b"/f", 0).await.expect("truncates");
        file.fstat().await.expect("sees the truncate");
        flushed.await.expect("runs").expect("fsyncs");
        file.pwrite(&[2; 1_000], at(near)).await.expect("writes");
        file.fsync().await.expect("fsyncs");
        assert!(size(&fake) >= at(near) + 1_000, "{}", size(&fake));
    });
}

#[test]
fn calls_blocked_by_an_in_doubt_commit_time_out() {
    run(5, |rt, fake| async move {
        let client = fake.client(quick()).await;
        fake.on_request(|request| match request.kind {
            Kind::Commit | Kind::CancelCommit => Fate::Lost,
            _ => Fate::Served,
        });
        // An open refuses writes after an error, so each write gets an open of its own.
        let mut failed = Vec::new();
        for _ in 0..2 {
            let file = open(&client, RDWR_CREATE).await;
            file.pwrite(&[1; 1_000], 0).await.expect("is buffered");
            let flushed = rt.timeout(Duration::from_secs(150), file.fsync()).await;
            let error = flushed.expect("does not hang").expect_err("nothing is durable");
            assert_eq!(error.errno(), libc::ETIMEDOUT);
            failed.push(file);
        }
        let file = open(&client, RDWR_CREATE).await;
        file.pwrite(&[1; 1_000], 0).await.expect("is buffered");
        let closed = rt.timeout(Duration::from_secs(150), file.close()).await;
        closed.expect("does not hang").expect_err("nothing is durable");
        fake.no_faults();
        // Invariant 3 (idempotent commits) still holds.
        let file = open(&client, RDWR_CREATE).await;
        file.pwrite(&[2; 1_000], 0).await.expect("writes");
        file.close().await.expect("closes");
        assert_eq!(fake.state.borrow().cancelled.len(), 1, "no commit was sent for the others");
        assert!(fake.contents(b"/f") == [2; 1_000]);
    });
}

/// The server processes a commit long after the client has timed it out.
fn delayed_commit(event: impl AsyncFnOnce(&Rt, &Rc<Fake>, &Client) + 'static, refuses: bool) {
    run(6, |rt, fake| async move {
        let client = fake.client(quick()).await;
        let file = Rc::new(open(&client, RDWR_CREATE).await);
        let commits = Cell::new(0);
        fake.on_request(move |request| {
            if request.kind != Kind::Commit {
                return Fate::Served;
            }
            match commits.replace(commits.get() + 1) {
                0 => Fate::Delayed(Duration::from_secs(5)),
                1 if refuses => Fate::Refused(Failure::new(Code::NoSpace, "for inline groups")),
                _ => Fate::Served,
            }
        });
        file.pwrite(&[1; 1_000], 0).await.expect("writes");
        let flushed = file.clone();
        let flushed = rt.spawn(async move { flushed.fsync().await });
        rt.sleep(Duration::from_millis(500)).await;
        event(&rt, &fake, &client).await;
        flushed.await.expect("runs").expect("fsyncs");
        file.pwrite(&[2; 1_000], 0).await.expect("writes");
        file.fsync().await.expect("fsyncs");
        assert!(rt.now().as_nanos() < 5_000_000_000, "the delayed commit has not arrived yet");
        rt.sleep(Duration::from_secs(10)).await;
        assert!(fake.contents(b"/f") == [2; 1_000], "newer bytes were acknowledged");
    });
}

#[test]
fn invariant_3_in_doubt_commit_is_cancelled_before_rewrite_as_blocks() {
    delayed_commit(async |_, _, _| {}, true);
}

#[test]
fn invariant_3_in_doubt_commit_is_cancelled_before_rewrite_in_new_session() {
    let lose_session = async |_: &Rt, fake: &Rc<Fake>, client: &Client| {
        fake.state.borrow_mut().sessions.clear();
        client.mkdir(b"/d", 0o755).await.expect("opens another session");
    };
    delayed_commit(lose_session, false);
}

#[test]
fn invariant_3_rejected_commit_that_may_be_logged_is_cancelled() {
    for code in [Code::Busy, Code::Fenced] {
        run(7, |rt, fake| async move {
            let client = fake.client(quick()).await;
            let file = open(&client, RDWR_CREATE).await;
            fake.on_request(move |request| match request.kind {
                Kind::Commit => Fate::Refused(Failure::new(code, "no longer the primary")),
                _ => Fate::Served,
            });
            file.pwrite(&[1; 1_000], 0).await.expect("is buffered");
            assert_eq!(file.fsync().await.expect_err("not durable").errno(), libc::ETIMEDOUT);
            rt.sleep(Duration::from_secs(1)).await;
            assert_eq!(fake.state.borrow().cancelled.len(), 1, "{code:?}");
        });
    }
}

#[test]
fn write_at_the_maximum_file_size_is_short_and_spares_earlier_writes() {
    run(8, |_rt, fake| async move {
        fake.state.borrow_mut().file_size_max = Some(1_000);
        let client = fake.client(quick()).await;
        let file = open(&client, RDWR_CREATE).await;
        file.pwrite(&[1; 900], 0).await.expect("writes");
        for offset in [1_000, u64::MAX] {
            let error = file.pwrite(&[9], offset).await.expect_err("is beyond the limit");
            assert_eq!(error.errno(), libc::EFBIG);
            assert_eq!(file.pwrite(&[], offset).await.expect("writes nothing"), 0);
        }
        let written = file.pwritev(&[&[2; 60], &[3; 60], &[9; 60]], 900).await;
        assert_eq!(written.expect("writes a part"), 100);
        file.close().await.expect("closes");
        assert!(fake.contents(b"/f") == [&[1; 900][..], &[2; 60], &[3; 40]].concat());
    });
}

#[test]
fn write_back_of_a_small_file_is_one_request_unless_its_name_fails() {
    for fails in [false, true] {
        run(1, |_, fake| async move {
            let file = open(&fake.client(quick()).await, RDWR_CREATE).await;
            file.pwrite(&[1; 3_901], 0).await.expect("writes");
            fake.state.borrow_mut().names_fail = fails;
            let errno = file.write_back().await.err().map(|error| error.errno());
            assert_eq!(errno, fails.then_some(libc::EIO));
            assert_eq!((fake.served(Kind::Commit), fake.served(Kind::FileSize)), (1, fails.into()));
            fake.state.borrow_mut().names_fail = false;
            file.write_back().await.expect("the name is durable");
            let stored = &fake.state.borrow().files[&b"/f"[..]];
            assert_eq!((stored.size, stored.durable_names, stored.opens), (3_901, 1, 1));
        });
    }
}

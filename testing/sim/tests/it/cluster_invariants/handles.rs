//! Operations by handle (invariant 8), and advisory locks (invariant 18).

use std::time::Duration;

use bb_client::{Client, File, Lock, LockOwner, Place};
use bb_sim::bfs::BfsFaults;
use bb_transport::Address;

use super::{client, home_of, in_cluster, kill_and_keep_down, primary};

/// Longer than a session lease and the check for its expiry.
const EXPIRY_TIME: Duration = Duration::from_secs(90);
const NO_WAIT: Option<Duration> = Some(Duration::ZERO);

fn whole_file() -> Lock {
    Lock { owner: LockOwner::Fcntl(1), range: 0..u64::MAX, exclusive: true, pid: 1 }
}

async fn open(client: &Client, path: &[u8]) -> File {
    client.open(path, libc::O_RDWR | libc::O_CREAT, 0o644).await.expect("opens")
}

#[test]
fn invariant_8_operations_by_handle_take_effect_once_despite_crashes() {
    in_cluster(4, async |world| {
        let process = client(&world).await;
        let top = process.client.mkdir_at(Place::Path(b"/top"), 0o755).await.expect("mkdir").handle;
        // Slow calls are often in flight when their server dies, and complete afterwards.
        world.bfs.set_faults(BfsFaults {
            latency_max: Duration::from_millis(300),
            ..BfsFaults::default()
        });
        let client = process.client.clone();
        let work = process.rt.spawn(async move {
            for round in 0..25_u8 {
                let directory =
                    client.mkdir_at(Place::Name(&top, b"d"), 0o755).await.expect("mkdir").handle;
                let at = |name| Place::Name(&directory, name);
                let flags = libc::O_RDWR | libc::O_CREAT | libc::O_EXCL;
                let (file, entry) =
                    client.open_at(at(b"file"), flags, 0o644).await.expect("creates");
                file.pwrite(&[round; 100], 0).await.expect("writes");
                file.close().await.expect("closes");
                client.symlink(b"file", at(b"symlink")).await.expect("symlink");
                client.mknod(at(b"fifo"), libc::S_IFIFO | 0o600, 0).await.expect("mknod");
                let linked =
                    client.link(Place::Handle(&entry.handle), at(b"link")).await.expect("link");
                assert_eq!((linked.attributes.links, linked.attributes.size), (2, 100));
                let create = libc::XATTR_CREATE.cast_unsigned();
                client.set_xattr(at(b"link"), b"user.a", b"1", create).await.expect("sets");
                client.remove_xattr(at(b"file"), b"user.a").await.expect("removes");
                client
                    .rename_at(at(b"link"), Place::Name(&top, &[b'A' + round]), 0)
                    .await
                    .expect("renames");
                for name in [&b"file"[..], b"symlink", b"fifo"] {
                    client.unlink_at(at(name)).await.expect("unlinks");
                }
                client.rmdir_at(Place::Name(&top, b"d")).await.expect("rmdir");
            }
        });
        let mut crashes = 0;
        while !work.is_finished() {
            world.sleep_up_to(Duration::from_secs(3)).await;
            // One of them has the session.
            world.machines.iter().for_each(|machine| machine.kill());
            crashes += 1;
            world.rt.sleep(Duration::from_secs(15)).await;
        }
        work.await.expect("completes");
        assert!(crashes > 10 && world.bfs.counts().completed_after_kill > 5, "{crashes}");
        for round in 0..25 {
            super::expect_bytes(&world, &[b"/top/", &[b'A' + round][..]].concat(), &[round; 100])
                .await;
        }
        world.rt.sleep(EXPIRY_TIME * 2).await;
        assert_eq!((world.bfs.files().len(), world.bfs.hidden_names()), (25, Vec::new()));
    });
}

#[test]
fn invariant_8_link_does_not_revive_a_deleted_file() {
    in_cluster(4, async |world| {
        let client = client(&world).await.client.clone();
        let flags = libc::O_RDWR | libc::O_CREAT;
        let (_open, entry) = client.open_at(Place::Path(b"/f"), flags, 0o644).await.expect("opens");
        client.unlink(b"/f").await.expect("unlinks");
        let file = Place::Handle(&entry.handle);
        assert_eq!(client.lookup(file).await.expect("it is open").attributes.links, 0);
        assert_eq!(client.link(file, Place::Path(b"/g")).await.unwrap_err().errno(), libc::ENOENT);
    });
}

#[test]
fn invariant_18_locks_are_reclaimed_after_a_failover() {
    in_cluster(4, async |world| {
        let (a, b) = (client(&world).await, client(&world).await);
        let (held, wanted) = (open(&a.client, b"/f").await, open(&b.client, b"/f").await);
        held.lock(&whole_file(), NO_WAIT).await.expect("locks");
        // The other client asks first, because the holder is cut off for a while.
        let old_primary = primary(&world, home_of(held.fid(), 0));
        world
            .machines
            .iter()
            .for_each(|machine| world.net.partition(&Address::from("client1"), &machine.address));
        kill_and_keep_down(&old_primary);
        let attempt =
            b.rt.spawn(async move { (wanted.lock(&whole_file(), NO_WAIT).await, wanted) });
        // The failover ends before this, and the grace period of 8 s after it.
        world.rt.sleep(Duration::from_secs(7)).await;
        world.net.heal_all();
        let (refused, wanted) = attempt.await.expect("alive");
        assert_eq!(refused.unwrap_err().errno(), libc::EAGAIN);
        held.pwrite(b"under the lock", 0).await.expect("writes");
        held.unlock(LockOwner::Fcntl(1), 0..u64::MAX).await.expect("unlocks");
        wanted.lock(&whole_file(), NO_WAIT).await.expect("locks");
        assert_eq!(wanted.pread(&mut [0; 100], 0).await.expect("reads"), 14);
        held.close().await.expect("the lock was not lost");
    });
}

#[test]
fn invariant_18_unreachable_client_loses_its_locks_and_learns_of_it() {
    in_cluster(4, async |world| {
        let (a, b) = (client(&world).await, client(&world).await);
        let (held, wanted) = (open(&a.client, b"/f").await, open(&b.client, b"/f").await);
        held.lock(&whole_file(), NO_WAIT).await.expect("locks");
        let waited = wanted.lock(&whole_file(), Some(EXPIRY_TIME * 3)).await;
        assert_eq!(waited.unwrap_err().errno(), libc::EAGAIN, "a renewed lock does not expire");
        world
            .machines
            .iter()
            .for_each(|machine| world.net.partition(&Address::from("client1"), &machine.address));
        wanted.lock(&whole_file(), Some(EXPIRY_TIME)).await.expect("locks");
        world.net.heal_all();
        world.rt.sleep(Duration::from_secs(30)).await;
        assert_eq!(held.fsync().await.unwrap_err().errno(), libc::EIO);
    });
}

#[test]
fn reader_that_learns_a_larger_size_sees_the_new_data() {
    in_cluster(4, async |world| {
        let (a, b) = (client(&world).await, client(&world).await);
        let writer = open(&a.client, b"/log").await;
        let (reader, mut line) = (open(&b.client, b"/log").await, [0; 4]);
        for (offset, text) in [(0, b"one\n"), (4, b"two\n")] {
            writer.pwrite(text, offset).await.expect("writes");
            writer.write_back().await.expect("sends");
            assert_eq!(reader.size().await.expect("a size"), offset + 4);
            reader.pread(&mut line, offset).await.expect("reads");
            assert_eq!(&line, text);
        }
    });
}

#[test]
fn times_can_be_set_while_the_close_of_an_empty_file_evicts_its_record() {
    in_cluster(4, async |world| {
        let process = client(&world).await;
        for (number, flags) in (1..=40).zip([libc::O_RDONLY, libc::O_WRONLY].into_iter().cycle()) {
            let path = format!("/empty{number}").into_bytes();
            let file = process.client.open(&path, flags | libc::O_CREAT, 0o644).await;
            file.expect("creates").close().await.expect("closes");
            process.client.utimens(&path, Some(number), Some(number)).await.expect("sets times");
            assert_eq!(process.client.stat(&path).await.expect("stat").mtime_ns, number);
            open(&process.client, &path).await.close().await.expect("closes");
            process.client.unlink(&path).await.expect("unlinks");
        }
    });
}

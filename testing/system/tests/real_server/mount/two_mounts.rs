//! Two mounts, as on two compute nodes.

use std::collections::BTreeSet;
use std::fs::{self, File, FileTimes, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::scope;
use std::time::{Duration, UNIX_EPOCH};

use super::{errno, locks, one_server};
use crate::support::mount::{TestMount, can_mount, output_of};
use crate::support::{TestCluster, bytes};

#[test]
fn real_two_mounts_see_each_others_changes() {
    if !can_mount() {
        return;
    }
    let cluster = one_server();
    let (a, b) = (TestMount::new(&cluster, &[]), TestMount::new(&cluster, &[]));
    let caching = TestMount::new(&cluster, &["-o", "entry_timeout=3600"]);
    for reader in [&b, &caching] {
        close_to_open(&a, reader);
        readers_race_with_replacement(&a, reader);
    }
    names_are_current(&a, &b);
    appends_do_not_overlap([&a, &b]);
    open_log_can_be_followed(&a, &b);
    one_of_two_renames_wins([&a, &b]);
    setting_times_is_no_conflict(&cluster, &a, &b);
    locks::exclude_each_other(&a, &b);
}

fn close_to_open(writer: &TestMount, reader: &TestMount) {
    // Equal sizes must not pass for equal contents.
    for (seed, len) in [(1, 300_000), (2, 300_000), (3, 10), (4, 2_000_000), (5, 0)] {
        fs::write(writer.join("file"), bytes(seed, len)).expect("writes");
        for _ in 0..2 {
            assert!(fs::read(reader.join("file")).expect("reads") == bytes(seed, len), "{seed}");
        }
    }
    for text in ["#!/bin/sh\necho a", "#!/bin/sh\necho longer"] {
        fs::write(writer.join("file"), text).expect("writes");
        assert_eq!(
            File::open(reader.join("file")).expect("opens").metadata().expect("stat").len(),
            text.len() as u64
        );
    }
    fs::remove_file(writer.join("file")).expect("unlinks");
    assert_eq!(errno(File::open(reader.join("file"))), libc::ENOENT);
}

/// Without an entry timeout, no name is stale, also for a thread that has just listed it.
fn names_are_current(a: &TestMount, b: &TestMount) {
    fs::create_dir(a.join("checkpoint")).expect("mkdir");
    for name in ["checkpoint/one", "checkpoint/two"] {
        fs::write(a.join(name), "old").expect("writes");
    }
    for entry in fs::read_dir(b.join("checkpoint")).expect("lists").collect::<Vec<_>>() {
        fs::metadata(entry.expect("an entry").path()).expect("stat");
    }
    let held = File::open(a.join("checkpoint/one")).expect("opens");
    fs::rename(a.join("checkpoint"), a.join("previous")).expect("renames");
    fs::create_dir(a.join("checkpoint")).expect("mkdir");
    fs::write(b.join("checkpoint/one"), "new").expect("writes");
    assert_eq!(fs::read(a.join("checkpoint/one")).expect("reads"), b"new");
    fs::remove_dir_all(b.join("previous")).expect("removes");
    assert_eq!(std::io::read_to_string(&held).expect("an unlinked file stays readable"), "old");
    assert_eq!(held.metadata().expect("stat").nlink(), 0);
}

fn appends_do_not_overlap(mounts: [&TestMount; 2]) {
    scope(|threads| {
        for (number, mount) in mounts.into_iter().enumerate() {
            threads.spawn(move || {
                let mut log = OpenOptions::new()
                    .append(true)
                    .create(true)
                    .open(mount.join("log"))
                    .expect("opens");
                (0..100).for_each(|line| {
                    log.write_all(format!("{number} {line}\n").as_bytes()).expect("appends");
                });
            });
        }
    });
    let text = fs::read_to_string(mounts[0].join("log")).expect("reads");
    let expected = (0..2).flat_map(|number| (0..100).map(move |line| format!("{number} {line}")));
    assert_eq!(text.lines().map(str::to_owned).collect::<BTreeSet<_>>(), expected.collect());
}

fn open_log_can_be_followed(writer: &TestMount, reader: &TestMount) {
    let mut log = File::create(writer.join("followed")).expect("creates");
    log.write_all(b"line\n").expect("writes");
    let follower = File::open(reader.join("followed")).expect("opens");
    let mut line = [0; 5];
    let has_line = || Ok(follower.read_exact_at(&mut line, 0).is_ok());
    bb_testkit::clock::wait("the background write-back", 60, has_line).expect("the line arrives");
    assert_eq!(&line, b"line\n");
}

/// The usual atomic update: a reader gets one whole version, and never an error.
fn readers_race_with_replacement(writer: &TestMount, reader: &TestMount) {
    let publish = |version: u8| {
        fs::write(writer.join("next"), vec![version; 100 + usize::from(version)]).expect("writes");
        fs::rename(writer.join("next"), writer.join("current")).expect("renames");
    };
    publish(0);
    let is_done = AtomicBool::new(false);
    scope(|threads| {
        threads.spawn(|| {
            let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                (1..=100).for_each(publish);
            }));
            is_done.store(true, Ordering::SeqCst);
            result.expect("the writer succeeds");
        });
        let mut latest = 0;
        while latest < 100 {
            let was_done = is_done.load(Ordering::SeqCst);
            let data = fs::read(reader.join("current")).expect("reads");
            let version = *data.first().expect("a whole version");
            assert!(
                version >= latest && data == vec![version; 100 + usize::from(version)],
                "{data:?}"
            );
            latest = version;
            assert!(latest == 100 || !was_done, "version {latest} is stale");
        }
    });
}

fn one_of_two_renames_wins(mounts: [&TestMount; 2]) {
    for round in 0..20 {
        fs::write(mounts[0].join("task"), [round]).expect("writes");
        let claim = |at: usize| {
            fs::rename(mounts[at].join("task"), mounts[at].join(&format!("claimed{at}")))
        };
        let results = scope(|threads| {
            [0, 1]
                .map(|at| threads.spawn(move || claim(at)))
                .map(|thread| thread.join().expect("ends"))
        });
        let winner = results.iter().position(Result::is_ok).expect("one rename succeeds");
        assert_eq!(errno(results.into_iter().nth(1 - winner).expect("two")), libc::ENOENT);
        assert_eq!(
            fs::read(mounts[1 - winner].join(&format!("claimed{winner}"))).expect("reads"),
            [round]
        );
    }
}

/// A stat during `utimens` must not take the new mtime for a change behind the buffer's back.
fn setting_times_is_no_conflict(cluster: &TestCluster, a: &TestMount, b: &TestMount) {
    let file = File::create(a.join("timed")).expect("creates");
    file.write_all_at(b"dirty", 0).expect("writes");
    scope(|threads| {
        let setter = threads.spawn(|| {
            for seconds in (0..100).rev() {
                file.set_times(
                    FileTimes::new().set_modified(UNIX_EPOCH + Duration::from_secs(seconds)),
                )
                .expect("sets");
            }
        });
        while !setter.is_finished() {
            fs::metadata(b.join("timed")).expect("stat");
        }
    });
    drop(file);
    cluster.bbctl_ok(&["sync", "bb:/timed"]);
    let backing = fs::metadata(cluster.bfs().join("timed")).expect("stat");
    assert_eq!((backing.len(), backing.mtime(), backing.mtime_nsec()), (5, 0, 0));
    assert_eq!(output_of(&mut b.shell("stat -c %.9Y timed")), "0.000000000\n");
}

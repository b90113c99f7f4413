//! Directed tests of the file and session services against invariants 7 (truncate), 8 (namespace
//! operations), 10 (fencing) and 11 (BFS identity).

mod dead_writers;
mod delayed;
mod eviction;
mod set_id;
mod world;

use std::rc::Rc;
use std::time::Duration;

use bb_proto::meta::{
    FileDrop, FileSize, FileTruncate, NamespaceOp, NamespaceReply, OpOpen, Reopen, decode, encode,
};
use bb_proto::{Capability, Code, Kind, Rights};
use bb_sim::bfs::BfsFaults;
use futures_util::future::join;

use world::{LEASE, World, at, home, mkdir, open, rename, simulate};

const NEW: i32 = libc::O_CREAT | libc::O_EXCL | libc::O_RDWR;
const SEEDS: u64 = 60;

fn slow() -> BfsFaults {
    BfsFaults { latency_max: Duration::from_micros(200), ..BfsFaults::default() }
}

/// Kills the server at a random time within `within_us` microseconds, and restarts it.
async fn crash_soon(world: &Rc<World>, within_us: u64) {
    let moment = Duration::from_micros(world.rt.random_below(within_us));
    world.rt.sleep(moment).await;
    world.kill();
    world.rt.sleep(Duration::from_micros(world.rt.random_below(400))).await;
    world.start().await;
}

#[test]
fn invariant_8_retry_across_a_crash_gets_the_original_reply() {
    for seed in 0..SEEDS {
        simulate(seed, |world| async move {
            world.bfs.set_faults(slow());
            let client = world.session(1).await;
            let ops = [
                mkdir("/d"),
                open("/d/f", NEW),
                rename("/d/f", "/d/g"),
                open("/d/h", NEW),
                rename("/d/g", "/d/h"),
                NamespaceOp::Unlink(at("/d/h")),
                NamespaceOp::Rmdir(at("/d")),
            ];
            for (step, op) in ops.into_iter().enumerate() {
                let crash = crash_soon(&world, 900);
                let (result, ()) = join(client.op(op), crash).await;
                assert!(result.is_ok(), "seed {seed}, step {step}: {result:?}");
            }
            assert!(world.bfs.files().is_empty());
            world.rt.sleep(Duration::from_secs(5)).await;
            assert_eq!(world.bfs.hidden_names(), Vec::<String>::new());
        });
    }
}

#[test]
fn invariant_8_duplicate_request_is_not_executed_twice() {
    simulate(3, |world| async move {
        world.bfs.set_faults(slow());
        let client = world.session(1).await;
        let body = client.request(client.next_sequence(), mkdir("/d"));
        let send = || world.call(Kind::Namespace, client.home(), body.clone());
        let (first, second) = join(send(), send()).await;
        let first = first.expect("created");
        assert_eq!(second.expect("the same reply"), first);
        assert_eq!(send().await.expect("later, too"), first);
        // A retry of a failed request gets the same error.
        let missing = client.request(client.next_sequence(), rename("/x", "/y"));
        let send = || world.call(Kind::Namespace, client.home(), missing.clone());
        assert_eq!(send().await.expect_err("no such file").errno, libc::ENOENT);
        let again = client.op(mkdir("/d")).await.expect_err("a new request");
        assert_eq!(again.errno, libc::EEXIST);
    });
}

#[test]
fn invariant_8_create_of_an_existing_name_fails_despite_io_errors() {
    for seed in 0..SEEDS {
        simulate(seed, |world| async move {
            let client = world.session(1).await;
            client.op(mkdir("/d")).await.expect("mkdir");
            client.open("/f", NEW).await.expect("create");
            world.bfs.set_faults(BfsFaults { io_error_ppm: 300_000, ..slow() });
            for op in [mkdir("/d"), open("/f", NEW)] {
                let failure = client.op(op).await.expect_err("it exists");
                assert!([libc::EEXIST, libc::EIO].contains(&failure.errno), "{seed}: {failure}");
            }
        });
    }
}

#[test]
fn invariant_8_second_mkdir_fails_despite_missed_lookups_and_io_errors() {
    for seed in 0..600 {
        simulate(seed, |world| async move {
            let (first, second) = (world.session(1).await, world.session(2).await);
            first.op(mkdir("/d")).await.expect("mkdir");
            let faults = BfsFaults { race_ppm: 30_000, io_error_ppm: 300_000, ..slow() };
            world.bfs.set_faults(faults);
            let again = second.op(mkdir("/d")).await.expect_err("the other client created it");
            assert!([libc::EEXIST, libc::EIO].contains(&again.errno), "seed {seed}: {again}");
        });
    }
}

#[test]
fn invariant_8_retry_gets_the_original_error_even_if_it_would_succeed() {
    simulate(11, |world| async move {
        let client = world.session(1).await;
        client.op(mkdir("/d")).await.expect("mkdir");
        let mkdir_again = client.request(client.next_sequence(), mkdir("/d"));
        let unlink = client.request(client.next_sequence(), NamespaceOp::Unlink(at("/f")));
        let send = |body: &Vec<u8>| world.call(Kind::Namespace, client.home(), body.clone());
        assert_eq!(send(&mkdir_again).await.expect_err("exists").errno, libc::EEXIST);
        assert_eq!(send(&unlink).await.expect_err("does not exist").errno, libc::ENOENT);
        client.op(NamespaceOp::Rmdir(at("/d"))).await.expect("rmdir");
        client.open("/f", NEW).await.expect("create");
        assert_eq!(send(&mkdir_again).await.expect_err("late").errno, libc::EEXIST);
        assert_eq!(send(&unlink).await.expect_err("late").errno, libc::ENOENT);
        assert!(world.bfs.files().contains_key(&b"/f"[..]));
    });
}

#[test]
fn invariant_8_recovery_does_not_recreate_a_removed_file() {
    for flags in [NEW, libc::O_CREAT | libc::O_RDWR] {
        simulate(12, |world| async move {
            let client = world.session(1).await;
            client.open("/f", flags).await.expect("create");
            // The create's result is not durable yet, and its client does not retry.
            world.kill();
            world.bfs.external_remove(b"/f").expect("the file exists");
            world.start().await;
            world.rt.sleep(Duration::from_secs(5)).await;
            assert!(world.bfs.files().is_empty(), "the file has reappeared");
        });
    }
}

#[test]
fn invariant_8_create_retried_after_a_crash_returns_an_open_file() {
    for (flags, removed) in [(NEW, false), (NEW, true), (libc::O_CREAT | libc::O_RDWR, true)] {
        simulate(13, |world| async move {
            let client = world.session(1).await;
            let create = client.request(client.next_sequence(), open("/f", flags));
            world.call(Kind::Namespace, client.home(), create.clone()).await.expect("create");
            world.kill();
            if removed {
                world.bfs.external_remove(b"/f").expect("the file exists");
            }
            world.start().await;
            // By then, in-doubt operations that no client has retried are resolved.
            world.rt.sleep(Duration::from_secs(5)).await;
            let body = world.call(Kind::Namespace, client.home(), create).await.expect("again");
            let reply: NamespaceReply = decode(&body).expect("a reply");
            let fid = Capability::from(&reply.file.expect("open").capability).fid;
            assert!(world.file(fid).await.open);
            assert!(world.bfs.files().contains_key(&b"/f"[..]));
        });
    }
}

#[test]
fn file_unknown_after_a_restart_is_reopened_by_handle() {
    simulate(14, |world| async move {
        let client = world.session(1).await;
        let (fid, handle) = client.open("/f", NEW).await.expect("create");
        // The file's record is not durable yet.
        world.kill();
        world.start().await;
        client.op(rename("/f", "/g")).await.expect("rename");
        let reopen = |rights: Rights| {
            let had = Capability { rights, ..Capability::from(&handle.capability) };
            let opened_handle = handle.bfs_handle.clone().expect("of an open");
            let again = Some(Reopen { capability: (&had).into(), bfs_handle: opened_handle });
            let op = OpOpen { path: "/f".into(), flags: libc::O_RDWR, mode: 0, reopen: again };
            client.op(NamespaceOp::Open(op))
        };
        let refused = reopen(Rights::READ).await.expect_err("it was open for reading only");
        assert_eq!(refused.errno, libc::ENOENT, "the open falls back to the path");
        let handle = reopen(Rights(3)).await.expect("again").file.expect("a file");
        assert_eq!(Capability::from(&handle.capability).fid, fid);
        client.write(fid, &handle, 5000).await.expect("write");
        assert_eq!(world.file(fid).await.bytes.expect("counts").dirty, 5000);
    });
}

#[test]
fn invariant_10_hung_create_does_not_resurrect_an_unlinked_file() {
    for seed in 0..SEEDS {
        simulate(seed, |world| async move {
            let client = world.session(1).await;
            let hang = Duration::from_secs(20);
            let hangs = BfsFaults { hang_ppm: 500_000, hang_max: hang, ..BfsFaults::default() };
            world.bfs.set_faults(hangs);
            let create = client.open("/f", libc::O_CREAT | libc::O_RDWR);
            let crash = async {
                world.rt.sleep(Duration::from_millis(10)).await;
                world.kill();
                world.bfs.set_faults(BfsFaults::default());
                world.start().await;
            };
            let (created, ()) = join(create, crash).await;
            created.expect("created eventually");
            client.op(NamespaceOp::Unlink(at("/f"))).await.expect("unlink");
            world.rt.sleep(hang * 2).await;
            assert!(world.bfs.files().is_empty(), "seed {seed}: the file has reappeared");
        });
    }
}

#[test]
fn invariant_8_unlinked_file_survives_until_its_last_close() {
    simulate(4, |world| async move {
        let client = world.session(1).await;
        let (fid, handle) = client.open("/f", NEW).await.expect("create");
        client.write(fid, &handle, 5000).await.expect("write");
        client.op(NamespaceOp::Unlink(at("/f"))).await.expect("unlink");
        world.rt.sleep(Duration::from_secs(2)).await;
        assert_eq!(world.bfs.hidden_names(), [format!("open.{fid}")]);
        assert_eq!(world.file(fid).await.bytes.expect("counts").dirty, 5000);
        let lookup = client.op(NamespaceOp::Stat(at("/f"))).await.expect_err("no name");
        assert_eq!(lookup.errno, libc::ENOENT);
        client.update_size(fid, &handle, 0, Kind::FileClose).await.expect("close");
        // The drop of unsynced data first waits 2 s for the report of a replacement.
        world.rt.sleep(Duration::from_secs(4)).await;
        assert!(!world.file(fid).await.known);
        assert_eq!(world.bfs.hidden_names(), Vec::<String>::new());
        let late = client.commit(fid, &handle, 10).await.expect_err("dropped");
        assert!(matches!(late.kind(), Code::StaleFile | Code::RegionUnknown), "{late}");
    });
}

#[test]
fn invariant_8_final_commit_closes_its_open() {
    simulate(4, |world| async move {
        let client = world.session(1).await;
        let (fid, handle) = client.open("/f", NEW).await.expect("create");
        let (same, other) = client.open("/f", libc::O_RDONLY).await.expect("open");
        assert_eq!(fid, same);
        // No region was registered, so the commit registers it.
        client.commit_last(fid, &handle, 5000).await.expect("commit");
        let state = world.file(fid).await;
        assert_eq!((state.size, state.open), (5000, true), "the other open");
        client.update_size(fid, &other, 0, Kind::FileClose).await.expect("close");
        assert!(!world.file(fid).await.open);
        client.op(NamespaceOp::Unlink(at("/f"))).await.expect("unlink");
        world.rt.sleep(Duration::from_secs(2)).await;
        assert!(!world.file(fid).await.known, "no open keeps the file");
        assert_eq!(world.bfs.hidden_names(), Vec::<String>::new());
    });
}

#[test]
fn invariant_8_final_commit_makes_the_name_durable_even_after_rename() {
    simulate(4, |world| async move {
        world.bfs.set_faults(slow());
        let client = world.session(1).await;
        client.op(mkdir("/d")).await.expect("mkdir");
        for (path, moved) in [("/f", None), ("/d/f", None), ("/g", Some("/d/g"))] {
            let (fid, handle) = client.open(path, NEW).await.expect("create");
            if let Some(to) = moved {
                client.op(rename(path, to)).await.expect("rename");
            }
            client.commit_last(fid, &handle, 5000).await.expect("commit");
            assert!(!world.bfs.has_unflushed_name(fid), "{path}");
            assert!(!world.file(fid).await.open);
        }
    });
}

#[test]
fn invariant_8_name_becomes_durable_while_the_handle_is_stale() {
    simulate(4, |world| async move {
        let client = world.session(1).await;
        // An open for reading starts no fsync of the directory.
        let (fid, handle) =
            client.open("/f", libc::O_CREAT | libc::O_RDONLY).await.expect("create");
        assert!(world.bfs.has_unflushed_name(fid));
        world.bfs.set_faults(BfsFaults { stale_ppm: 1_000_000, ..BfsFaults::default() });
        let (capability, open_id) = (handle.capability, handle.open_id);
        let close = FileSize { capability, open_id, durable_name: true, ..FileSize::default() };
        world.call(Kind::FileClose, home(fid), encode(&close)).await.expect("closes");
        assert!(!world.bfs.has_unflushed_name(fid));
    });
}

#[test]
fn invariant_8_name_is_flushed_early_and_errors_surface_at_close() {
    simulate(4, |world| async move {
        let client = world.session(1).await;
        let (fid, handle) = client.open("/f", NEW).await.expect("create");
        world.rt.sleep(Duration::from_millis(10)).await;
        world.bfs.set_mounted(false);
        client.commit_last(fid, &handle, 5000).await.expect("commit");
        assert!(!world.file(fid).await.open, "nothing was left for the file system to do");
        world.bfs.set_mounted(true);

        let (fid, handle) = client.open("/refused", NEW).await.expect("create");
        client.write(fid, &handle, 100).await.expect("write");
        // The new process does not know which names are durable.
        world.kill();
        world.start().await;
        client.update_size(fid, &handle, 0, Kind::FileSize).await.expect("reclaim");
        world.bfs.set_faults(BfsFaults { io_error_ppm: 1_000_000, ..BfsFaults::default() });
        client.commit_last(fid, &handle, 5000).await.expect("the data is committed");
        let state = world.file(fid).await;
        assert_eq!((state.size, state.open), (5000, true), "the client gets the error at close");
        world.bfs.set_faults(BfsFaults::default());
    });
}

#[test]
fn invariant_8_failed_unlink_leaves_no_hidden_link() {
    for seed in 0..SEEDS {
        simulate(seed, |world| async move {
            let client = world.session(1).await;
            let (fid, handle) = client.open("/f", NEW).await.expect("create");
            client.write(fid, &handle, 100).await.expect("write");
            world.bfs.set_faults(BfsFaults { io_error_ppm: 400_000, ..slow() });
            let unlinked = client.op(NamespaceOp::Unlink(at("/f"))).await;
            world.bfs.set_faults(BfsFaults::default());
            client.update_size(fid, &handle, 0, Kind::FileClose).await.expect("close");
            world.rt.sleep(Duration::from_secs(2)).await;
            assert_eq!(world.bfs.hidden_names(), Vec::<String>::new(), "{seed}: {unlinked:?}");
            assert_eq!(world.bfs.files().is_empty(), unlinked.is_ok(), "{seed}: {unlinked:?}");
        });
    }
}

#[test]
fn invariant_8_close_racing_with_unlink_leaves_no_hidden_link() {
    for seed in 0..SEEDS {
        simulate(seed, |world| async move {
            let client = world.session(1).await;
            let (fid, handle) = client.open("/f", NEW).await.expect("create");
            world.bfs.set_faults(slow());
            let close = async {
                world.rt.sleep(Duration::from_micros(world.rt.random_below(900))).await;
                client.update_size(fid, &handle, 0, Kind::FileClose).await
            };
            let (unlinked, closed) = join(client.op(NamespaceOp::Unlink(at("/f"))), close).await;
            unlinked.expect("unlink");
            closed.expect("close");
            world.rt.sleep(Duration::from_secs(5)).await;
            assert_eq!(world.bfs.hidden_names(), Vec::<String>::new(), "seed {seed}");
            assert!(!world.file(fid).await.known, "seed {seed}");
        });
    }
}

#[test]
fn invariant_8_open_file_survives_two_concurrent_unlinks() {
    for seed in 0..SEEDS {
        simulate(seed, |world| async move {
            let (client, other) = (world.session(1).await, world.session(2).await);
            let (fid, handle) = client.open("/f", NEW).await.expect("create");
            world.bfs.set_faults(slow());
            let unlink = || NamespaceOp::Unlink(at("/f"));
            let (first, second) = join(client.op(unlink()), other.op(unlink())).await;
            assert!(first.is_ok() || second.is_ok(), "seed {seed}");
            world.rt.sleep(Duration::from_secs(2)).await;
            assert_eq!(world.bfs.hidden_names().len(), 1, "seed {seed}: {first:?}, {second:?}");
            client.update_size(fid, &handle, 0, Kind::FileClose).await.expect("close");
            world.rt.sleep(Duration::from_secs(5)).await;
            assert_eq!(world.bfs.hidden_names(), Vec::<String>::new(), "seed {seed}");
            assert!(!world.file(fid).await.known, "seed {seed}");
        });
    }
}

#[test]
fn invariant_8_data_is_dropped_only_after_the_unlink_is_durable() {
    for seed in 0..SEEDS {
        simulate(seed, |world| async move {
            let client = world.session(1).await;
            let (fid, handle) = client.open("/f", NEW).await.expect("create");
            client.write(fid, &handle, 100).await.expect("write");
            client.update_size(fid, &handle, 100, Kind::FileClose).await.expect("close");
            world.bfs.set_faults(slow());
            client.op(NamespaceOp::Unlink(at("/f"))).await.expect("unlink");
            while world.file(fid).await.known {
                world.rt.sleep(Duration::from_micros(50)).await;
            }
            assert!(!world.bfs.has_unflushed_unlink(fid), "seed {seed}");
        });
    }
}

#[test]
fn invariant_8_files_count_as_open_during_the_restart_grace_period() {
    simulate(5, |world| async move {
        let client = world.session(1).await;
        let (kept, kept_handle) = client.open("/kept", NEW).await.expect("create");
        let (lost, lost_handle) = client.open("/lost", NEW).await.expect("create");
        client.write(kept, &kept_handle, 100).await.expect("write");
        client.write(lost, &lost_handle, 100).await.expect("write");
        world.kill();
        world.grace.set(Duration::from_secs(10));
        world.start().await;
        client.op(NamespaceOp::Unlink(at("/kept"))).await.expect("unlink");
        client.op(NamespaceOp::Unlink(at("/lost"))).await.expect("unlink");
        // The client reclaims one open, but not the other.
        client.update_size(kept, &kept_handle, 100, Kind::FileSize).await.expect("reclaim");
        world.rt.sleep(Duration::from_secs(5)).await;
        assert!(world.file(lost).await.known, "the grace period is not over");
        world.rt.sleep(Duration::from_secs(10)).await;
        assert!(!world.file(lost).await.known);
        assert_eq!(world.file(kept).await.bytes.expect("counts").dirty, 100);
    });
}

#[test]
fn invariant_8_data_is_dropped_only_after_the_bfs_unlink_succeeds() {
    simulate(6, |world| async move {
        let mut client = world.session(1).await;
        client.op(mkdir("/d")).await.expect("mkdir");
        let (fid, handle) = client.open("/d/f", NEW).await.expect("create");
        client.write(fid, &handle, 100).await.expect("write");
        client.update_size(fid, &handle, 0, Kind::FileClose).await.expect("close");
        client.uid = 8;
        let refused = client.op(NamespaceOp::Unlink(at("/d/f"))).await.expect_err("not the owner");
        assert_eq!(refused.errno, libc::EACCES);
        world.rt.sleep(Duration::from_secs(2)).await;
        assert_eq!(world.file(fid).await.bytes.expect("counts").dirty, 100);
        client.uid = 7;
        client.op(NamespaceOp::Unlink(at("/d/f"))).await.expect("unlink");
        world.rt.sleep(Duration::from_secs(2)).await;
        assert!(!world.file(fid).await.known);
    });
}

#[test]
fn invariant_8_session_expiry_extends_the_size_to_the_committed_data() {
    simulate(7, |world| async move {
        let client = world.session(1).await;
        let (fid, handle) = client.open("/f", NEW).await.expect("create");
        client.write(fid, &handle, 10).await.expect("write");
        client.commit(fid, &handle, 700).await.expect("commit without a size update");
        assert_eq!(world.file(fid).await.size, 10);
        world.rt.sleep(LEASE * 2).await;
        assert_eq!(world.file(fid).await.size, 700);
        let renewed = client.op(mkdir("/late")).await.expect_err("the session is over");
        assert_eq!(renewed.kind(), Code::NoSession);
    });
}

#[test]
fn invariant_7_truncate_completes_after_a_crash_at_any_point() {
    for seed in 0..SEEDS {
        simulate(seed, |world| async move {
            world.bfs.set_faults(slow());
            let client = world.session(1).await;
            let (fid, handle) = client.open("/f", NEW).await.expect("create");
            client.write(fid, &handle, 5000).await.expect("write");
            let truncate = encode(&FileTruncate {
                capability: handle.capability.clone(),
                size: 1000,
                session: client.session.0,
                sequence: client.next_sequence(),
            });
            let send = || world.call(Kind::FileTruncate, home(fid), truncate.clone());
            let (result, ()) = join(send(), crash_soon(&world, 20_000)).await;
            result.expect("truncated");
            let state = world.file(fid).await;
            assert_eq!((state.size, state.truncating), (1000, false), "seed {seed}");
            let counts = state.bytes.expect("counts");
            assert_eq!((counts.end, counts.dirty), (1000, 1000), "seed {seed}");
            assert_eq!(world.bfs.files()[&b"/f"[..]].len(), 1000);
            // A commit under the old truncate epoch is rejected, and a retried truncate changes
            // nothing.
            let old = client.commit(fid, &handle, 3000).await.expect_err("old epoch");
            assert_eq!(old.kind(), Code::OldTruncateEpoch);
            let fresh = bb_proto::meta::FileHandle { epoch: state.epoch, ..handle.clone() };
            client.write(fid, &fresh, 4000).await.expect("write");
            send().await.expect("the retry succeeds");
            assert_eq!(world.file(fid).await.size, 4000, "seed {seed}");
            client
                .update_size(fid, &handle, 9000, Kind::FileSize)
                .await
                .expect("stale size update");
            assert_eq!(
                world.file(fid).await.size,
                4000,
                "a size update from the old epoch is ignored"
            );
        });
    }
}

#[test]
fn invariant_10_new_process_waits_for_a_hung_truncate() {
    simulate(8, |world| async move {
        let client = world.session(1).await;
        let (fid, handle) = client.open("/f", NEW).await.expect("create");
        client.write(fid, &handle, 5000).await.expect("write");
        let truncate = encode(&FileTruncate {
            capability: handle.capability.clone(),
            size: 1000,
            session: client.session.0,
            sequence: client.next_sequence(),
        });
        let hang = Duration::from_secs(20);
        let faults = BfsFaults { hang_ppm: 1_000_000, hang_max: hang, ..BfsFaults::default() };
        let send = || world.call_once(Kind::FileTruncate, home(fid), truncate.clone());
        let crash = async {
            // Let the preceding check succeed, so that the truncate itself hangs.
            while !world.file(fid).await.truncating {}
            world.bfs.set_faults(faults);
            while world.bfs.counts().hung == 0 {
                world.rt.sleep(Duration::from_micros(10)).await;
            }
            world.kill();
            world.bfs.set_faults(BfsFaults::default());
            world.start().await;
        };
        let (first, ()) = join(send(), crash).await;
        assert_eq!(first.expect_err("died").kind(), Code::Busy);
        let late = world.bfs.counts().completed_after_kill;
        let second = send().await.expect_err("not fenced yet");
        assert_eq!((second.kind(), late), (Code::Busy, 0));
        world.rt.sleep(hang * 2).await;
        send().await.expect("fenced now");
        assert_eq!(world.bfs.counts().completed_after_kill, 1);
        assert_eq!(world.file(fid).await.size, 1000);
    });
}

#[test]
fn invariant_11_unmounted_bfs_fails_requests_and_drops_no_data() {
    simulate(9, |world| async move {
        let client = world.session(1).await;
        let (fid, handle) = client.open("/f", NEW).await.expect("create");
        client.write(fid, &handle, 100).await.expect("write");
        client.update_size(fid, &handle, 0, Kind::FileClose).await.expect("close");
        let opened_handle = world.file(fid).await.binding.expect("known");
        // The new process does not know that the name is durable.
        world.kill();
        world.start().await;
        world.bfs.set_mounted(false);
        for op in [NamespaceOp::Unlink(at("/f")), NamespaceOp::Stat(at("/f")), open("/f", NEW)] {
            let failure = client.op(op).await.expect_err("unmounted");
            assert_eq!(failure.kind(), Code::BfsUnavailable);
        }
        let fsync = encode(&FileSize {
            ends_holder: 0,
            capability: handle.capability.clone(),
            epoch: handle.epoch,
            size: 0,
            append: 0,
            durable_name: true,
            open_id: 0,
            mtime_ns: 0,
            reads: None,
        });
        let refused = world.call_once(Kind::FileSize, home(fid), fsync).await;
        assert_eq!(refused.expect_err("unmounted").kind(), Code::BfsUnavailable);
        let drop_it =
            encode(&FileDrop { fid: fid.into(), bfs_handle: opened_handle, last_link: true });
        let refused = world.call_as_server(Kind::FileDrop, home(fid), drop_it).await;
        assert_eq!(refused.expect_err("unmounted").kind(), Code::BfsUnavailable);
        world.bfs.set_mounted(true);
        assert_eq!(world.file(fid).await.bytes.expect("counts").dirty, 100);
        let stat = client.op(NamespaceOp::Stat(at("/f"))).await.expect("mounted again");
        assert_eq!(stat.attributes.expect("attributes").size, 100);
    });
}

#[test]
fn out_of_band_change_is_a_conflict_only_with_dirty_data() {
    simulate(10, |world| async move {
        let client = world.session(1).await;
        let (dirty, handle) = client.open("/dirty", NEW).await.expect("create");
        client.write(dirty, &handle, 100).await.expect("write");
        let (none, _) = client.open("/none", NEW).await.expect("create");
        world.rt.sleep(Duration::from_secs(1)).await;
        world.bfs.external_write(b"/dirty", b"an outside edit").expect("out-of-band change");
        world.bfs.external_write(b"/none", b"an outside edit").expect("out-of-band change");
        client.open("/dirty", libc::O_RDONLY).await.expect("open");
        client.open("/none", libc::O_RDONLY).await.expect("open");
        let state = world.file(dirty).await;
        assert!(state.conflict);
        assert_eq!((state.size, state.bytes.expect("counts").dirty), (100, 100), "nothing lost");
        let state = world.file(none).await;
        assert_eq!((state.conflict, state.size), (false, 15));
    });
}

#[test]
fn file_recreated_out_of_band_never_shows_old_fragments() {
    simulate(11, |world| async move {
        let client = world.session(1).await;
        let (old, handle) = client.open("/f", NEW).await.expect("create");
        client.write(old, &handle, 100).await.expect("write");
        world.bfs.external_remove(b"/f").expect("out-of-band change");
        world.bfs.external_write(b"/f", b"new").expect("out-of-band change");
        let (new, handle) = client.open("/f", libc::O_RDWR).await.expect("open");
        assert_ne!(new, old);
        assert_eq!(handle.size, 3);
        assert_eq!(world.file(new).await.bytes.expect("counts").fragments, 0);
    });
}

#[cfg(feature = "mutants")]
mod mutants {
    use bb_mutants::Mutant;

    fn found(error: Mutant, test: fn()) {
        let _injection = error.inject();
        let result = std::panic::catch_unwind(test);
        assert!(result.is_err(), "{error:?} was not noticed");
    }

    #[test]
    fn retry_executed_twice() {
        found(Mutant::RetryTwice, super::invariant_8_duplicate_request_is_not_executed_twice);
    }

    #[test]
    fn data_dropped_before_the_unlink() {
        let test = super::invariant_8_data_is_dropped_only_after_the_bfs_unlink_succeeds;
        found(Mutant::DropBeforeBfsAgreed, test);
    }

    #[test]
    fn name_not_made_durable() {
        let test = super::invariant_8_final_commit_makes_the_name_durable_even_after_rename;
        found(Mutant::ForgetName, test);
    }

    #[test]
    fn size_update_from_an_old_epoch() {
        found(
            Mutant::OldSizeRaise,
            super::invariant_7_truncate_completes_after_a_crash_at_any_point,
        );
    }

    #[test]
    fn bfs_stamp_not_compared() {
        let test = super::out_of_band_change_is_a_conflict_only_with_dirty_data;
        found(Mutant::IgnoreGuard, test);
    }

    #[test]
    fn unmounted_bfs_trusted() {
        let test = super::invariant_11_unmounted_bfs_fails_requests_and_drops_no_data;
        found(Mutant::TrustUnmounted, test);
    }
}

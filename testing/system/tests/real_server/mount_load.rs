//! Programs that write files through one mount and verify them through another, while servers fail.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;

use bb_testkit::clock;

use crate::load::{Model, Stop, WriteTimes};
use crate::support::cluster::single;
use crate::support::mount::{TestMount, can_mount};
use crate::support::{TestCluster, bytes, pause};

const WORKERS_PER_MOUNT: usize = 2;
/// Each worker keeps this many files, so that it also reads files from before a fault.
const FILES: usize = 64;
const PAUSE_MS: u64 = 100;

/// Runs `faults` while programs use `mounts`, and returns the expected contents of their files.
pub fn with_mounts(
    mounts: &[TestMount],
    directory: &str,
    mut random: fastrand::Rng,
    times: &WriteTimes,
    faults: impl FnOnce(),
) -> Model {
    let stop = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let guard = Stop(stop);
        let mut workers = Vec::new();
        for worker in 0..mounts.len() * WORKERS_PER_MOUNT {
            let roots = [worker, worker + 1]
                .map(|at| mounts[at % mounts.len()].join(&format!(".{directory}")));
            let random = random.fork();
            workers.push(scope.spawn(move || {
                // SAFETY: the thread uses only the files that it opens.
                unsafe { unshare_descriptors() };
                work([&roots[0], &roots[1]], worker, random, stop, times)
            }));
        }
        faults();
        drop(guard);
        let files = workers.into_iter().flat_map(|worker| worker.join().expect("no call failed"));
        files.map(|(path, data)| (format!("{directory}{path}"), data)).collect()
    })
}

/// Gives the calling thread a descriptor table of its own, with only the standard streams.
///
/// A child process inherits the descriptors of its parent, and `exec` closes them. On a mount, that
/// waits for a flush. A file that a fault blocks would thus block the start of `strace`, `nft` or
/// `bbadm`, and with it the end of the fault.
///
/// # Safety
/// The thread must not use or drop another thread's descriptors, or pass its own to another thread.
pub unsafe fn unshare_descriptors() {
    // SAFETY: the other threads keep their descriptors, and this one uses none of them.
    let result =
        unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_UNSHARE) };
    assert_eq!(result, 0, "close_range needs Linux 5.9: {}", std::io::Error::last_os_error());
}

#[test]
fn real_a_blocked_file_of_a_worker_does_not_block_the_start_of_a_program() {
    if !can_mount() {
        return;
    }
    let cluster = &mut TestCluster::started(single(128));
    let mount = TestMount::new(cluster, &[]);
    let path = mount.join("file");
    let ((written, is_written), (close, may_close)) = (mpsc::channel(), mpsc::channel::<()>());
    std::thread::scope(|scope| {
        scope.spawn(move || {
            // SAFETY: the thread uses only the file that it opens.
            unsafe { unshare_descriptors() };
            let mut file = File::create_new(path).unwrap();
            written.send(file.write_all(b"dirty")).unwrap();
            let _ = may_close.recv();
        });
        is_written.recv().unwrap().unwrap();
        cluster.pause(0);
        let program = scope.spawn(|| Command::new("true").status().unwrap());
        let ended = clock::wait("the program", 20, || Ok(program.is_finished()));
        cluster.resume(0);
        drop(close);
        ended.unwrap();
    });
}

/// Creates a file, and waits until it is durable.
pub fn create(path: &Path, data: &[u8]) {
    let mut file = File::create_new(path).expect("creates");
    file.write_all(data).and_then(|()| file.sync_all()).expect("writes");
}

fn work(
    [own, other]: [&Path; 2],
    worker: usize,
    mut random: fastrand::Rng,
    stop: &AtomicBool,
    times: &WriteTimes,
) -> Model {
    times.note_progress();
    fs::create_dir(own.join(format!("m{worker}"))).expect("creates a directory");
    let mut files = VecDeque::<(String, Vec<u8>)>::new();
    // Names are never reused, because the other mount may cache them.
    for round in (0_u64..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let (name, new) = (format!("m{worker}/{round}"), own.join(format!("m{worker}/new")));
        let len = [5_000, 60_000, 600_000][random.usize(0..3)];
        let data = bytes(random.u64(..), random.usize(1..len));
        create(&new, &data);
        times.note_progress();
        fs::rename(&new, own.join(&name)).expect("renames");
        times.note_progress();
        files.push_back((name, data));
        for (name, data) in [&files[files.len() - 1], &files[random.usize(..files.len())]] {
            assert!(fs::read(other.join(name)).expect("reads") == *data, "{name} differs");
            times.note_progress();
        }
        if files.len() > FILES {
            let (oldest, _) = files.pop_front().expect("a file");
            fs::remove_file(own.join(oldest)).expect("removes");
        }
        pause(PAUSE_MS);
        times.note_progress();
    }
    files.into_iter().map(|(name, data)| (format!("/{name}"), data)).collect()
}

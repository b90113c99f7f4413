//! Programs that write files through one mount and verify them through another, while servers fail.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::load::{Model, Stop, WriteTimes};
use crate::support::mount::TestMount;
use crate::support::{bytes, pause};

const WORKERS_PER_MOUNT: usize = 2;
/// Each worker keeps this many files, so that it also reads files from before a fault.
const FILES: usize = 64;
const PAUSE_MS: u64 = 100;

/// Runs `faults` while programs use `mounts`, and returns the expected contents of their files.
pub fn with_mounts(
    mounts: &[TestMount],
    mut random: fastrand::Rng,
    times: &WriteTimes,
    faults: impl FnOnce(),
) -> Model {
    let stop = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let guard = Stop(stop);
        let mut workers = Vec::new();
        for worker in 0..mounts.len() * WORKERS_PER_MOUNT {
            let roots = [worker, worker + 1].map(|at| mounts[at % mounts.len()].path());
            let random = random.fork();
            workers.push(scope.spawn(move || work(roots, worker, random, stop, times)));
        }
        faults();
        drop(guard);
        workers.into_iter().flat_map(|worker| worker.join().expect("no call failed")).collect()
    })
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

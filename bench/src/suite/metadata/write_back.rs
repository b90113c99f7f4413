//! `bench --write-back`: a write-back tree over a slow backing file system, and with many names.

use std::fs;
use std::path::{Path, PathBuf};

use procfs_core::FromRead;
use procfs_core::process::Status;
use serde_json::json;

use super::targets::{self, WRITE_BACK};
use crate::suite::cluster::Cluster;
use crate::suite::goals::{Bound, Goal};
use crate::suite::many_files::{at, report};
use crate::suite::options::Options;
use crate::suite::statistic::spread;
use crate::suite::systems::MOUNT;
use crate::suite::workdir::Workdir;
use crate::suite::{clock, namespace, output};

/// The servers use these calls only on the backing file system.
const SLOW_CALLS: &str = "%file,open_by_handle_at,getdents64,fsync,fchmod,fchown,/xattr";
/// The size of a file in mdtest-hard.
const SMALL_BYTES: usize = 3_901;
const NAME_BYTES: u32 = 10;
/// The names in each directory that fills the tree.
const DIRECTORY_FILES: u64 = 5_000;

/// Measures, and prints the goals.
pub fn run(options: &Options, workdir: &Workdir, programs: &Path) -> Result<(), String> {
    namespace::enter()?;
    let (timed, few) = match (options.smoke, options.quick) {
        (true, _) => (8, 40),
        (_, true) => (400, 10_000),
        _ => (2_000, 100_000),
    };
    let (trace, inject) =
        (format!("trace={SLOW_CALLS}"), format!("inject={SLOW_CALLS}:delay_enter=2ms"));
    let strace =
        ["strace", "-D", "-f", "--seccomp-bpf", "-o/dev/null", "-e", &trace, "-e", &inject];
    let start = |name: &str, wrapper: &[String], names| {
        targets::start_cluster(options, workdir, programs, name, (wrapper, names))
    };
    let slow = [MOUNT, WRITE_BACK]
        .map(|name| start(&format!("slow-{name}"), &strace.map(str::to_owned), 0));
    let (slow, large) =
        (slow.into_iter().collect::<Result<Vec<_>, _>>()?, start(WRITE_BACK, &[], 10 * few)?);
    targets::await_grace(options, clock::now())?;
    let mut gains = Vec::new();
    for _ in 0..options.rounds() {
        gains.push(
            rates(options, &slow[1], timed / 4)?[0] / rates(options, &slow[0], timed / 4)?[0],
        );
    }
    drop(slow);
    let measure = |names: std::ops::Range<u64>| -> Result<_, String> {
        fill(options, &large, names)?;
        let rounds = (0..options.rounds()).map(|_| rates(options, &large, timed));
        let rounds = rounds.collect::<Result<Vec<_>, _>>()?;
        let median = |phase: usize| {
            spread(&Vec::from_iter(rounds.iter().map(|it| it[phase]))).map_or(0.0, |it| it.median)
        };
        Ok(([0, 1, 2].map(median), resident_bytes(&large)?))
    };
    let ((before, bytes_before), (after, bytes_after)) =
        (measure(0..few)?, measure(few..10 * few)?);
    let replicas = 9 * few * (1 + large.shape.geometry.parity);
    let name_bytes =
        bytes_after.saturating_sub(bytes_before) as f64 / replicas as f64 - f64::from(NAME_BYTES);
    let kept = (0..3).map(|phase| after[phase] / before[phase]).fold(f64::INFINITY, f64::min);
    let goals = [
        (
            "18e",
            "create with 2 ms per BFS call: write-back tree / default",
            Bound::AtLeast(10.0),
            gains,
        ),
        (
            "18f",
            "bytes per replica of a name, without its text",
            Bound::AtMost(256.0),
            vec![name_bytes],
        ),
        ("18g", "lowest rate with ten times the names / before", Bound::AtLeast(0.9), vec![kept]),
    ];
    let goals = goals.map(|(number, text, bound, values)| Goal {
        number,
        text,
        bound,
        measured: spread(&values),
    });
    report(options, &goals, json!({"names": [few, 10 * few], "rates": [before, after]}))
}

/// Runs `work` for each client with its number, and returns the seconds until all have ended.
fn in_parallel(
    options: &Options,
    work: impl Fn(u64) -> Result<(), String> + Sync,
) -> Result<f64, String> {
    let (began, work) = (clock::now(), &work);
    std::thread::scope(|scope| {
        let threads: Vec<_> =
            (0..options.clients).map(|client| scope.spawn(move || work(client))).collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().map_err(|_| "a client panicked".to_owned())?)
    })?;
    Ok(began.elapsed().as_secs_f64())
}

/// The files per second that the clients create, examine and remove, each in its own directory.
fn rates(options: &Options, cluster: &Cluster, files: u64) -> Result<[f64; 3], String> {
    let (work, each) = (cluster.mount_point().join("work"), files.div_ceil(options.clients));
    let directory = |client: u64| work.join(format!("timed{client}"));
    let phase = |call: &(dyn Fn(&Path) -> std::io::Result<()> + Sync)| {
        let paths = |client| (0..each).map(move |file| directory(client).join(file.to_string()));
        let seconds = in_parallel(options, |client| {
            paths(client).try_for_each(|path| call(&path).map_err(at(&path)))
        })?;
        Ok::<_, String>((each * options.clients) as f64 / seconds)
    };
    in_parallel(options, |client| fs::create_dir(directory(client)).map_err(at(&work)))?;
    let rates = [
        phase(&|path| fs::write(path, [1; SMALL_BYTES]))?,
        phase(&|path| fs::metadata(path).map(drop))?,
        phase(&|path| fs::remove_file(path))?,
    ];
    in_parallel(options, |client| fs::remove_dir(directory(client)).map_err(at(&work)))?;
    output::progress(&format!("bench: create, stat and remove per second: {rates:.0?}"));
    Ok(rates)
}

/// Adds empty files with these numbers.
fn fill(options: &Options, cluster: &Cluster, names: std::ops::Range<u64>) -> Result<(), String> {
    let work = cluster.mount_point().join("work");
    let starts: Vec<u64> = names
        .clone()
        .filter(|number| (number - names.start).is_multiple_of(DIRECTORY_FILES))
        .collect();
    let fill_directory = |first: u64| {
        let directory: PathBuf = work.join(first.to_string());
        fs::create_dir(&directory).map_err(at(&directory))?;
        for number in first..names.end.min(first + DIRECTORY_FILES) {
            let name = format!("{number:0width$}", width = NAME_BYTES as usize);
            fs::write(directory.join(name), []).map_err(at(&directory))?;
        }
        output::progress(&format!("bench: {first} of {} names", names.end));
        clock::check()
    };
    let own =
        |client| (0..).zip(&starts).filter(move |(index, _)| index % options.clients == client);
    in_parallel(options, |client| own(client).try_for_each(|(_, first)| fill_directory(*first)))
        .map(drop)
}

/// The memory of the servers, after they have evicted the records of the closed files.
fn resident_bytes(cluster: &Cluster) -> Result<u64, String> {
    let of = |pid: u32| Some(Status::from_file(format!("/proc/{pid}/status")).ok()?.rssanon? << 10);
    let servers =
        cluster.pids().into_iter().filter(|(name, _)| name != crate::suite::cluster::MOUNT_PROCESS);
    servers.map(|(name, pid)| of(pid).ok_or_else(|| format!("{name} has ended"))).sum()
}

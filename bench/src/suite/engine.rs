//! `bench --engine`: automatic sync and purge, as ratios within one run. The method is in README.md.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use bb_client::blocking::Client;
use bb_testkit::{ClusterSpec, LocalCluster, ServerSpec};
use serde_json::{Value, json};

use super::goals::{Bound, Goal};
use super::many_files::{at, report};
use super::options::Options;
use super::rebuild::bbadm;
use super::statistic::spread;
use super::workdir::Workdir;
use super::writers::{Writers, failed};
use super::{clock, output};
use crate::process::{self, Counters};

const SERVERS: usize = 3;
/// The size of a small file, as in the benchmark `small-create`.
const SMALL_BYTES: usize = 3_901;
/// The number of threads that create small files, as in that benchmark.
const THREADS: u64 = 16;
const PAGE_BYTES: usize = 4_096;

/// Runs the measurements, each on a new cluster, and prints their goals.
pub fn run(options: &Options, workdir: &Workdir, programs: &Path) -> Result<(), String> {
    let size = options.size_wanted();
    let start = |servers: Vec<ServerSpec>, geometry: &str| {
        let mut cluster = LocalCluster::create(ClusterSpec {
            geometry: geometry.to_owned(),
            partitions: options.smoke.then_some(4),
            format_arguments: options.smoke.then(|| "--sparse".to_owned()).into_iter().collect(),
            // Each measurement prepares its dirty data first, and then sets the thresholds.
            automatic: false,
            ..ClusterSpec::new(programs, &workdir.path, servers)
        })?;
        cluster.bootstrap()?;
        cluster.wait_until_balanced(120)?;
        Ok::<_, String>(cluster)
    };
    let server = |log_bytes| {
        ServerSpec::on_files(
            log_bytes,
            1,
            (size / 2 + size / 100).next_multiple_of(1 << 20).max(64 << 20),
        )
    };
    let files = if options.smoke { 32 } else { 10_000 };
    let cluster = start(vec![server(256 << 20); SERVERS], "2+1")?;
    let small = small_files_rates(&cluster, files)?;
    let full = full_buffer(&cluster, options.clients, size)?;
    drop(cluster);
    let trace = workdir.path.join("writes.strace");
    let strace =
        ["strace", "-D", "-f", "--seccomp-bpf", "-qq", "-s0", "-e", "trace=pwritev,pwritev2", "-o"];
    let run_wrapper =
        strace.map(str::to_owned).into_iter().chain([trace.display().to_string()]).collect();
    let traced = start(vec![ServerSpec { run_wrapper, ..server(128 << 20) }], "1+0")?;
    let random = random_file(traced, size / 4, &trace)?;
    let choice = |buffered| {
        choice_cost(
            &start(vec![server(if options.smoke { 128 << 20 } else { 2 << 30 })], "1+0")?,
            buffered,
            files / 2,
        )
    };
    let (few, many) = (choice(files)?, choice(10 * files)?);

    let ratio =
        |a: &Value, b: &Value| spread(&[a.as_f64().unwrap_or(0.0) / b.as_f64().unwrap_or(1.0)]);
    let goal = |number, text, bound, measured| Goal { number, text, bound, measured };
    let goals = [
        goal(
            "11a",
            "writes to a full buffer / manual sync",
            Bound::AtLeast(0.7),
            ratio(&full["write_rate"], &full["sync_rate"]),
        ),
        goal(
            "11b",
            "mean BFS request of a randomly written file, MiB",
            Bound::AtLeast(1.0),
            ratio(&random["request_bytes"], &json!(1 << 20)),
        ),
        goal(
            "11c",
            "sync of small files / copy with an fsync each",
            Bound::AtLeast(0.5),
            ratio(&small["sync_rate"], &small["copy_rate"]),
        ),
        goal(
            "11d",
            "CPU per automatic sync, ten times the files",
            Bound::AtMost(1.5),
            ratio(&many["cpu_us"], &few["cpu_us"]),
        ),
    ];
    report(
        options,
        &goals,
        json!({"full": full, "random": random, "small": small, "choice": [few, many]}),
    )
}

/// Runs `bbctl`, and returns the seconds that it took.
fn bbctl(cluster: &LocalCluster, arguments: &[&str]) -> Result<f64, String> {
    let (mut command, began) = (cluster.client_command("bbctl"), clock::now());
    command.args(arguments);
    process::output(command)?;
    Ok(began.elapsed().as_secs_f64())
}

fn full_buffer(cluster: &LocalCluster, clients: u64, size: u64) -> Result<Value, String> {
    let mut writers = Writers::new(cluster.addresses(), clients);
    writers.write(size / 2)?;
    let dirty = cluster.status()?.json["bytes"]["dirty"].as_f64().unwrap_or(0.0);
    let sync_rate = dirty / bbctl(cluster, &["sync", "-r", "/"])?;
    bbadm(cluster, &["cluster", "set", "sync-threshold", "50"])?;
    bbadm(cluster, &["cluster", "set", "purge-threshold", "20"])?;
    output::progress(&format!(
        "bench: writing {} MiB to a buffer of {} MiB",
        (5 * size) >> 20,
        size >> 20
    ));
    writers.write(2 * size)?;
    let write_rate = writers.write(3 * size)?;
    writers.verify()?;
    let mb = |rate: f64| rate / 1e6;
    output::out(&format!(
        "manual sync {:.0} MB/s; writes to a full buffer {:.0} MB/s",
        mb(sync_rate),
        mb(write_rate)
    ));
    Ok(json!({"capacity_bytes": size, "sync_rate": sync_rate, "write_rate": write_rate}))
}

/// Calls `create` for each number below `files`, on several threads.
fn in_threads(files: u64, create: impl Fn(u64) -> Result<(), String> + Sync) -> Result<(), String> {
    let each = |first| {
        (first..files)
            .step_by(usize::try_from(THREADS).unwrap_or(1))
            .try_for_each(|n| clock::check().and_then(|()| create(n)))
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..THREADS).map(|first| scope.spawn(move || each(first))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("a writer never panics"))
    })
}

fn connect(cluster: &LocalCluster) -> Result<Client, String> {
    Writers::new(cluster.addresses(), 1).connect()
}

fn create_small(cluster: &LocalCluster, files: u64, len: usize) -> Result<(), String> {
    let (client, data) = (connect(cluster)?, vec![7; len]);
    client.mkdir(b"/small", 0o755).map_err(failed)?;
    in_threads(files, |number| {
        let file = client.open(
            format!("/small/{number}").as_bytes(),
            libc::O_WRONLY | libc::O_CREAT,
            0o644,
        );
        file.and_then(|file| file.pwrite(&data, 0).and_then(|_| file.close())).map_err(failed)
    })?;
    client.disconnect().map_err(failed)
}

fn small_files_rates(cluster: &LocalCluster, files: u64) -> Result<Value, String> {
    create_small(cluster, files, SMALL_BYTES)?;
    let sync_rate = files as f64 / bbctl(cluster, &["sync", "-r", "/small"])?;
    let directory = cluster.bfs().join("copies");
    fs::create_dir(&directory).map_err(at(&directory))?;
    let began = clock::now();
    in_threads(files, |number| {
        let path = directory.join(number.to_string());
        let copy = File::create(&path)
            .and_then(|mut file| file.write_all(&[7; SMALL_BYTES]).and_then(|()| file.sync_all()));
        copy.map_err(at(&path))
    })?;
    let copy_rate = files as f64 / began.elapsed().as_secs_f64();
    bbctl(cluster, &["rm", "-r", "/small", "/copies"])?;
    output::out(&format!("small files per second: sync {sync_rate:.0}; copy {copy_rate:.0}"));
    Ok(json!({"files": files, "sync_rate": sync_rate, "copy_rate": copy_rate}))
}

fn random_file(mut cluster: LocalCluster, bytes: u64, trace: &Path) -> Result<Value, String> {
    let client = connect(&cluster)?;
    let file = client.open(b"/random", libc::O_WRONLY | libc::O_CREAT, 0o644).map_err(failed)?;
    let mut offsets: Vec<u64> = (0..bytes).step_by(PAGE_BYTES).collect();
    fastrand::Rng::with_seed(1).shuffle(&mut offsets);
    for offset in offsets {
        file.pwrite(&[7; PAGE_BYTES], offset).map_err(failed)?;
    }
    file.close().and_then(|()| client.disconnect()).map_err(failed)?;
    bbadm(&cluster, &["cluster", "set", "sync-threshold", "0"])?;
    cluster.wait_for("the automatic sync", 600, |status| status["bytes"]["clean"] == bytes)?;
    cluster.shut_down(30);
    let text = fs::read_to_string(trace).map_err(at(trace))?;
    let sizes: Vec<u64> =
        text.lines().filter_map(|line| line.rsplit_once("= ")?.1.parse().ok()).collect();
    if sizes.iter().sum::<u64>() < bytes {
        return Err(format!("strace saw fewer than the {bytes} bytes that were synced"));
    }
    let request_bytes = bytes / sizes.len() as u64;
    output::out(&format!(
        "randomly written file: {} requests of {} KiB",
        sizes.len(),
        request_bytes >> 10
    ));
    Ok(json!({"bytes": bytes, "requests": sizes.len(), "request_bytes": request_bytes}))
}

/// The server's CPU time per file while it syncs the first `synced` of `files` dirty files.
fn choice_cost(cluster: &LocalCluster, files: u64, synced: u64) -> Result<Value, String> {
    const LEN: u64 = 100;
    output::progress(&format!("bench: creating {files} files"));
    create_small(cluster, files, usize::try_from(LEN).unwrap_or(0))?;
    let cpu_seconds = || cluster.servers[0].pid().map_or(0.0, |pid| Counters::of(pid).cpu_seconds);
    let done = |status: &Value| status["engine"]["synced_bytes"].as_u64().unwrap_or(0) / LEN;
    let before = cpu_seconds();
    bbadm(cluster, &["cluster", "set", "sync-threshold", "0"])?;
    let status = cluster.wait_for("the automatic sync", 600, |status| done(status) >= synced)?;
    let cpu_us = (cpu_seconds() - before) * 1e6 / done(&status) as f64;
    output::out(&format!("{files} files in the buffer: {cpu_us:.0} us of CPU per automatic sync"));
    Ok(json!({"files": files, "synced": done(&status), "cpu_us": cpu_us}))
}

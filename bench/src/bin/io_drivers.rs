//! Compares the two I/O drivers of the client, or those of the servers, on local clusters of three
//! servers. The drivers take turns, so that a change in the machine's load affects both.
//!
//! Example: `io_drivers --mib 256 --rounds 5`.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use bb_client::ClientOptions;
use bb_client::blocking::Client;
use bb_testkit::clock::now;
use bb_testkit::{ClusterSpec, Kernel, LocalCluster, ServerSpec};
use clap::Parser;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;
/// One rate for each of [`WORKLOADS`].
type Rates = [f64; 5];

const WORKLOADS: [(&str, &str); 5] = [
    ("write", "MiB/s"),
    ("read", "MiB/s"),
    ("4 KiB", "MiB/s"),
    ("fsync", "ops/s"),
    ("stat", "ops/s"),
];
/// The number of small durable writes, and of lookups.
const CALLS: u32 = 512;
/// The lookups resolve this directory.
const DEEP_PATH: &str = "/a/b/c/d/e/f";
const DRIVERS: [&str; 2] = ["io_uring", "epoll"];
/// The lowest acceptable ratio of epoll's rate to `io_uring`'s, in the client.
const TARGET: f64 = 0.95;
const MIB: usize = 1 << 20;
const PAGE_BYTES: usize = 4_096;
/// The number of random reads, which makes 16 MiB.
const PAGES: u32 = 4_096;
/// The C library's default.
const POOL_BYTES: usize = 128 * MIB;

/// Measure the epoll driver's rates as a ratio to the io_uring driver's
#[derive(Parser)]
struct Arguments {
    /// Size of the file, in MiB
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..))]
    mib: u32,
    /// Measurements of each driver
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Directory for the servers' devices [default: the temporary directory]
    #[arg(long)]
    directory: Option<PathBuf>,
    /// Compare servers on io_uring with servers that have only the system calls of Linux 4.18
    #[arg(long)]
    old_kernel: bool,
    /// Measure once against this server. The driver is chosen per process.
    #[arg(long, hide = true)]
    server: Option<String>,
}

/// Writes and reads a file in calls of 1 MiB, then reads random pages, writes single pages
/// durably, and looks up a path.
fn measure(server: &str, mib: u32) -> Result<Rates> {
    let client = Client::connect(&[server], ClientOptions::default(), POOL_BYTES)?;
    let offsets = || (0..u64::from(mib)).map(|index| index << 20);
    let mut data = vec![0x5a; MIB];

    let file = client.open(b"/sequential", libc::O_WRONLY | libc::O_CREAT, 0o644)?;
    let start = now();
    offsets().try_for_each(|offset| file.pwrite(&data, offset).map(drop))?;
    file.close()?;
    let write_time = start.elapsed();

    let file = client.open(b"/sequential", libc::O_RDONLY, 0)?;
    let start = now();
    for offset in offsets() {
        if file.pread(&mut data, offset)? != MIB {
            return Err(format!("short read at offset {offset}").into());
        }
    }
    let read_time = start.elapsed();

    let mut random = fastrand::Rng::with_seed(1);
    let start = now();
    for _ in 0..PAGES {
        file.pread(&mut data[..PAGE_BYTES], random.u64(..u64::from(mib) << 8) << 12)?;
    }
    let pages_time = start.elapsed();
    file.close()?;

    let file = client.open(b"/sequential", libc::O_WRONLY, 0)?;
    let start = now();
    for page in 0..u64::from(CALLS) {
        file.pwrite(&data[..PAGE_BYTES], page << 12)?;
        file.fsync()?;
    }
    let fsync_time = start.elapsed();
    file.close()?;

    let start = now();
    (0..CALLS).try_for_each(|_| client.stat(DEEP_PATH.as_bytes()).map(drop))?;
    let stat_time = start.elapsed();

    client.unlink(b"/sequential")?;
    client.shut_down()?;
    let runs = [
        (mib, write_time),
        (mib, read_time),
        (PAGES >> 8, pages_time),
        (CALLS, fsync_time),
        (CALLS, stat_time),
    ];
    Ok(runs.map(|(amount, time)| f64::from(amount) / time.as_secs_f64()))
}

fn measure_in_child(program: &Path, driver: &str, server: &str, mib: u32) -> Result<Rates> {
    let mut command = Command::new(program);
    command.args(["--server", server, "--mib", &mib.to_string()]).env("BB_IO_DRIVER", driver);
    let output = command.output()?;
    if !output.status.success() {
        return Err(format!("{driver}: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    Ok(serde_json::from_slice(&output.stdout)?)
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    (values[(values.len() - 1) / 2] + values[values.len() / 2]) / 2.0
}

fn start_cluster(
    programs: &Path,
    directory: &Path,
    device_bytes: u64,
    kernel: Kernel,
) -> Result<LocalCluster> {
    let servers = vec![ServerSpec::on_files(128 << 20, 1, device_bytes); 3];
    let mut cluster = LocalCluster::create(ClusterSpec {
        partitions: Some(16),
        format_arguments: vec!["--sparse".to_owned()],
        // The data nearly fills the devices, and a sync would disturb the measurement.
        automatic: false,
        kernel,
        ..ClusterSpec::new(programs, directory, servers)
    })?;
    cluster.bootstrap()?;
    cluster.wait_until_balanced(60)?;
    std::fs::create_dir_all(cluster.bfs().join(&DEEP_PATH[1..]))?;
    Ok(cluster)
}

fn run() -> Result<()> {
    let Arguments { mib, rounds, directory, old_kernel, server } = Arguments::parse();
    if let Some(server) = server {
        println!("{}", serde_json::to_string(&measure(&server, mib)?)?);
        return Ok(());
    }
    let program = std::env::current_exe()?;
    let programs = program.parent().ok_or("this program has no directory")?;
    // A new server keeps removed files for a minute, so the devices have room for all of them.
    let device_bytes = (u64::from(mib) * (u64::from(rounds) + 1) + 256) << 20;
    let directory = directory.unwrap_or_else(std::env::temp_dir);
    let start = |kernel| start_cluster(programs, &directory, device_bytes, kernel);
    let current = start(Kernel::Host)?;
    if !current.servers[0].log().contains("I/O driver: io_uring") {
        return Err("the servers cannot use io_uring on this machine; see `bbd check`".into());
    }
    let old = old_kernel.then(|| start(Kernel::Rhel8)).transpose()?;
    let measure_side = |index: usize| {
        let (driver, cluster) = match &old {
            // The client keeps the C library's default.
            Some(old) => ("epoll", [&current, old][index]),
            None => (DRIVERS[index], &current),
        };
        measure_in_child(&program, driver, cluster.servers[0].address(), mib)
    };

    // Warms up the servers' buffers.
    measure_side(0)?;
    measure_side(1)?;
    let mut samples = Vec::new();
    for round in 0..rounds {
        let mut rates = [Rates::default(); 2];
        for index in if round % 2 == 0 { [0, 1] } else { [1, 0] } {
            rates[index] = measure_side(index)?;
        }
        samples.push(rates);
    }
    for (kind, (name, unit)) in WORKLOADS.into_iter().enumerate() {
        let [ring, epoll] = [0, 1].map(|index| median(samples.iter().map(|s| s[index][kind])));
        let ratio = median(samples.iter().map(|sample| sample[1][kind] / sample[0][kind]));
        let verdict = if ratio >= TARGET { "met" } else { "missed" };
        let target =
            if old_kernel { String::new() } else { format!("  (target {TARGET}: {verdict})") };
        println!(
            "{name:<5}  io_uring {ring:5.0} {unit}  epoll {epoll:5.0} {unit}  \
             ratio {ratio:.2}{target}"
        );
    }
    Ok(())
}

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("io_drivers: {error}");
            ExitCode::FAILURE
        }
    }
}

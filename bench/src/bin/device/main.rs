//! Measures a device through the `Device` interface, and compares it with `spdk_nvme_perf` on the
//! same target and core. The runs are interleaved, so each ratio compares figures from the same
//! round.

mod report;
mod spdk_perf;
mod workload;

use std::error::Error;
use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::Duration;

use bb_nvme::userspace::COMMAND_TIMEOUT_DEFAULT;
use bb_nvme::{ControllerAddress, DeviceAddress, DeviceRef, Durability, HAS_SPDK, Opener};
use bb_runtime::uring::{self, Uring, UringOptions};
use bb_runtime::{BufPool, Executor, ThreadPool};
use clap::{Parser, ValueEnum};
use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};

use report::Series;
use workload::{WORKLOADS, Workload};

type Fallible<T> = Result<T, Box<dyn Error>>;

const POOL_BYTES: usize = 8 << 20;
/// A device is blank if this much of its start is zero, as for `bbd format`.
const HEAD_BYTES: usize = 1 << 20;

/// Measures 4 KiB random reads and 128 KiB sequential writes at queue depth 32 on one core.
/// Overwrites the whole device.
#[derive(Parser)]
#[command(name = "device")]
struct Arguments {
    /// A file or block device, a PCI address, or tcp://HOST:PORT/NQN or rdma://HOST:PORT/NQN
    device: String,
    /// The namespace of a PCI or NVMe-oF device [default: 1]
    #[arg(long, value_name = "ID")]
    namespace: Option<u32>,
    /// The providers to measure on a PCI device [default: spdk if built in, otherwise vfio]
    #[arg(long, value_delimiter = ',')]
    driver: Vec<Driver>,
    /// Measurements of each workload and contender
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Duration of one measurement
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
    /// The CPU to run on [default: the current one]
    #[arg(long, value_parser = clap::value_parser!(u16).range(..1024))]
    cpu: Option<u16>,
    /// Do not run spdk_nvme_perf, even if it is in PATH
    #[arg(long)]
    no_reference: bool,
    /// Overwrite a device that is not blank
    #[arg(long)]
    force: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Driver {
    Spdk,
    Vfio,
}

/// A reactor that attaches the device only while it uses it, so that the reference can as well.
struct Reactor {
    executor: Executor,
    uring: Uring,
    threads: ThreadPool,
    pool: BufPool,
}

impl Reactor {
    fn new() -> Fallible<Self> {
        let (executor, uring) = uring::executor(&UringOptions::for_reactor())?;
        let pool = BufPool::for_devices(POOL_BYTES)?;
        uring.register_pool(&pool);
        Ok(Self { executor, uring, threads: ThreadPool::new("device", 1, 10), pool })
    }

    fn with_device<T>(
        &self,
        address: &DeviceAddress,
        work: impl AsyncFnOnce(&DeviceRef) -> Fallible<T>,
    ) -> Fallible<T> {
        let rt = self.executor.rt();
        let mut opener =
            Opener::new(&rt, &self.uring, &self.threads, &self.pool, COMMAND_TIMEOUT_DEFAULT);
        self.executor.block_on(async { work(&opener.open(address).await?).await })
    }

    fn check(&self, address: &DeviceAddress, force: bool) -> Fallible<()> {
        self.with_device(address, async |device| {
            if device.info().capacity_bytes < workload::CAPACITY_BYTES_MIN {
                return Err(format!("{address} is smaller than 4 MiB").into());
            }
            let head = device.read(0, self.pool.alloc(HEAD_BYTES).await).await?;
            if force || head.iter().all(|byte| *byte == 0) {
                return Ok(());
            }
            Err(format!("{address} is not blank; use --force to overwrite it").into())
        })
    }

    fn measure(&self, address: &DeviceAddress, workload: Workload, seconds: u32) -> Fallible<f64> {
        let (rt, duration) = (self.executor.rt(), Duration::from_secs(seconds.into()));
        self.with_device(address, async |device| {
            Ok(workload.run(&rt, &self.pool, device, duration).await?)
        })
    }

    /// Lets `bbd format` and the next run take the device without `--force`.
    fn make_blank(&self, address: &DeviceAddress) -> Fallible<()> {
        self.with_device(address, async |device| {
            let mut zeros = self.pool.alloc(HEAD_BYTES).await;
            zeros.fill(0);
            Ok(device.write(0, zeros.freeze(), Durability::Durable).await?)
        })
    }
}

/// The device's address for each provider to measure.
fn addresses(arguments: &Arguments) -> Fallible<Vec<DeviceAddress>> {
    let Arguments { device, namespace, driver, .. } = arguments;
    let on = |controller| DeviceAddress::Namespace { controller, id: namespace.unwrap_or(1) };
    if let Ok(pci) = device.parse() {
        let default = [if HAS_SPDK { Driver::Spdk } else { Driver::Vfio }];
        let drivers = if driver.is_empty() { &default } else { driver.as_slice() };
        let address = |driver: &Driver| match driver {
            Driver::Spdk => on(ControllerAddress::SpdkPci(pci)),
            Driver::Vfio => on(ControllerAddress::Vfio(pci)),
        };
        Ok(drivers.iter().map(address).collect())
    } else if !driver.is_empty() {
        Err("--driver applies only to a PCI address".into())
    } else if device.contains("://") {
        Ok(vec![on(ControllerAddress::SpdkFabrics(device.parse()?))])
    } else if namespace.is_some() {
        Err("--namespace does not apply to a path".into())
    } else {
        Ok(vec![DeviceAddress::Path(device.into())])
    }
}

/// Pins this thread, and returns the CPU.
fn pin(cpu: Option<u16>) -> Fallible<usize> {
    let cpu = cpu.map_or_else(sched_getcpu, usize::from);
    if cpu >= CpuSet::MAX_CPU {
        return Err(format!("cannot run on CPU {cpu}: no such CPU").into());
    }
    let mut set = CpuSet::new();
    set.set(cpu);
    sched_setaffinity(None, &set).map_err(|error| format!("cannot run on CPU {cpu}: {error}"))?;
    Ok(cpu)
}

fn run(arguments: &Arguments) -> Fallible<()> {
    let addresses = addresses(arguments)?;
    let cpu = pin(arguments.cpu)?;
    let reactor = Reactor::new()?;
    for address in &addresses {
        reactor.check(address, arguments.force)?;
    }
    let target = spdk_perf::target(&addresses[0]).filter(|_| !arguments.no_reference);
    let target = target.filter(|_| spdk_perf::is_installed());
    let mut names: Vec<_> = addresses.iter().map(|address| address.provider().name()).collect();
    names.extend(target.as_ref().map(|_| spdk_perf::PROGRAM));
    let mut results = WORKLOADS.map(|workload| (workload, Series::for_each(&names)));

    for round in 0..arguments.rounds as usize {
        if std::io::stderr().is_terminal() {
            eprint!("round {} of {}\r", round + 1, arguments.rounds);
        }
        for (workload, series) in &mut results {
            // The order rotates, so that no contender always follows the same one.
            for index in (0..names.len()).map(|index| (index + round) % names.len()) {
                series[index].iops.push(match (addresses.get(index), &target) {
                    (Some(address), _) => reactor.measure(address, *workload, arguments.seconds)?,
                    (None, Some(target)) => {
                        spdk_perf::run(target, *workload, arguments.seconds, cpu)?
                    }
                    (None, None) => unreachable!("every name is a provider or the reference"),
                });
            }
        }
    }
    reactor.make_blank(&addresses[0])?;
    let report = report::json(&addresses[0], cpu, arguments.seconds, &results);
    println!("{}", if arguments.json { report.to_string() } else { report::table(&report) });
    Ok(())
}

fn main() -> ExitCode {
    match run(&Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("device: {error}");
            ExitCode::FAILURE
        }
    }
}

//! `./x capacity`: measures a server that holds the metadata of terabytes. bench/README.md
//! describes the method.

// The memory figures depend on the allocator, so this is that of `bbd`.
#[cfg(feature = "mimalloc")]
#[path = "../../../../../server/src/bin/bbd/allocator.rs"]
mod allocator;
mod clock;
mod device;
mod fill;
mod measure;
mod report;
mod server;
mod shape;

use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bb_runtime::{Executor, Order, Rt};
use clap::{Parser, ValueEnum, value_parser};

use crate::clock::Clock;
use crate::measure::{Figures, measure, proc_bytes};
use crate::report::Column;
use crate::server::Hardware;
use crate::shape::Shape;

type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

/// Fills a server of an 8+2 cluster with metadata, without the payload. Reports its memory, its
/// restart time, its longest pause, and the time for status, a survey and a checkpoint.
#[derive(Parser)]
#[command(name = "capacity")]
struct Arguments {
    /// Used space on the server's devices, with parity [default: 1TB,10TB for large, 100GB,1TB for
    /// shared, 20GB,200GB for small]
    #[arg(long, value_delimiter = ',', value_parser = size)]
    sizes: Vec<u64>,
    /// The files that fill the server
    #[arg(long, value_enum, default_value = "large")]
    shape: Shape,
    /// Number of shards; all run on one thread
    #[arg(long, default_value_t = 11, value_parser = value_parser!(u32).range(1..=64))]
    shards: u32,
    /// Number of partition replicas on the server; the default is that of 110 servers
    #[arg(long, default_value_t = 447, value_parser = value_parser!(u32).range(1..=32_768))]
    replicas: u32,
    /// Directory for the commit log, which needs about as much space as the server needs memory
    #[arg(long, default_value = "/var/tmp")]
    directory: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[arg(long, hide = true, value_enum, requires_all = ["stage_bytes", "stage_directory"])]
    stage: Option<Stage>,
    #[arg(long, hide = true)]
    stage_bytes: Option<u64>,
    #[arg(long, hide = true)]
    stage_directory: Option<PathBuf>,
}

/// Each stage is a process, so that the restart begins with no memory.
#[derive(Clone, Copy, ValueEnum)]
enum Stage {
    Fill,
    Measure,
}

fn size(text: &str) -> Result<u64, String> {
    match bb_proto::bb_conf::parse_size(text)? {
        0 => Err("the size must be above zero".to_owned()),
        bytes => Ok(bytes),
    }
}

fn gigabytes(bytes: u64) -> String {
    format!("{:.1} GB", bytes as f64 / 1e9)
}

/// Returns the stage's result as JSON.
async fn run_stage(rt: &Rt, clock: &Clock, arguments: &Arguments, stage: Stage) -> Outcome<String> {
    let given = arguments.stage_bytes.zip(arguments.stage_directory.as_ref());
    let (bytes, directory) = given.ok_or("a stage needs a size and a directory")?;
    let hardware = Hardware::open(rt, directory, arguments.shape, bytes, arguments.shards)?;
    let progress = |what: &str| eprintln!("{}: {what}", gigabytes(bytes));
    if matches!(stage, Stage::Measure) {
        return Ok(serde_json::to_string(&measure(clock, &hardware, progress).await?)?);
    }
    hardware.format(arguments.replicas).await?;
    let server = Box::pin(hardware.start()).await?;
    let progress = |percent: u64| progress(&format!("filling, {percent} %"));
    let (filled, timing) =
        clock.measure(fill::fill(&server.node, arguments.shape, bytes, progress)).await;
    filled?;
    for log in server.node.shards.iter().map(|shard| &shard.context().log) {
        let head = log.head();
        while log.durable_through() < head && log.failure().is_none() {
            rt.sleep(Duration::from_millis(1)).await;
        }
    }
    Ok(serde_json::to_string(&timing)?)
}

fn run_size(arguments: &Arguments, bytes: u64) -> Outcome<Column> {
    let directory = tempfile::TempDir::with_prefix_in("bb-capacity-", &arguments.directory)?;
    let run = |stage: &str| -> Outcome<Vec<u8>> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["--stage", stage, "--stage-bytes", &bytes.to_string(), "--stage-directory"]);
        command.arg(directory.path()).args(std::env::args_os().skip(1));
        let output = command.stderr(Stdio::inherit()).output()?;
        if !output.status.success() {
            return Err(format!("the {stage} stage ended with {}", output.status).into());
        }
        Ok(output.stdout)
    };
    let filled = serde_json::from_slice(&run("fill")?)?;
    let figures: Figures = serde_json::from_slice(&run("measure")?)?;
    let (found, stored) = ((figures.groups, figures.blocks), fill::counts(arguments.shape, bytes));
    if found != stored {
        return Err(
            format!("the server has {found:?} groups and blocks instead of {stored:?}").into()
        );
    }
    Ok(Column::new(filled, &figures))
}

fn run(arguments: &Arguments) -> Outcome<()> {
    if let Some(stage) = arguments.stage {
        tracing_subscriber::fmt()
            .with_max_level(tracing::Level::WARN)
            .with_writer(std::io::stderr)
            .init();
        let clock = Rc::new(Clock::default());
        let executor = Executor::new(clock.clone(), Order::Fifo, 1);
        println!("{}", executor.block_on(run_stage(&executor.rt(), &clock, arguments, stage))?);
        // The server ends as in a crash.
        std::process::exit(0);
    }
    let gb: u64 = match arguments.shape {
        Shape::Large => 1000,
        Shape::Shared => 100,
        Shape::Small => 20,
    };
    let defaults = [gb, 10 * gb].map(|gb| gb * 1_000_000_000);
    let sizes = if arguments.sizes.is_empty() { &defaults[..] } else { &arguments.sizes[..] };
    let needed = arguments.shape.estimated_memory(sizes.iter().copied().max().unwrap_or(0));
    let available = proc_bytes("/proc/meminfo", "MemAvailable:")?;
    if needed > available {
        let (needed, available) = (gigabytes(needed), gigabytes(available));
        return Err(format!(
            "this needs about {needed} of memory, but {available} is available; lower --sizes"
        )
        .into());
    }
    // Ctrl-C ends only the stage, so that this process removes the files.
    signal_hook::flag::register(libc::SIGINT, Arc::default())?;
    let columns =
        sizes.iter().map(|bytes| run_size(arguments, *bytes)).collect::<Outcome<Vec<_>>>()?;
    if arguments.json {
        report::print_json(arguments.shape, &columns);
    } else {
        report::print_table(&columns);
    }
    Ok(())
}

fn main() -> ExitCode {
    match run(&Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("capacity: {error}");
            ExitCode::FAILURE
        }
    }
}

//! Measures the client's own cost of writing: packing, checksums, parity and bookkeeping. The
//! servers are null servers, which reply at once and store nothing.
//!
//! Example: `client_path 4 8+2 47008`.

use std::process::ExitCode;
use std::rc::Rc;
use std::time::Duration;

use bb_bench::null_server::NullServer;
use bb_client::{Client, ClientOptions};
use bb_erasure::Geometry;
use bb_runtime::{BufPool, Executor};
use bb_transport::Address;
use clap::Parser;
use rustix::time::{ClockId, clock_gettime};

/// Measure the client's CPU cost of writing, against null servers
#[derive(Parser)]
struct Arguments {
    /// Amount of data to write, in GiB
    #[arg(default_value_t = 4)]
    gib: u64,
    /// Erasure-code geometry, N+K
    #[arg(default_value = "8+2")]
    geometry: Geometry,
    /// Size of each write, in bytes
    #[arg(default_value_t = 1 << 20)]
    write_bytes: usize,
}

/// Returns this process's user and system CPU time in seconds.
fn cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::try_from(time).unwrap_or_default().as_secs_f64()
}

fn run() -> Result<(), Box<dyn std::error::Error>> {
    let Arguments { gib, geometry, write_bytes } = Arguments::parse();
    let executor = Executor::simulated(1);
    let pool = BufPool::new(256 << 20, false)?;
    let caller = Rc::new(NullServer::new());
    let options = ClientOptions { geometry: Some(geometry), ..ClientOptions::default() };
    let seeds = vec![Address::from("yes")];
    let rt = executor.rt();
    executor.block_on(async {
        let client = Client::connect(rt, pool, caller, seeds, options).await?;
        let file = client.open(b"/f", libc::O_RDWR | libc::O_CREAT, 0o644).await?;
        let data: Vec<u8> = (0..write_bytes).map(|i| u8::try_from(i % 251).unwrap_or(0)).collect();
        // Warm up the whole pool, so that no page fault falls into the measurement.
        let (warm, total) = (256 << 20, gib << 30);
        let mut at = 0;
        while at < warm {
            at += file.pwrite(&data, at).await? as u64;
        }
        file.fsync().await?;
        let (begin, from) = (cpu_seconds(), at);
        while at < from + total {
            at += file.pwrite(&data, at).await? as u64;
        }
        file.fsync().await?;
        let (seconds, bytes) = (cpu_seconds() - begin, at - from);
        #[expect(clippy::cast_precision_loss, reason = "for display")]
        let gb = bytes as f64 / 1e9;
        println!(
            "{geometry}, writes of {write_bytes} bytes: {:.3} CPU s per GB, {:.2} GB/s per core",
            seconds / gb,
            gb / seconds
        );
        file.close().await?;
        Ok::<(), Box<dyn std::error::Error>>(())
    })
}

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("client_path: {error}");
            ExitCode::FAILURE
        }
    }
}

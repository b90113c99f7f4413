//! `./x scale`: counts the work of a simulated cluster under many ranks.

use std::process::ExitCode;

use bb_sim::scale::{ScaleSpec, print, run};
use clap::Parser;

/// Simulates a cluster under many ranks and prints counts of requests, log records and metadata. It
/// does not measure speed.
#[derive(Parser)]
struct Arguments {
    /// Number of client processes, with one rank each
    #[arg(long, default_value_t = ScaleSpec::default().ranks)]
    ranks: u64,
    /// Number of servers, with two data devices each
    #[arg(long, default_value_t = ScaleSpec::default().servers)]
    servers: usize,
    /// Parity group geometry, as N+K
    #[arg(long, default_value = "2+1", value_parser = geometry)]
    pgeom: (u8, u8),
    /// Number of metadata partitions
    #[arg(long, default_value_t = ScaleSpec::default().partitions)]
    partitions: u32,
    /// Base-2 logarithm of the region size in bytes
    #[arg(long, default_value_t = ScaleSpec::default().region_log2, value_parser = clap::value_parser!(u32).range(20..=40))]
    region_log2: u32,
    /// Number of parity groups that each rank writes
    #[arg(long, default_value_t = ScaleSpec::default().groups_each)]
    groups: u64,
    /// Number of small files that each rank creates
    #[arg(long, default_value_t = ScaleSpec::default().files_each)]
    files: u64,
    /// Let each rank write this many records strictly, so that each is a parity group
    #[arg(long, value_name = "RECORDS", conflicts_with = "groups", value_parser = clap::value_parser!(u64).range(1..))]
    strict: Option<u64>,
}

fn geometry(text: &str) -> Result<(u8, u8), String> {
    text.parse::<bb_erasure::Geometry>().map(Into::into).map_err(|error| error.to_string())
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    bb_sim::check::logs::install(false);
    let spec = ScaleSpec {
        ranks: arguments.ranks.max(1),
        servers: arguments.servers.max(1),
        data: arguments.pgeom.0,
        parity: arguments.pgeom.1,
        partitions: arguments.partitions.max(1),
        region_log2: arguments.region_log2,
        groups_each: arguments.groups.max(1),
        files_each: arguments.files,
        strict_records_each: arguments.strict,
    };
    match run(&spec) {
        Ok(counted) => {
            print(&spec, &counted);
            ExitCode::SUCCESS
        }
        Err(why) => {
            eprintln!("{why}");
            ExitCode::FAILURE
        }
    }
}

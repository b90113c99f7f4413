//! `./x demo`: copies real data through a real cluster, and kills a server meanwhile. After its
//! ejection and the rebuild, the data must survive the loss of another. A job then runs on the
//! cluster, is terminated and restarts.

pub mod appliance;
mod commands;
mod compare;
mod host;
mod keep;
mod report;
mod restart;
mod source;
mod steps;
mod traffic;
mod victim;

use std::path::PathBuf;

use bb_testkit::LocalCluster;

use crate::Outcome;
use crate::cargo::{cargo, root, run as start, target_directory};
use crate::clock;
use crate::vm::{self, Provider};
use source::Wanted;
use steps::Demo;

/// Arguments of `./x demo`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Leave the servers and a mount running, and print how to use and stop them
    #[arg(long)]
    keep: bool,
    /// Approximate amount of data to copy (K, M and G are powers of 1024) [default: 256M; 64M with
    /// --appliance]
    #[arg(long, value_name = "BYTES", value_parser = size_bytes)]
    size: Option<u64>,
    /// Copy this directory instead of system directories
    #[arg(long, value_name = "DIRECTORY")]
    source: Option<PathBuf>,
    /// Give each server this many shards. The appliance's servers always have two
    #[arg(long, value_name = "N", conflicts_with = "appliance")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=8))]
    shards: Option<u32>,
    /// Use the programs and the preload library of an existing build, such as target/debug
    #[arg(long, value_name = "DIRECTORY", conflicts_with = "appliance")]
    programs: Option<PathBuf>,
    /// Run three servers in a QEMU guest, on user-space NVMe and RDMA verbs. The guest ends with
    /// the demo, so --keep is not available
    #[arg(long, conflicts_with = "keep")]
    appliance: bool,
    /// The user-space NVMe provider; spdk needs an installed SPDK [default: vfio]
    #[arg(long, value_name = "PROVIDER", requires = "appliance")]
    nvme: Option<Provider>,
}

/// Builds the programs, runs all steps, prints the summary and cleans up.
pub fn run(arguments: &Arguments) -> Outcome {
    clock::watch_signals();
    println!("== build");
    if arguments.appliance {
        let provider = arguments.nvme.unwrap_or(Provider::Vfio);
        let programs = vm::build::programs(provider)?;
        println!("\n== choose what to copy");
        let wanted = appliance::wanted(arguments.size.unwrap_or(appliance::BYTES));
        let source = source::choose(arguments.source.as_deref(), wanted)?;
        return appliance::run(&programs, provider, &source);
    }
    let programs = match &arguments.programs {
        Some(directory) => directory.canonicalize().map_err(vm::at(directory))?,
        None => build()?,
    };
    println!("\n== choose what to copy");
    let bytes = arguments.size.unwrap_or(256 << 20);
    let wanted = Wanted { bytes, files_min: 1_000, files_max: 2_000 };
    let source = source::choose(arguments.source.as_deref(), wanted)?;
    source.print();
    let logs = fresh_logs()?;
    let mut spec = host::spec(&programs, &source, arguments.shards.unwrap_or(1))?;
    (spec.logs, spec.detachable) = (Some(logs.clone()), arguments.keep);
    if arguments.keep {
        spec.serve_metrics()?;
    }
    match Demo::new(LocalCluster::create(spec)?, &logs, source).run(arguments.keep) {
        Ok(kept) => {
            if let Some(how) = kept {
                println!("\n{how}");
            } else {
                let _ = std::fs::remove_dir_all(&logs);
                println!("\nThe demo passed. README.md shows how to start a trial cluster.");
            }
            Ok(())
        }
        Err(_) if clock::interrupted() => {
            let _ = std::fs::remove_dir_all(&logs);
            Err("interrupted; the servers were stopped and their files removed".to_owned())
        }
        Err(message) => Err(format!("{message}\nx: logs are in {}", logs.display())),
    }
}

/// Builds the programs and the preload library, and returns their directory.
fn build() -> Result<PathBuf, String> {
    let packages =
        ["server", "cli", "fuse", "preload", "paths"].map(|name| format!("--package=bb-{name}"));
    start(cargo().args(["build", "--locked", "--profile=demo"]).args(packages))?;
    Ok(target_directory()?.join("demo"))
}

/// Creates an empty directory for the logs, which are kept if the demo fails.
fn fresh_logs() -> Result<PathBuf, String> {
    let logs = root().join("target/demo-logs");
    let made = std::fs::remove_dir_all(&logs).or_else(|error| match error.kind() {
        std::io::ErrorKind::NotFound => Ok(()),
        _ => Err(error),
    });
    made.and_then(|()| std::fs::create_dir_all(&logs)).map_err(vm::at(&logs))?;
    Ok(logs)
}

fn size_bytes(text: &str) -> Result<u64, String> {
    let digits = text.trim_end_matches(['K', 'M', 'G']);
    let shift = match &text[digits.len()..] {
        "" => 0,
        "K" => 10,
        "M" => 20,
        "G" => 30,
        _ => return Err("expected a number with an optional suffix K, M or G".to_owned()),
    };
    let number: u64 =
        digits.parse().map_err(|_| "expected a number with an optional suffix K, M or G")?;
    number.checked_mul(1 << shift).ok_or_else(|| "too large".to_owned())
}

#[cfg(test)]
mod tests {
    use super::size_bytes;

    #[test]
    fn sizes_are_read_with_binary_suffixes_and_nothing_else() {
        assert_eq!(size_bytes("0"), Ok(0));
        assert_eq!(size_bytes("64K"), Ok(64 << 10));
        assert_eq!(size_bytes("2G"), Ok(2 << 30));
        for text in ["", "G", "1GG", "1KG", "-1", "1.5G", "1T", "99999999999G"] {
            assert!(size_bytes(text).is_err(), "{text}");
        }
    }
}

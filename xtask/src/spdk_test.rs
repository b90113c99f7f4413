//! `./x spdk-test`: runs the SPDK provider and a cluster against SPDK's NVMe-oF target.

use std::ffi::OsString;
use std::path::PathBuf;

use crate::Outcome;
use crate::cargo::{cargo, run as start};
use crate::vm::at;

/// Four servers, their clients and one command.
const HUGE_PAGES: u64 = 768;
const FREE_HUGE_PAGES_FILE: &str = "/sys/kernel/mm/hugepages/hugepages-2048kB/free_hugepages";

/// Arguments of `./x spdk-test`.
#[derive(clap::Args)]
pub struct Arguments {
    /// SPDK's installation prefix, or the directory `build` in its source tree
    directory: PathBuf,
}

/// The value of a search path variable with `directory` in front.
fn prepend(directory: PathBuf, variable: &str) -> OsString {
    let mut value = directory.into_os_string();
    if let Some(rest) = std::env::var_os(variable) {
        value.push(":");
        value.push(rest);
    }
    value
}

pub fn run(arguments: &Arguments) -> Outcome {
    let directory = arguments.directory.canonicalize().map_err(at(&arguments.directory))?;
    for name in ["bin/nvmf_tgt", "lib/pkgconfig/spdk_nvme.pc"] {
        if !directory.join(name).exists() {
            return Err(format!("{} has no {name}", directory.display()));
        }
    }
    let free = std::fs::read_to_string(FREE_HUGE_PAGES_FILE).unwrap_or_default();
    if free.trim().parse().unwrap_or(0) < HUGE_PAGES {
        return Err(format!("the tests need {HUGE_PAGES} free huge pages; raise vm.nr_hugepages"));
    }
    let run_cargo = |subcommand: &str, selection: &[&str]| {
        let mut command = cargo();
        command
            .args([subcommand, "--locked", "--workspace", "--features=bb-server/spdk"])
            .args(selection);
        command.env("PATH", prepend(directory.join("bin"), "PATH"));
        command.env("PKG_CONFIG_PATH", prepend(directory.join("lib/pkgconfig"), "PKG_CONFIG_PATH"));
        // Otherwise the tests would build `bbd` again, without SPDK.
        start(command.env("BB_TEST_BUILT", "1"))
    };
    run_cargo("build", &["--bin=bbd", "--test=real_server", "--test=spdk_tcp"])?;
    run_cargo("test", &["--test=spdk_tcp", "--", "--ignored", "--test-threads=1"])?;
    run_cargo("test", &["--test=real_server", "--", "--ignored", "--test-threads=1", "spdk::"])
}

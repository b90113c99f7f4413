//! Runs SPDK's own benchmark.

use std::process::Command;

use bb_bench::process::{output, tie_to_parent};
use bb_nvme::{ControllerAddress, DeviceAddress, FabricsAddress, FabricsTransport};

use crate::workload::{DEPTH, Workload};

pub const PROGRAM: &str = "spdk_nvme_perf";

pub fn is_installed() -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(PROGRAM).is_file())
}

/// The arguments that select exactly this namespace; `None` for a path.
pub fn target(address: &DeviceAddress) -> Option<Vec<String>> {
    let DeviceAddress::Namespace { controller, id } = address else { return None };
    Some(match controller {
        ControllerAddress::Vfio(pci) | ControllerAddress::SpdkPci(pci) => {
            vec![
                "-b".into(),
                pci.to_string(),
                "-r".into(),
                format!("trtype:PCIe traddr:{pci} ns:{id}"),
            ]
        }
        ControllerAddress::SpdkFabrics(FabricsAddress { transport, host, port, nqn }) => {
            let kind = if *transport == FabricsTransport::Tcp { "TCP" } else { "RDMA" };
            let family = if host.contains(':') { "IPv6" } else { "IPv4" };
            // SPDK finds "ns:" by a substring search, so it must come before the NQN.
            let id = format!(
                "ns:{id} trtype:{kind} adrfam:{family} traddr:{host} trsvcid:{port} subnqn:{nqn}"
            );
            vec!["-r".into(), id]
        }
    })
}

/// Returns operations per second.
pub fn run(target: &[String], workload: Workload, seconds: u32, cpu: usize) -> Result<f64, String> {
    let mut command = tie_to_parent(Command::new(PROGRAM));
    command.args(target).args(["-w", workload.pattern_name(), "-g", "--env-context=--in-memory"]);
    command.args(["-q", &DEPTH.to_string(), "-o", &workload.bytes.to_string()]);
    command.args(["-t", &seconds.to_string(), "-c", &format!("[{cpu}]")]);
    // DPDK leaves a directory behind for each process.
    let runtime = tempfile::tempdir().map_err(|error| format!("temporary directory: {error}"))?;
    command.env("RUNTIME_DIRECTORY", runtime.path());
    let text = output(command)?;
    total_iops(&text).ok_or_else(|| format!("{PROGRAM} printed no result:\n{text}"))
}

fn total_iops(text: &str) -> Option<f64> {
    let total = text.lines().find_map(|line| line.strip_prefix("Total"))?;
    total.split_once(':')?.1.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_total_is_the_first_figure_of_its_line() {
        let text =
            "NSID 1 from core  0:   7.00   1.00\n=====\nTotal   :  81234.50  317.32  393.9\n";
        assert_eq!(total_iops(text), Some(81234.5));
        assert_eq!(total_iops("No valid NVMe controllers found"), None);
    }
}

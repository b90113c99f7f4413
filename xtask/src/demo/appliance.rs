//! `./x demo --appliance`: the demo in the QEMU guest, on user-space NVMe and verbs.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use bb_testkit::{Auth, ClusterSpec, LocalCluster, ServerSpec};
use serde_json::Value;

use super::source::{self, Source, Wanted};
use super::steps::Demo;
use crate::cargo::{list, output};
use crate::vm::machine::Namespace;
use crate::vm::{Guest, Length, Machine, Provider, SHARE, at, node};
use crate::{Outcome, clock};

/// Default size of the tree.
pub const BYTES: u64 = 64 << 20;
/// The tree, its copy and its parity must fit the guest's devices with one server down.
const BYTES_MAX: u64 = 512 << 20;
const LIMIT: Duration = Duration::from_secs(3600);
/// The guest's addresses on its two rails.
const RAILS: [&str; 2] = ["10.71.0.1", "10.72.0.1"];
const CLIENT_INTERFACES: &str = "ib0-verbs,ib1-verbs";
/// A small number of partitions spreads over the servers sooner.
const PARTITIONS: u32 = 12;
/// Under emulation on a busy host, a server can stall for longer than the default lease.
pub const SETTINGS: [[&str; 2]; 2] = [["lease", "12s"], ["suspect-after", "10s"]];
/// File in the shared directory: the [`Source`], which the host has measured.
const SOURCE: &str = "source.json";

/// Arguments of the guest's side.
#[derive(clap::Args)]
pub struct Task {
    provider: Provider,
    programs: PathBuf,
}

/// A tree of about `bytes`, with few enough files for emulation.
pub fn wanted(bytes: u64) -> Wanted {
    Wanted { bytes, files_min: (bytes >> 20).min(64), files_max: (bytes >> 17).clamp(16, 1000) }
}

/// Runs the demo as a test, on programs that are already built.
pub fn check(programs: &Path, provider: Provider, length: Length) -> Outcome {
    println!("\n== choose what to copy");
    let bytes = if length == Length::Short { 16 << 20 } else { BYTES };
    run(programs, provider, &source::choose(None, wanted(bytes))?)
}

/// Boots a guest and runs the demo in it.
pub fn run(programs: &Path, provider: Provider, source: &Source) -> Outcome {
    source.print();
    if source.bytes > BYTES_MAX {
        return Err(format!("the guest has room for at most {} MiB", BYTES_MAX >> 20));
    }
    println!("\n== boot the guest");
    let mut guest = Guest::new(machine())?;
    guest.expose(&source.roots);
    let file = guest.share().join(SOURCE);
    let text = serde_json::to_string(source).map_err(|error| error.to_string())?;
    std::fs::write(&file, text).map_err(at(&file))?;
    let task = ["demo", &provider.to_string(), &programs.to_string_lossy()];
    guest.run_task(&task, LIMIT).map_err(|problem| match super::fresh_logs() {
        Ok(logs) if std::fs::rename(guest.share().join("logs"), &logs).is_ok() => {
            format!("{problem}\nx: logs are in {}", logs.display())
        }
        _ => problem,
    })
}

/// Each of three servers has a controller for its log, and one with two data namespaces.
fn machine() -> Machine {
    let namespace = |mib: u64, block_bytes| Namespace { bytes: mib << 20, block_bytes };
    let server = [vec![namespace(128, 4096)], vec![namespace(1024, 4096), namespace(1024, 512)]];
    Machine { controllers: [&server[..]; 3].concat(), ..Machine::default() }
}

/// The guest's side.
pub fn run_task(task: &Task) -> Outcome {
    clock::watch_signals();
    // Servers log to memory: a write to the host's files would stall their reactors.
    let logs = Path::new("/tmp/logs");
    std::fs::create_dir(logs).map_err(at(logs))?;
    steps(task, logs).inspect_err(|_| {
        let _ = output(Command::new("sh").args(["-c", "dmesg >/tmp/logs/kernel.log"]));
        let _ = output(Command::new("cp").arg("-r").arg(logs).arg(SHARE));
    })
}

fn steps(task: &Task, logs: &Path) -> Outcome {
    let file = Path::new(SHARE).join(SOURCE);
    let text = std::fs::read_to_string(&file).map_err(at(&file))?;
    let source: Source = serde_json::from_str(&text).map_err(|error| error.to_string())?;

    println!("\n== bind the NVMe controllers to vfio-pci");
    let disk = Path::new("/run/demo");
    node::mount_disk(disk)?;
    let controllers = node::controllers()?;
    let servers = (1..).zip(controllers.as_chunks::<2>().0).map(|(number, pair)| {
        let devices = [1, 2].map(|namespace| node::store(&pair[1], namespace, task.provider));
        let rail = |ip| {
            let address = format!("{ip}:{}", 7500 + number);
            format!("\n[[rail]]\naddress = \"{address}\"\nprotocol = \"verbs\"\ntrusted = true\n")
        };
        ServerSpec {
            address: Some(format!("127.0.0.1:{}", 7400 + number)),
            buffer_bytes: Some(128 << 20),
            // The second reactor drives the data controller, and borrows the log from the first.
            shards: Some(2),
            reactors: Some(2),
            tables: RAILS.map(rail).concat(),
            ..ServerSpec::new(node::store(&pair[0], 1, task.provider), devices.to_vec())
        }
    });
    let cluster = LocalCluster::create(ClusterSpec {
        partitions: Some(PARTITIONS),
        logs: Some(logs.to_owned()),
        client_environment: vec![
            ("IM_CLIENT_NET_IF", CLIENT_INTERFACES),
            ("BB_CONNECT_TIMEOUT", "15"),
        ],
        poll_interval_ms: 400,
        // The demo shows that reads come from the buffer, so the backing files must stay empty.
        automatic: false,
        auth: Auth::Key,
        ..ClusterSpec::new(&task.programs, disk, servers.collect())
    })?;
    node::bind_controllers(&cluster)?;
    Demo::new(cluster, logs, source).run_appliance(task.provider)
}

/// Describes the providers and rails in a `bbadm cluster status --json`. Fails unless every device
/// uses `provider` and every node has a verbs rail.
pub fn providers(status: &Value, provider: Provider) -> Result<String, String> {
    let text = |value: &Value| value.as_str().unwrap_or("unknown").to_owned();
    let mut table = "node   starts NVMe provider  data devices  rails\n".to_owned();
    for node in list(&status["nodes"]) {
        let (devices, rails) = (list(&node["devices"]), list(&node["rails"]));
        let used: BTreeSet<String> = devices.iter().map(|d| text(&d["provider"])).collect();
        let used = Vec::from_iter(used).join(", ");
        let number = node["node"].to_string();
        if used != provider.to_string() {
            return Err(format!("node {number} reports the provider '{used}', not {provider}"));
        }
        if !rails.iter().any(|rail| rail["protocol"] == "verbs") {
            return Err(format!("node {number} reports no verbs rail"));
        }
        let rail = |rail: &Value| format!("{} {}", text(&rail["protocol"]), text(&rail["address"]));
        let rails: Vec<String> = rails.iter().map(rail).collect();
        let (starts, count) = (node["incarnation"].to_string(), devices.len());
        table += &format!("{number:<6} {starts:<6} {used:<14} {count:<13} {}\n", rails.join(", "));
    }
    Ok(table)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_kernel_device_or_a_node_without_verbs_fails_the_demo() {
        let status = |second: &str, protocol: &str| {
            json!({"nodes": [{
                "node": 1,
                "devices": [{"provider": "vfio"}, {"provider": second}],
                "rails": [{"address": "10.71.0.1:7501", "protocol": protocol}],
            }]})
        };
        let table = providers(&status("vfio", "verbs"), Provider::Vfio).unwrap();
        assert!(table.contains("vfio") && table.contains("verbs 10.71.0.1:7501"), "{table}");
        assert!(providers(&status("vfio", "verbs"), Provider::Spdk).is_err());
        assert!(providers(&status("io_uring", "verbs"), Provider::Vfio).is_err());
        assert!(providers(&status("vfio", "tcp"), Provider::Vfio).is_err());
    }
}

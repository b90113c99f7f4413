//! Sets up the guest as a storage node, with the commands that an administrator would use.

use std::path::Path;
use std::process::Command;

use bb_testkit::{LocalCluster, Store};

use super::{Provider, at};
use crate::Outcome;
use crate::cargo::output;

/// PCI addresses of the guest's NVMe controllers.
pub fn controllers() -> Result<Vec<String>, String> {
    Ok(variable("BB_GUEST_NVME")?.split(',').map(str::to_owned).collect())
}

/// Makes an ext4 file system on the guest's disk and mounts it. The backing file system needs
/// file handles, which the overlay on the host's files lacks.
pub fn mount_disk(directory: &Path) -> Outcome {
    let disk = variable("BB_GUEST_DISK")?;
    std::fs::create_dir_all(directory).map_err(at(directory))?;
    output(Command::new("mkfs.ext4").args(["-q", "-b", "4096", &disk]))?;
    output(Command::new("mount").args(["-o", "noinit_itable", &disk]).arg(directory)).map(drop)
}

/// An NVMe namespace that the server drives from user space.
pub fn store(address: &str, namespace: u32, provider: Provider) -> Store {
    Store::Keys(format!("pci = \"{address}\"\nnamespace = {namespace}\ndriver = \"{provider}\""))
}

/// Reserves huge pages and binds the cluster's controllers to vfio-pci.
pub fn bind_controllers(cluster: &LocalCluster) -> Outcome {
    let mut setup = Command::new(cluster.programs().join("bbadm"));
    setup.args(["device", "setup"]);
    for server in &cluster.servers {
        setup.arg("--config").arg(server.config());
    }
    print!("{}", output(&mut setup)?);
    Ok(())
}

fn variable(name: &str) -> Result<String, String> {
    std::env::var(name).map_err(|_| format!("{name} is not set: this runs only in the guest"))
}

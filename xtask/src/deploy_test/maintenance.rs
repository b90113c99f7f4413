//! The steps that change a running cluster.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::hosts::{NAMES, address};
use super::site::{CLIENT, MOUNT, SERVERS, Site, USER_DIRECTORY, device, device_path, poll};
use super::{ensure, image, installation, monitoring, security};
use crate::Outcome;
use crate::cargo::{list, quoted};
use crate::vm::at;

/// Makes the next start of bbd fail.
const BREAK_START: &str = "mkdir -p /run/systemd/system/bbd.service.d
    printf '[Service]\\nExecStartPre=false\\n' >/run/systemd/system/bbd.service.d/broken.conf
    systemctl daemon-reload";
const REPAIR_START: &str = "rm -r /run/systemd/system/bbd.service.d; systemctl daemon-reload";

/// Requires that each server is a new process, and that no two were down together.
fn require_rolling_restart(site: &mut Site, processes_before: &[String]) -> Outcome {
    let mut outages = Vec::new();
    for (name, before) in SERVERS.iter().zip(processes_before) {
        ensure(site.unit(name, "MainPID")? != *before, format!("{name} was not restarted"))?;
        // All containers have the same monotonic clock.
        let time = |event| {
            let text = site.unit(name, &format!("Active{event}TimestampMonotonic"))?;
            text.parse::<u64>().map_err(|error| format!("{text}: {error}"))
        };
        outages.push((time("Exit")?, time("Enter")?));
    }
    outages.sort_unstable();
    let are_apart = outages.windows(2).all(|two| two[0].1 < two[1].0);
    ensure(are_apart, format!("servers were down together: {outages:?}"))?;
    site.check_workload()
}

/// A failed restart ends the sequence, and the next run completes it.
pub fn change_setting(site: &mut Site) -> Outcome {
    let before = site.server_processes()?;
    site.inventory["burstbay_servers"]["vars"]["burstbay_buffers"] = json!("160MiB");
    site.hosts.run("bb2", BREAK_START)?;
    site.play("deploy")?.failed_with("bbd does not start")?;
    ensure(site.unit("bb3", "MainPID")? == before[2], "bb3 was restarted after the failure")?;
    site.hosts.run("bb2", REPAIR_START)?;
    site.play("deploy")?.changed()?;
    require_rolling_restart(site, &before)
}

/// The cluster keeps its slice for the later steps, so that a new node must join it too.
pub fn slices_and_quotas(site: &mut Site) -> Outcome {
    let limit = |site: &Site, gid: u32| {
        site.hosts.run("bb1", &format!("bbctl --json quota {gid} | grep -o 'limit_bytes\":[^,]*'"))
    };
    site.hosts.run("bb1", "bbadm quota set 4243 1TB")?;
    site.inventory["all"]["vars"]["burstbay_slice"] = json!(2);
    site.inventory["burstbay_servers"]["vars"]["burstbay_quotas"] = json!({ "daemon": "2TB" });
    site.play("deploy --check")?.changed()?;
    ensure(limit(site, 1)?.contains("null"), "--check has set a quota")?;
    site.play("deploy")?.changed()?;
    ensure(limit(site, 1)?.contains("2000000000000"), "the quota is not set")?;
    ensure(limit(site, 4243)?.contains("null"), "the unlisted quota is not removed")?;
    let status = site.wait_until_healthy()?;
    ensure(list(&status["nodes"]).iter().all(|node| node["slice"] == "2"), "a node has no slice")?;
    site.hosts.run(CLIENT, "grep -q '^slice' /etc/burstbay/bb.conf && bbadm health --slice 2")?;
    site.play("deploy")?.unchanged()?;
    site.check_workload()
}

/// The rules stay for the later steps, so that those run beside limits.
pub fn qos_rules(site: &mut Site) -> Outcome {
    let listed = |site: &Site| site.hosts.run("bb1", "bbadm qos list");
    site.hosts.run(
        "bb1",
        "bbadm qos set --node unlisted --weight 2 && bbadm qos set --job kept --weight 2",
    )?;
    site.inventory["burstbay_servers"]["vars"]["burstbay_qos_rules"] = json!([
        { "user": "daemon", "bandwidth": "unlimited", "weight": 2 },
        { "default_user": true, "bandwidth": "500MiB/s" },
        { "path": "/", "operations": "20k" },
        { "cluster": true, "bfs_bandwidth": "1GB" },
    ]);
    site.play("deploy --check")?.changed()?;
    ensure(listed(site)?.contains("unlisted"), "--check has removed a rule")?;
    site.play("deploy")?.changed()?;
    let rules = listed(site)?;
    let has_all = ["user daemon", "500.00 MiB/s", "20000/s", "cluster", "job kept"]
        .iter()
        .all(|text| rules.contains(text));
    ensure(has_all && !rules.contains("unlisted"), &rules)?;
    site.play("deploy")?.unchanged()?;
    site.check_workload()
}

/// The first installation used a directory. From here on, the hosts use a repository.
pub fn upgrade(site: &mut Site) -> Outcome {
    let repository = site.hosts.directory.join("repository");
    for entry in fs::read_dir(&site.new_packages).map_err(at(&site.new_packages))? {
        let entry = entry.map_err(at(&site.new_packages))?;
        if entry.path().extension().is_some_and(|extension| extension == "deb") {
            fs::copy(entry.path(), repository.join(entry.file_name())).map_err(at(&repository))?;
        }
    }
    image::index(&repository)?;
    let version = |site: &Site, name| site.hosts.run(name, "dpkg-query --show burstbay-client");
    let (before, old) = (site.server_processes()?, version(site, "bb1")?);
    site.inventory["all"]["vars"]["burstbay_package_directory"] = json!(site.new_packages);
    site.play("upgrade --check")?.changed()?;
    ensure(version(site, "bb1")? == old, "--check has upgraded bb1")?;
    site.hosts.run("bb2", BREAK_START)?;
    site.play("upgrade")?.failed_with("bbd does not start")?;
    ensure(version(site, "bb3")? == old, "bb3 was upgraded after the failure")?;
    site.hosts.run("bb2", REPAIR_START)?;
    let first = site.unit("bb1", "MainPID")?;
    site.inventory["all"]["vars"]["burstbay_package_directory"] = Value::Null;
    site.play("upgrade")?.changed()?;
    ensure(site.unit("bb1", "MainPID")? == first, "bb1 was restarted twice")?;
    for name in NAMES {
        ensure(version(site, name)? != old, format!("{name} was not upgraded"))?;
    }
    require_rolling_restart(site, &before)?;
    security::require_defaults(site)?;
    site.play("upgrade")?.unchanged()
}

/// The nodes at a host's address, oldest first.
fn nodes_at<'a>(status: &'a Value, name: &str) -> Vec<&'a Value> {
    let listen = format!("{}:7400", address(name));
    list(&status["nodes"]).iter().filter(|node| node["address"] == listen).collect()
}

/// The host that created the cluster returns empty, and must not create another.
pub fn replace_node(site: &mut Site) -> Outcome {
    let before = site.status()?;
    site.play("upgrade")?.failed_with("bb1 is unreachable")?;
    site.play("deploy --limit bb2")?.unchanged()?;
    installation::boot_host(site, "bb1")?;
    site.play("replace_node -e burstbay_node=bb1 --check")?.changed()?;
    site.play("deploy --limit bb1")?.failed_with("replace_node.yml")?;
    site.play("replace_node -e burstbay_node=bb1")?.changed()?;
    let after = site.wait_until_healthy()?;
    ensure(after["cluster"] == before["cluster"], "the cluster has another UUID")?;
    let states: Vec<_> = nodes_at(&after, "bb1").iter().map(|node| &node["state"]).collect();
    ensure(states == ["left", "active"], format!("the nodes of bb1 are {states:?}"))?;
    site.play("replace_node -e burstbay_node=bb1")?.unchanged()?;
    site.check_workload()
}

/// The client becomes a server too. The others learn its address without a restart.
pub fn add_node(site: &mut Site) -> Outcome {
    let before = site.server_processes()?;
    site.list_server(CLIENT);
    site.play("add_node -e burstbay_node=bb4 --check")?.changed()?;
    site.play("add_node -e burstbay_node=bb4")?.changed()?;
    let status = site.wait_until_healthy()?;
    ensure(nodes_at(&status, CLIENT).len() == 1, "bb4 is not a member")?;
    monitoring::wait_for_targets(site, 4)?;
    site.play("add_node -e burstbay_node=bb4")?.unchanged()?;
    site.play("deploy")?.changed()?;
    ensure(site.server_processes()?[..3] == before[..3], "a server has restarted")?;
    site.check_workload()
}

/// The file names of a host's devices, and whether each has failed.
fn devices(status: &Value, name: &str) -> Vec<(String, bool)> {
    let nodes = nodes_at(status, name);
    let all = nodes.iter().flat_map(|node| list(&node["devices"]));
    let describe = |device: &Value| {
        let name = device["name"].as_str().unwrap_or_default().rsplit('/').next();
        (name.unwrap_or_default().to_owned(), device["given_up"] == true)
    };
    all.map(describe).collect()
}

fn require_devices(site: &Site, name: &str, expected: &[&str]) -> Outcome {
    let found = devices(&site.wait_until_healthy()?, name);
    let expected: Vec<_> = expected.iter().map(|&name| (name.to_owned(), false)).collect();
    ensure(found == expected, format!("{name} has the devices {found:?}"))
}

/// On bb2, c replaces b. On bb3, a fails and is replaced in its slot. Then bb3 gains c.
pub fn replace_devices(site: &mut Site) -> Outcome {
    let before = site.server_processes()?;
    let (replace, c) = ("replace_device -e burstbay_node=bb2", device_path("c"));
    site.inventory["burstbay_servers"]["hosts"]["bb2"]["burstbay_devices"] =
        json!([device("a"), device("c")]);
    site.play("deploy")?.failed_with("replace_device.yml")?;
    site.hosts.run("bb2", &format!("echo results >{c}; truncate --size 128M {c}"))?;
    site.play(replace)?.failed_with("contains data")?;
    site.hosts.run("bb2", &format!("grep -ax results {c}; rm {c}"))?;
    site.play(&format!("{replace} --check"))?.changed()?;
    require_devices(site, "bb2", &["a", "b"])?;
    site.play(replace)?.changed()?;
    require_devices(site, "bb2", &["a", "c"])?;
    site.play(replace)?.unchanged()?;

    site.hosts.run("bb3", &format!("rm {}", device_path("a")))?;
    poll("the device's failure", 60, || Ok(devices(&site.status()?, "bb3").iter().any(|d| d.1)))?;
    site.play("replace_device -e burstbay_node=bb3")?.changed()?;
    site.inventory["burstbay_servers"]["hosts"]["bb3"]["burstbay_devices"] =
        json!(["a", "b", "c"].map(device));
    site.play("deploy --limit bb3")?.changed()?;
    require_devices(site, "bb3", &["b", "a", "c"])?;
    ensure(site.server_processes()? == before, "a server has restarted")?;
    site.check_workload()
}

/// The workload's directory is in the mount.
pub fn busy_shutdown(site: &mut Site) -> Outcome {
    let before = site.server_processes()?;
    site.play("shutdown")?.failed_with("still mounted on bb4")?;
    ensure(site.server_processes()? == before, "a server has stopped")
}

/// Writes a file that is only in the buffer. Returns commands that compare the original with the
/// file in the mount, and with that in the backing file system.
fn write_dirty_file(site: &Site, name: &str) -> Result<[String; 2], String> {
    let paths =
        [MOUNT, "/scratch"].map(|top| quoted(&Path::new(top).join(USER_DIRECTORY).join(name)));
    let [buffered, backing] = paths.each_ref().map(|path| format!("cmp /root/{name} {path}"));
    let script = format!("head -c 3M /dev/urandom | tee /root/{name} >{}; ! {backing}", paths[0]);
    site.hosts.run(CLIENT, &script)?;
    Ok([buffered, backing])
}

/// Both playbooks also run in check mode, and a second time.
pub fn shutdown_and_start(site: &mut Site) -> Outcome {
    let [in_mount, in_backing_file_system] = write_dirty_file(site, "flushed")?;
    let before = site.server_processes()?;
    site.play("shutdown --check")?.changed()?;
    ensure(site.server_processes()? == before, "--check has stopped a server")?;
    let clients = site.inventory["burstbay_clients"]["hosts"].clone();
    site.inventory["burstbay_clients"]["hosts"]["dead"] = json!({ "ansible_host": address("bb9") });
    site.play("shutdown")?.changed()?;
    site.inventory["burstbay_clients"]["hosts"] = clients;
    site.hosts.run(CLIENT, &in_backing_file_system)?;
    site.play("shutdown")?.unchanged()?;
    site.play("start --check")?.changed()?;
    ensure(site.server_processes()? == ["0"; 4], "a server is running")?;
    // With one fork, a start that waited for the quorum would never reach the second server.
    site.play("start --forks 1")?.changed()?;
    site.play("start")?.unchanged()?;
    site.hosts.run(CLIENT, &in_mount).map(drop)
}

/// This is how a cluster is upgraded if its servers cannot run different releases.
pub fn deploy_stopped(site: &mut Site) -> Outcome {
    let [in_mount, _] = write_dirty_file(site, "dirty")?;
    site.play("shutdown -e burstbay_flush=false")?.changed()?;
    site.play("upgrade")?.unchanged()?;
    site.play("deploy")?.changed()?;
    site.hosts.run(CLIENT, &in_mount)?;
    site.play("deploy --check")?.unchanged()
}

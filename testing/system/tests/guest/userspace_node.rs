//! The real server on controllers that it drives from user space.

use std::fs;
use std::process::{Command, Output};

use bb_testkit::{ClusterSpec, ServerSpec, Store};
use serde_json::Value;

use crate::support::cluster::{DEVICE_FAILED, server, spec};
use crate::support::{TestCluster, bbd, bytes, now, pause, read, write};

const FILE_BYTES: usize = 3 << 20;

/// Scratch controllers. Dropping them restores the kernel's driver.
pub struct Controllers(Vec<String>);

fn bbadm_device(arguments: &[&str]) -> Output {
    let mut bbadm = Command::new(crate::support::bbadm());
    bbadm.args(["device", "--json"]).args(arguments).output().expect("bbadm starts")
}

impl Controllers {
    /// Takes the last `count` controllers that have not been removed.
    pub fn new(count: usize) -> Self {
        let all = std::env::var("BB_GUEST_NVME").expect("BB_GUEST_NVME");
        let exists = |pci: &&str| fs::exists(format!("/sys/bus/pci/devices/{pci}")).expect("sysfs");
        Self(all.rsplit(',').filter(exists).take(count).map(str::to_owned).collect())
    }

    fn run(&self, arguments: &[&str]) {
        let addresses = self.0.iter().map(String::as_str);
        let output = bbadm_device(&arguments.iter().copied().chain(addresses).collect::<Vec<_>>());
        assert!(output.status.success(), "{output:?}");
    }

    /// Binds the controllers to vfio-pci, and returns their namespaces.
    pub fn through_vfio(&self) -> Vec<Store> {
        self.run(&["setup", "--force"]);
        let keys =
            |pci, id| Store::Keys(format!("pci = '{pci}'\nnamespace = {id}\ndriver = 'vfio'"));
        self.0.iter().flat_map(|pci| [keys(pci, 1), keys(pci, 2)]).collect()
    }

    /// As [`Self::through_vfio`], for the kernel's driver.
    fn through_kernel(&self) -> Vec<Store> {
        self.run(&["release"]);
        let list: Value = serde_json::from_slice(&bbadm_device(&["list"]).stdout).expect("JSON");
        let keys = |pci: &String| {
            let mut all = list["controllers"].as_array().expect("a list").iter();
            let entry = all.find(|entry| entry["address"] == **pci).expect("listed");
            [0, 1].map(|at| Store::Keys(format!("path = {}", entry["namespaces"][at]["path"])))
        };
        self.0.iter().flat_map(keys).collect()
    }
}

impl Drop for Controllers {
    fn drop(&mut self) {
        for pci in &self.0 {
            bbadm_device(&["release", "--free-huge-pages", pci]);
        }
    }
}

/// A cluster in memory. The backing file system needs file handles, which the guest's overlay
/// lacks.
pub fn guest_spec(servers: Vec<ServerSpec>) -> ClusterSpec {
    ClusterSpec { parent: "/tmp".into(), status_timeout_seconds: 120, ..spec(servers) }
}

/// A cluster with one server for each list of stores. The first store of a list is the log.
pub fn on_stores<'a>(servers: impl IntoIterator<Item = &'a [Store]>) -> ClusterSpec {
    let on = |stores: &[Store]| ServerSpec {
        log: stores[0].clone(),
        devices: stores[1..].to_vec(),
        ..server(0, 0)
    };
    ClusterSpec { partitions: Some(4), ..guest_spec(servers.into_iter().map(on).collect()) }
}

#[track_caller]
fn assert_refused(command: &mut Command, message: &str) {
    let output = command.output().expect("starts");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(3) && errors.contains(message), "{output:?}");
}

pub fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let start = now();
    while !condition() {
        assert!(start.elapsed().as_secs() < 120, "timed out waiting for {what}");
        pause(200);
    }
}

/// Verifies files `0..count`, and writes file `count`.
fn verify_and_add(node: &TestCluster, count: u64) {
    let client = node.client(120);
    for file in 0..count {
        assert!(read(&client, &format!("/{file}")) == bytes(file, FILE_BYTES), "{file}");
    }
    write(&client, &format!("/{count}"), &bytes(count, FILE_BYTES)).expect("writes");
}

/// QEMU's controllers report 50 degrees Celsius.
fn assert_provider_and_health(node: &TestCluster, provider: &str) {
    let status = &node.status()["nodes"][0];
    assert_eq!(status["log_provider"], provider);
    assert_eq!(status["log_health"]["temperature_celsius"], 50);
    assert_eq!(status["devices"].as_array().expect("a list").len(), 3);
    for device in status["devices"].as_array().expect("a list") {
        assert_eq!(device["provider"], provider);
        assert_eq!(device["health"]["temperature_celsius"], 50, "{device}");
    }
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn a_node_formatted_through_one_provider_runs_on_the_other() {
    let controllers = Controllers::new(2);
    for providers in [["vfio", "io_uring", "vfio"], ["io_uring", "vfio", "io_uring"]] {
        // Each round sets the stores.
        let mut node = TestCluster::unformatted(ClusterSpec {
            partitions: Some(4),
            ..guest_spec(vec![server(0, 0)])
        });
        for (round, provider) in (0..).zip(providers) {
            let stores = match provider {
                "vfio" => controllers.through_vfio(),
                _ => controllers.through_kernel(),
            };
            node.servers[0].spec = on_stores([&stores[..]]).servers.remove(0);
            node.configure().expect("bb.conf");
            if round == 0 {
                node.format(0);
            }
            node.start(0);
            verify_and_add(&node, round);
            assert_provider_and_health(&node, provider);
            node.stop(0);
        }
    }
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn commands_protect_used_controllers_and_a_killed_server_reopens_them() {
    let controllers = Controllers::new(2);
    let mut node = TestCluster::formatted(on_stores([&controllers.through_vfio()[..]]));
    assert_refused(&mut node.bbd(&["format"]), "--force");

    let mut limited = Command::new("setpriv");
    limited.args(["--bounding-set=-ipc_lock", "prlimit", "--memlock=8388608"]).arg(bbd());
    limited.arg("--config").arg(node.server_file("bb.conf")).arg("run");
    assert_refused(&mut limited, "MiB for DMA with a memlock limit of 8192 KiB");

    node.start(0);
    verify_and_add(&node, 0);
    assert_refused(&mut node.bbd(&["format", "--force"]), "in use by another process");
    assert_refused(&mut node.bbd(&["log-inspect"]), "stop it first");
    node.kill(0);
    node.start(0);
    verify_and_add(&node, 1);
    node.kill(0);
    let inspected = node.bbd(&["log-inspect"]).output().expect("bbd starts");
    assert!(inspected.status.success(), "{inspected:?}");
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn removed_device_shows_as_failed_and_server_keeps_serving() {
    let controllers = Controllers::new(3);
    // The first controller has one data device. The others have the log and three more.
    let mut stores = controllers.through_vfio();
    stores.reverse();
    stores.pop();
    let mut node = TestCluster::started(on_stores([&stores[..]]));
    verify_and_add(&node, 0);

    let pci = &controllers.0[0];
    let id = format!(r#"{{"id":"nvme{}"}}"#, &pci[6..7]);
    node.allow_errors(DEVICE_FAILED);
    assert!(Command::new("qmp").args(["device_del", &id]).status().expect("qmp").success());
    let devices = || node.status()["nodes"][0]["devices"].clone();
    wait_until("the device to be marked failed", || devices()[3]["given_up"] == true);
    let devices = devices();
    assert_eq!(devices[3]["name"], format!("{pci}/ns2"));
    assert!(devices[3]["problem"].to_string().contains("failed: the controller was removed"));
    assert_eq!([0, 1, 2].map(|at| &devices[at]["problem"]), [""; 3]);
    verify_and_add(&node, 1);
    verify_and_add(&node, 2);
    node.stop(0);
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn devices_move_to_a_new_controller_while_the_server_runs() {
    let controllers = Controllers::new(3);
    let stores = controllers.through_vfio();
    let mut node = TestCluster::started(on_stores([&stores[..4]]));
    verify_and_add(&node, 0);

    node.servers[0].spec.devices.extend_from_slice(&stores[4..]);
    node.configure().expect("bb.conf");
    for (old, namespace) in [("2", 1), ("3", 2)] {
        let new = format!("{}/ns{namespace}", controllers.0[2]);
        let mut bbadm = node.client_command("bbadm");
        bbadm.args(["--timeout", "300", "device", "replace", old, &new, "--wait"]);
        let output = bbadm.output().expect("bbadm starts");
        assert!(output.status.success(), "{output:?}");
    }
    verify_and_add(&node, 1);
    assert_provider_and_health(&node, "vfio");
    let release = || bbadm_device(&["release", &controllers.0[1]]).status.success();
    wait_until("the server to close the old controller", release);

    node.servers[0].spec.devices.drain(1..3);
    node.configure().expect("bb.conf");
    node.kill(0);
    node.start(0);
    verify_and_add(&node, 2);
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn a_server_that_restarts_by_exec_reopens_its_controller() {
    let controllers = Controllers::new(3);
    let stores = controllers.through_vfio();
    let mut cluster = TestCluster::started(on_stores(stores.chunks(2)));
    // Requests go to the first server alone, because the third will not reply.
    let first = cluster.address().to_owned();
    let status = || {
        let mut bbadm = Command::new(crate::support::bbadm());
        bbadm.args(["--server", &first, "--json", "cluster", "status"]);
        serde_json::from_slice::<Value>(&bbadm.output().expect("starts").stdout).expect("JSON")
    };
    let third = || status()["nodes"][2].clone();
    let voters = || status()["raft"]["voters"].as_array().map(Vec::len);
    wait_until("three voters", || voters() == Some(3));
    verify_and_add(&cluster, 0);

    cluster.pause(2);
    wait_until("the cluster to evict the server", || third()["state"] == "down");
    let starts = |cluster: &TestCluster| cluster.log(2).matches("listening").count();
    let before = starts(&cluster);
    cluster.resume(2);
    wait_until("the restart", || starts(&cluster) > before && third()["state"] == "active");
    assert_eq!(third()["devices"][0]["provider"], "vfio");
    verify_and_add(&cluster, 1);
}

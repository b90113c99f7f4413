//! The state that the steps share: the hosts, the inventory and the workload.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use bb_testkit::{Process, clock, tie_to_parent};
use serde_json::{Value, json};

use super::hosts::{Hosts, NAMES, address};
use super::{ensure, image, remove};
use crate::Outcome;
use crate::cargo::{quoted, root};
use crate::vm::at;

/// The first servers.
pub const SERVERS: [&str; 3] = ["bb1", "bb2", "bb3"];
/// The client, which also runs Prometheus and later becomes the fourth server.
pub const CLIENT: &str = "bb4";
/// These paths need quoting in TOML, in units and in a shell.
pub const MOUNT: &str = "/mnt/burst buffer";
const DEVICES: &str = r#"/srv/it's "100%" $HOME"#;
/// The directory of the unprivileged user, in the backing file system.
pub const USER_DIRECTORY: &str = "user";

/// The test's site.
pub struct Site {
    /// Comes before `hosts`, so that it is dropped first.
    workload: Option<Process>,
    /// The containers.
    pub hosts: Hosts,
    /// The inventory, which steps edit as an administrator would.
    pub inventory: Value,
    /// The packages to upgrade to.
    pub new_packages: PathBuf,
    /// The directory for the playbooks' output and the journals.
    pub logs: PathBuf,
}

/// The inventory's entry for a device file.
pub fn device(name: &str) -> Value {
    json!({ "path": format!("{DEVICES}/{name}"), "size": "128MiB" })
}

/// The path of a device file, as a word of a shell command.
pub fn device_path(name: &str) -> String {
    quoted(&Path::new(DEVICES).join(name))
}

impl Site {
    /// Prepares everything apart from the containers.
    pub fn new(directory: &Path, image: &Path, old: PathBuf, new: PathBuf) -> Result<Self, String> {
        let logs = directory.join("logs");
        remove(&logs)?;
        fs::create_dir(&logs).map_err(at(&logs))?;
        let hosts = Hosts::new(directory.join("hosts"), image)?;
        image::index(&hosts.directory.join("repository"))?;
        let inventory = json!({
            "all": { "vars": {
                "ansible_user": "root",
                "ansible_python_interpreter": "/usr/bin/python3",
                "burstbay_package_directory": old.into_os_string().to_string_lossy(),
                "burstbay_timeout": 300,
            } },
            "burstbay_servers": { "hosts": {}, "vars": {
                "burstbay_bfs_path": "/scratch",
                "burstbay_buffers": "128MiB",
                "burstbay_partitions": 12,
                "burstbay_log": device("log"),
                "burstbay_devices": [device("a"), device("b")],
            } },
            "burstbay_clients": { "hosts": { CLIENT: {} }, "vars": {
                "burstbay_mount_point": MOUNT,
                "burstbay_mount_options": ["threads=2", "log_file=/var/log/it's a mount.log"],
            } },
            "burstbay_monitoring": { "hosts": { CLIENT: { "burstbay_scrape_interval": 5 } } },
        });
        let mut site = Self { workload: None, hosts, inventory, new_packages: new, logs };
        SERVERS.iter().for_each(|name| site.list_server(name));
        Ok(site)
    }

    /// Adds a host to the inventory's servers.
    pub fn list_server(&mut self, name: &str) {
        let rail = json!({ "address": name.replace("bb", "198.51.100."), "protocol": "tcp" });
        self.inventory["burstbay_servers"]["hosts"][name] = json!({
            "burstbay_address": address(name),
            "burstbay_rails": [rail],
            "burstbay_domain": name.replace("bb", "rack"),
        });
    }

    /// Returns `bbadm cluster status`, whatever the cluster's health.
    pub fn status(&self) -> Result<Value, String> {
        let text = self.hosts.run(CLIENT, "bbadm cluster status --json || true")?;
        serde_json::from_str(&text).map_err(|error| format!("the status is not JSON: {error}"))
    }

    /// Waits for full redundancy, and returns the status.
    pub fn wait_until_healthy(&self) -> Result<Value, String> {
        let mut status = Value::Null;
        let waited = poll("a healthy cluster", 180, || {
            status = self.status()?;
            Ok(status["state"] == "full")
        });
        waited.map_err(|error| format!("{error}: {}", status["problems"]))?;
        Ok(status)
    }

    /// Returns a property of a server's unit.
    pub fn unit(&self, name: &str, property: &str) -> Result<String, String> {
        self.hosts.run(name, &format!("systemctl show bbd --value --property {property}"))
    }

    /// Returns the process ids of the servers on all hosts, or 0 for a host without one.
    pub fn server_processes(&self) -> Result<Vec<String>, String> {
        NAMES.iter().map(|name| self.unit(name, "MainPID")).collect()
    }

    /// Returns a shell command that runs a program of ansible/tests/hosts as the user, in the mount.
    pub fn as_user(&self, program: &str) -> Result<String, String> {
        let source = root().join("ansible/tests/hosts").join(program);
        let copy = self.hosts.directory.join("repository").join(program);
        fs::copy(&source, copy).map_err(at(&source))?;
        let directory = quoted(&Path::new(MOUNT).join(USER_DIRECTORY));
        Ok(format!("cd {directory}; runuser -u user -- /srv/burstbay/{program}"))
    }

    /// Starts writing and verifying files through the mount.
    pub fn start_workload(&mut self) -> Outcome {
        let path = self.logs.join("workload");
        let log = File::create(&path).map_err(at(&path))?;
        let script = format!("{} /tmp/stop-workload", self.as_user("workload.py")?);
        let mut ssh = self.hosts.command(CLIENT, &script);
        ssh.stdout(log.try_clone().map_err(at(&path))?).stderr(log);
        self.workload = Some(Process::spawn(tie_to_parent(&mut ssh), "the workload")?);
        self.check_workload()
    }

    fn workload_output(&self) -> String {
        fs::read_to_string(self.logs.join("workload")).unwrap_or_default()
    }

    /// Waits until the workload has verified another file.
    pub fn check_workload(&mut self) -> Outcome {
        let before = self.workload_output();
        poll("progress of the workload", 120, || Ok(self.workload_output() != before))
            .map_err(|error| format!("{error}\n{}", tail(&before, 10)))?;
        let workload = self.workload.as_mut().ok_or("the workload was not started")?;
        let is_running = workload.exit_status()?.is_none();
        ensure(is_running, format!("the workload failed:\n{}", tail(&self.workload_output(), 10)))
    }

    /// Makes the workload verify all its files and exit.
    pub fn finish_workload(&mut self) -> Outcome {
        self.check_workload()?;
        self.hosts.run(CLIENT, "touch /tmp/stop-workload")?;
        let status = self.workload.take().ok_or("the workload was not started")?.wait(120)?;
        let output = self.workload_output();
        ensure(status.success(), format!("the workload failed:\n{}", tail(&output, 10)))?;
        println!("        {}", tail(&output, 1));
        Ok(())
    }

    /// Saves the journals of the hosts that still reply.
    pub fn save_journals(&self) {
        for name in self.hosts.names() {
            if let Ok(journal) = self.hosts.run(name, "journalctl --output=short-precise") {
                let _ = fs::write(self.logs.join(format!("{name}.journal")), journal);
            }
        }
    }
}

/// Like [`clock::wait`], for a condition that is too expensive to test more than once a second.
pub fn poll(what: &str, seconds: u64, mut test: impl FnMut() -> Result<bool, String>) -> Outcome {
    clock::wait(what, seconds, || {
        let holds = test()?;
        clock::pause(if holds { 0 } else { 1000 });
        Ok(holds)
    })
}

/// Returns the last lines of a text.
pub fn tail(text: &str, count: usize) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}

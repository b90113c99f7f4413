//! `bbd dev`. See docs/admin/packages.md.

use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use bb_testkit::{Process, clock, tie_to_parent};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::support::mount::{output_of, public_directory};
use crate::support::{bbd, bytes};

/// A running `bbd dev --json`.
struct Trial {
    process: Process,
    events: PathBuf,
}

fn dev(directory: &Path) -> Command {
    let mut command = Command::new(bbd());
    tie_to_parent(command.arg("dev").arg(directory));
    command
}

fn signal(pid: u64, signal: Signal) {
    let pid = Pid::from_raw(pid.try_into().expect("a pid")).expect("a pid");
    kill_process(pid, signal).expect("the process exists");
}

#[track_caller]
fn assert_refused(command: &mut Command, text: &str) {
    let output = command.output().expect("bbd starts");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.code() == Some(1) && errors.contains(text),
        "{}: {errors}",
        output.status
    );
}

impl Trial {
    fn spawn(directory: &Path) -> Self {
        let (mut command, events) = (dev(directory), directory.with_extension("events"));
        command.arg("--json").stdout(File::create(&events).expect("a file"));
        Self { process: Process::spawn(&mut command, "bbd dev").expect("starts"), events }
    }

    /// Waits for the first object with this state.
    fn event(&self, state: &str) -> Value {
        let mut found = None;
        let waited = clock::wait(state, 150, || {
            let text = fs::read_to_string(&self.events).expect("the events");
            let mut objects =
                text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            found = objects.find(|object| object["state"] == state || object["error"].is_object());
            Ok(found.is_some())
        });
        found.filter(|object| object["state"] == state).unwrap_or_else(|| {
            panic!("{waited:?}: {}", fs::read_to_string(&self.events).expect("the events"))
        })
    }

    fn signal(&self, which: Signal) {
        signal(self.process.pid().into(), which);
    }

    fn stop(mut self, which: Signal) {
        self.signal(which);
        self.event("stopped");
        assert!(self.process.wait(60).expect("exits").success());
    }
}

/// Runs `bbctl` with the configuration that the cluster has announced.
fn bbctl(serving: &Value, arguments: &[&str]) -> String {
    let mut command = Command::new(crate::support::bbctl());
    command.env("IM_CLIENT_CFG_FILE", serving["client_config"].as_str().expect("a path"));
    output_of(command.args(["--timeout", "90"]).args(arguments))
}

fn addresses(serving: &Value) -> Vec<&str> {
    let servers = serving["servers"].as_array().expect("servers");
    servers.iter().map(|server| server["listen"].as_str().expect("an address")).collect()
}

/// Waits until no server holds its port, and takes those ports.
fn take_ports(addresses: &[&str]) -> Vec<TcpListener> {
    let mut listeners = Vec::new();
    for address in addresses {
        let take = || Ok(TcpListener::bind(address).map(|one| listeners.push(one)).is_ok());
        clock::wait("the exit of a server", 30, take).expect("a free port");
    }
    listeners
}

#[test]
fn real_trial_cluster_keeps_its_data_through_kills_and_taken_ports() {
    let scratch = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let directory = scratch.path().join("it's a \"trial\"");
    let (local, data) = (scratch.path().join("local"), bytes(1, 3 << 20));
    fs::write(&local, &data).expect("a file");
    let local = local.to_str().expect("UTF-8");

    // A first start that is killed leaves nothing that prevents the next.
    let trial = Trial::spawn(&directory);
    let has_joined = || Ok(directory.join("server2/log").exists());
    clock::wait("the format of the second server", 150, has_joined).expect("progress");
    drop(trial);
    let trial = Trial::spawn(&directory);
    let first = trial.event("serving");
    assert_eq!(addresses(&first).len(), 3);
    let device = fs::metadata(directory.join("server1/device1")).expect("a device");
    assert!(device.len() == 1 << 30 && device.blocks() * 512 < 64 << 20, "{device:?}");
    assert_refused(&mut dev(&directory), "is in use");
    bbctl(&first, &["cp", "--fsync", local, "bb:/file"]);

    signal(first["servers"][1]["pid"].as_u64().expect("a pid"), Signal::KILL);
    assert_eq!(trial.event("server-exited")["server"], 2);
    trial.signal(Signal::USR1);
    assert_eq!(trial.event("server-serving")["server"], 2);

    drop(trial);
    let _all_taken = take_ports(&addresses(&first));
    assert_refused(dev(&directory).arg("--servers=4"), "was created with --servers 3");
    let trial = Trial::spawn(&directory);
    let second = trial.event("serving");
    assert_eq!(second["created"], false);
    trial.stop(Signal::INT);

    let _one_taken = take_ports(&addresses(&second)[..1]);
    let trial = Trial::spawn(&directory);
    let third = trial.event("serving");
    assert_eq!(addresses(&third)[1..], addresses(&second)[1..]);
    bbctl(&third, &["sync", "/file"]);
    assert!(fs::read(directory.join("bfs/file")).expect("the synced file") == data);
    trial.stop(Signal::TERM);
    addresses(&third).iter().for_each(|address| drop(TcpListener::bind(address).expect("stopped")));

    let moved = scratch.path().join("moved");
    fs::rename(&directory, &moved).expect("a rename");
    assert_refused(&mut dev(&moved), "move it back");
}

#[test]
fn trial_cluster_refuses_bad_input_and_changes_nothing() {
    let scratch = public_directory();
    let (new, file) = (scratch.path().join("new"), scratch.path().join("file"));
    fs::write(&file, "").expect("a file");
    assert_refused(&mut dev(scratch.path()), "holds no trial cluster");
    assert_refused(&mut dev(&file), "is not a directory");
    assert_refused(dev(&new).arg("--geometry=many"), "geometry");
    assert_refused(dev(&new).arg("--device-size=1MiB"), "at least 64 MiB");
    assert_refused(dev(&new).arg("--config=other.conf"), "--config");
    assert_eq!(fs::read_dir(scratch.path()).expect("a listing").count(), 1);
}

//! The library inside a program that takes its descriptors, limits them, waits for its own events,
//! or may not use io_uring.

use std::process::{Command, Output};

use crate::support::TestCluster;
use crate::support::cluster::single;
use crate::support::programs::{DRIVERS, Programs};

fn one_server() -> (TestCluster, Programs, String) {
    let cluster = TestCluster::started(single(512));
    let programs = Programs::new(&cluster, 60);
    let (directory, _) = programs.create_directory("host");
    (cluster, programs, directory)
}

fn errors(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn succeeds(command: &mut Command) {
    let output = command.output().expect("it starts");
    assert!(output.status.success(), "{command:?}: {}", errors(&output));
}

fn run_on_both_drivers(scenario: &str) {
    let (_cluster, programs, directory) = one_server();
    for driver in DRIVERS {
        let log = programs.path(driver);
        let mut command = programs.command("host_process");
        command.args([&directory, scenario]).env("BB_IO_DRIVER", driver);
        // The log file is one more descriptor of the library, and this level uses it.
        succeeds(command.env("IM_CLIENT_LOG_FILE", &log).env("IM_CLIENT_DEBUG_LEVEL", "1"));
        assert!(std::fs::metadata(log).expect("a log").len() > 0);
    }
}

#[test]
fn real_own_descriptors_have_high_numbers_under_any_limit() {
    run_on_both_drivers("numbers");
}

#[test]
fn real_program_may_replace_or_close_the_own_descriptors() {
    run_on_both_drivers("taken");
}

#[test]
fn real_descriptor_shortage_is_reported_at_once_and_passes() {
    let (_cluster, programs, directory) = one_server();
    for driver in DRIVERS {
        let mut command = programs.command("host_process");
        succeeds(command.args([&directory, "shortage"]).env("BB_IO_DRIVER", driver));
    }
}

#[test]
fn real_epoll_wait_of_the_program_is_not_interrupted() {
    let (_cluster, programs, directory) = one_server();
    let mut command = programs.command("host_process");
    succeeds(command.args([&directory, "events"]).env_remove("BB_IO_DRIVER"));
}

#[test]
fn real_library_and_tools_work_without_io_uring() {
    let (cluster, programs, directory) = one_server();
    let filtered = |calls: &str, errno: i32, inner: &Command| {
        let mut command = programs.command("host_process");
        command.args([&directory, calls, &errno.to_string()]).env_remove("BB_IO_DRIVER");
        command.arg(inner.get_program()).args(inner.get_args());
        command.envs(inner.get_envs().filter_map(|(name, value)| Some((name, value?))));
        command
    };
    let mut library = Command::new(programs.compiled("host_process", "cc"));
    library.args([&directory, "plain"]);
    let (mut bbctl, mut bbadm) = (cluster.client_command("bbctl"), cluster.client_command("bbadm"));
    bbctl.args(["stat", "/host/plain"]);
    bbadm.args(["--json", "cluster", "status"]);
    // EINVAL is the reply of an old kernel, and ENOMEM that to a low limit on locked memory.
    let setup = [libc::EPERM, libc::ENOSYS, libc::EINVAL, libc::ENOMEM].map(|e| ("no-setup", e));
    for (calls, errno) in setup.into_iter().chain([("no-enter", libc::EPERM)]) {
        succeeds(&mut filtered(calls, errno, &library));
        succeeds(&mut filtered(calls, errno, &bbctl));
        // The exit status depends on the cluster's health.
        let output = filtered(calls, errno, &bbadm).output().expect("it starts");
        let status: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
        assert_eq!(status["nodes"][0]["state"], "active", "{output:?}");
    }
    for inner in [&library, &bbctl] {
        for (driver, message) in
            [("IO_URING", "io_uring is not available"), ("kqueue", "use auto, io_uring or epoll")]
        {
            let mut command = filtered("no-setup", libc::EPERM, inner);
            let output = command.env("BB_IO_DRIVER", driver).output().expect("it starts");
            assert!(!output.status.success() && errors(&output).contains(message), "{output:?}");
        }
    }
}

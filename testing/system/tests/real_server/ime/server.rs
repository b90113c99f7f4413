//! `ime-server`.

use std::fs;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::Command;

use bb_client::ClientOptions;
use bb_testkit::{Process, tie_to_parent};
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, prlimit};

use crate::support::cluster::single;
use crate::support::mount::output_of;
use crate::support::{TestCluster, bbd, is_root, read, write};

fn ime_server(cluster: &TestCluster, arguments: &[&str]) -> Command {
    let mut command = Command::new(bbd());
    command.arg0("ime-server").args(arguments).current_dir(cluster.directory());
    tie_to_parent(command.env("IM_CLIENT_CFG_FILE", cluster.server_file("bb.conf")));
    command
}

#[test]
fn ime_server_serves_and_dumps_core_into_its_directory() {
    let cluster = TestCluster::formatted(single(64));
    for (arguments, status, message) in [
        (["-n", "UCX"], 2, "possible values: CCI, OFI"),
        (["--coredump-dir", "absent"], 1, "cannot use the directory for core dumps"),
        (["-c", "absent.conf"], 2, "absent.conf"),
    ] {
        let output = ime_server(&cluster, &arguments).output().expect("starts");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(status) && errors.contains(message), "{errors}");
    }
    assert!(output_of(&mut ime_server(&cluster, &["--man"])).contains("coredump"));
    assert!(output_of(&mut ime_server(&cluster, &["--completions", "zsh"])).contains("ime-server"));

    fs::create_dir(cluster.path("cores")).expect("a directory");
    let mut command = ime_server(&cluster, &["-n", "ofi", "--coredump-dir", "cores"]);
    let mut server = Process::spawn(&mut command, "ime-server").expect("starts");
    let client = cluster.client(60);
    write(&client, "/file", b"served").expect("written");
    assert_eq!(read(&client, "/file"), b"served");
    if is_root() {
        // Acting for another user makes a process undumpable.
        let mut options = ClientOptions::default();
        (options.credentials.uid, options.credentials.gid) = (4242, 4242);
        assert!(cluster.client_with(options).stat(b"/absent").is_err());
    }
    drop(client);

    let pid = Pid::from_raw(server.pid().cast_signed()).expect("a process id");
    let limit = getrlimit(Resource::Core).maximum.unwrap_or(u64::MAX).min(1 << 20);
    let small = Rlimit { current: Some(limit), maximum: Some(limit) };
    let raised = prlimit(Some(pid), Resource::Core, small).expect("lowers the limit");
    assert_eq!(raised.current, raised.maximum);
    let pattern = fs::read_to_string("/proc/sys/kernel/core_pattern").expect("readable");
    if pattern.starts_with(['/', '|', '@']) || limit == 0 {
        // The machine's own settings decide about dumps, and the server has warned about that.
        return;
    }
    kill_process(pid, Signal::ABORT).expect("signals");
    assert_eq!(server.wait(60).expect("exits").signal(), Some(libc::SIGABRT));
    assert_eq!(fs::read_dir(cluster.path("cores")).expect("listed").count(), 1);
}

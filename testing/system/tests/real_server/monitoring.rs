//! `bbadm top` and `ime-monitor` report the work of a real server, and its death.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::fd::FromRawFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus, Output, Stdio};
use std::ptr::{null, null_mut};

use rustix::process::{Pid, Signal, kill_process};
use rustix::termios::tcgetattr;
use serde_json::Value;

use crate::settings::assert_output;
use crate::support::cluster::single;
use crate::support::{TestCluster, bytes, read, write};

const FILE_BYTES: usize = 8 << 20;

fn top(cluster: &TestCluster, line: &str) -> Command {
    let mut command = cluster.client_command("bbadm");
    command.args(["top", "--interval", "0.1"]).args(line.split_whitespace());
    command
}

fn ime_monitor(cluster: &TestCluster, line: &str) -> Output {
    let mut command = cluster.client_command("bbadm");
    command.arg0("/sbin/ime-monitor").args(line.split_whitespace()).output().expect("starts")
}

/// The standard output of a command that must succeed, with single blanks between words.
#[track_caller]
fn words(output: &Output) -> String {
    assert_output(output, 0, "");
    String::from_utf8_lossy(&output.stdout).split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Runs the screen on a pseudo-terminal until `end` ends it, and checks that it cleans up.
fn run_screen(cluster: &TestCluster, end: impl FnOnce(&mut File, Pid)) -> ExitStatus {
    let (mut master, mut slave) = (0, 0);
    // SAFETY: the first two pointers are to locals, and the others may be null.
    let status =
        unsafe { libc::openpty(&raw mut master, &raw mut slave, null_mut(), null(), null()) };
    assert_eq!(status, 0);
    // SAFETY: the descriptors are new, and have no other owner.
    let ends = [master, slave].map(|fd| unsafe { File::from_raw_fd(fd) });
    // The duplicates close on exec, so the program is hung up if the test fails.
    let [mut master, slave] = ends.map(|end| end.try_clone().expect("duplicates"));
    let before = tcgetattr(&master).expect("a terminal").local_modes;
    // `client_command` starts a process group, whose leader cannot start a session.
    let mut command = Command::new(cluster.programs().join("bbadm"));
    command.args(["top", "--server", cluster.address()]);
    command.env("TERM", "xterm").stdin(slave.try_clone().expect("duplicates")).stdout(slave);
    let control = || {
        rustix::process::setsid()?;
        Ok(rustix::process::ioctl_tiocsctty(std::io::stdin())?)
    };
    // SAFETY: the closure only makes system calls.
    let mut child = unsafe { command.pre_exec(control) }.spawn().expect("starts");
    drop(command);
    let mut output = BufReader::new(master.try_clone().expect("duplicates"));
    let mut read_to = |text: &str| {
        let mut seen = Vec::new();
        while !seen.ends_with(text.as_bytes()) {
            seen.push((&mut output).bytes().next().and_then(Result::ok).expect(text));
        }
    };
    read_to("bfs-write");
    for (key, text) in [(b"4", "client "), (b"5", "incarnation")] {
        master.write_all(key).expect("types");
        read_to(text);
    }
    assert_ne!(tcgetattr(&master).expect("a terminal").local_modes, before);
    end(&mut master, Pid::from_child(&child));
    read_to("\x1b[?25h\x1b[?1049l");
    let status = child.wait().expect("exits");
    assert_eq!(tcgetattr(&master).expect("a terminal").local_modes, before);
    status
}

#[test]
fn top_and_ime_monitor_report_traffic_and_a_dead_server() {
    let mut cluster = TestCluster::started(single(64));
    let mut child =
        top(&cluster, "--json --count 600").stdout(Stdio::piped()).spawn().expect("starts");
    let mut lines = BufReader::new(child.stdout.take().expect("piped")).lines();
    // Reads intervals until each of the figures has met the condition once.
    let mut wait_for = |figures: &[&str], condition: &dyn Fn(&Value) -> bool| {
        let mut missing = figures.to_vec();
        while !missing.is_empty() {
            let line = lines.next().unwrap_or_else(|| panic!("never saw {missing:?}"));
            let object: Value = serde_json::from_str(&line.expect("reads")).expect("JSON");
            missing.retain(|figure| !object.pointer(figure).is_some_and(condition));
        }
    };
    wait_for(&["/total/dirty_bytes"], &|bytes| bytes == 0);
    let (client, data) = (cluster.client(30), bytes(1, FILE_BYTES));
    write(&client, "/file", &data).expect("written");
    cluster.bbctl_ok(&["sync", "/file"]);
    cluster.bbctl_ok(&["purge", "/file"]);
    cluster.bbctl_ok(&["prestage", "/file"]);
    assert_eq!(read(&client, "/file"), data);
    client.disconnect().expect("reports its usage");
    let figures = [
        "/nodes/0/devices/0/io/write/ops_per_s",
        "/nodes/0/devices/1/io/write/latency_us",
        "/total/io/write/bytes_per_s",
        "/total/io/read/latency_us",
        "/total/io/queue_depth",
        "/total/bfs/written_bytes_per_s",
        "/total/bfs/read_bytes_per_s",
        "/total/clean_bytes",
        "/total/cpu_percent",
        "/total/memory_bytes",
        "/applications/read_latency_us",
        "/applications/flush_latency_us",
    ];
    wait_for(&figures, &|figure| figure.as_f64() > Some(0.0));

    let text = top(&cluster, "--count 2").output().expect("starts");
    assert!(!text.stdout.contains(&0x1b));
    assert_eq!(words(&text).matches("purge-age synced purged paused 1 0 0 8.0M").count(), 2);

    let users = words(&top(&cluster, "--count 1 --by user --sort hit%").output().expect("starts"));
    let user = nix::unistd::User::from_uid(nix::unistd::geteuid()).expect("a user database");
    assert!(
        users.contains("HIT%") && user.is_none_or(|user| users.contains(&user.name)),
        "{users}"
    );
    let unknown = top(&cluster, "--count 1 --sort speed").output().expect("starts");
    assert_output(&unknown, 2, "no column 'speed'");

    let all = words(&ime_monitor(&cluster, "--interval 0.1"));
    assert!(all.contains(&format!(" 0 | 0 | {FILE_BYTES} | 0 | Frag Bucket Status")), "{all}");
    assert!(all.contains(&format!("Read bytes: {FILE_BYTES} Write bytes: {FILE_BYTES}")), "{all}");
    assert!(all.contains("Creates: 1 Unlinks: 0") && all.contains("State: Open"), "{all}");
    assert_eq!(all.matches("Device is OK").count(), 5, "{all}");
    let bfs = words(&ime_monitor(&cluster, "--bfs --node 1"));
    assert!(bfs.contains("ns_multi") && !bfs.contains('|'), "{bfs}");
    assert_output(&ime_monitor(&cluster, "--node 7"), 1, "ime-monitor: the cluster has no node 7");
    assert_output(&ime_monitor(&cluster, "--man"), 0, ".TH ime-monitor 8");
    assert_output(&ime_monitor(&cluster, "--completions bash"), 0, "--nvm-stat");

    let quit = run_screen(&cluster, |keys, _| keys.write_all(b"q").expect("types"));
    let ended = run_screen(&cluster, |_, pid| kill_process(pid, Signal::TERM).expect("signals"));
    assert_eq!((quit.code(), ended.signal()), (Some(0), Some(libc::SIGTERM)));

    cluster.kill(0);
    wait_for(&["/nodes/0/state"], &|state| state == "unreachable");
    cluster.start(0);
    wait_for(&["/total/io/write/ops_per_s"], &Value::is_number);
    drop(lines);
    assert_eq!(child.wait().expect("exits").code(), Some(1), "its output was closed");
}

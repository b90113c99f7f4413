//! Settings that change which requests the library sends, or when. The counters in the monitor file
//! show the effect.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::process::Stdio;
use std::time::Duration;

use crate::support::cluster::single;
use crate::support::programs::Programs;
use crate::support::{TestCluster, now, pause};

const MIB: u64 = 1 << 20;

/// Finds a counter in the text of a monitor file.
fn counter(text: &str, name: &str) -> u64 {
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("{name} in {text}"))
}

/// Runs a program with these settings, and returns its monitor file.
fn counters(programs: &Programs, arguments: &[&str], settings: &[(&str, &str)]) -> String {
    let file = programs.path("counters");
    let mut command = programs.command(arguments[0]);
    command.args(&arguments[1..]).env("IM_MONITOR_FILE", &file).envs(settings.iter().copied());
    let output = command.output().expect("it starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    fs::read_to_string(file).expect("counters")
}

fn cluster() -> (TestCluster, Programs) {
    let cluster = TestCluster::started(single(512));
    let programs = Programs::new(&cluster, 60);
    (cluster, programs)
}

#[test]
fn real_data_that_fits_the_read_cache_is_fetched_once() {
    let (_cluster, programs) = cluster();
    let (directory, _) = programs.create_directory("reads");
    programs.run_in("write", &[&directory, "48"]);
    let read = |settings: &[(&str, &str)]| {
        counters(&programs, &["buffers", &directory, "read", "48"], settings)
    };
    let small = read(&[("IM_CLIENT_RD_BUFFERS", "32")]);
    let large = read(&[("IM_CLIENT_RD_BUFFERS", "128")]);
    let gets = |text: &str| counter(text, "block_reads");
    assert!(gets(&small) * 2 >= gets(&large) * 3, "{small}{large}");
    assert!(counter(&small, "kept_bytes_max") <= 32 * MIB, "{small}");
    assert!(counter(&large, "kept_bytes_max") >= 48 * MIB, "{large}");
}

#[test]
fn real_unacknowledged_bytes_stay_within_write_buffers() {
    let (_cluster, programs) = cluster();
    let write = |name: &str, mib: &str| {
        let (directory, _) = programs.create_directory(name);
        let arguments = ["buffers", &directory, "write", "48"];
        let text = counters(&programs, &arguments, &[("IM_CLIENT_WR_BUFFERS", mib)]);
        counter(&text, "unacknowledged_bytes_max")
    };
    let (small, large) = (write("small", "32"), write("large", "128"));
    assert!((16 * MIB..=32 * MIB).contains(&small), "{small}");
    assert!((40 * MIB..=128 * MIB).contains(&large), "{large}");
}

#[test]
fn real_readahead_can_be_disabled() {
    let (_cluster, programs) = cluster();
    let (directory, _) = programs.create_directory("ahead");
    programs.run_in("write", &[&directory, "8"]);
    let read = |value: &str| {
        let settings = [("IM_CLIENT_DISABLE_RA", value)];
        counters(&programs, &["buffers", &directory, "read", "8"], &settings)
    };
    let (with, without) = (read("0"), read("1"));
    assert!(counter(&with, "read_ahead_pieces") > 0, "{with}");
    assert_eq!(counter(&without, "read_ahead_pieces"), 0, "{without}");
    let gets = |text: &str| counter(text, "block_reads");
    assert!(gets(&without) > gets(&with), "{with}{without}");
}

/// Runs `waits` while the server is paused, for `pause_ms` or else until the call returns. Returns
/// the program's report of the call, the call's duration, and the monitor file.
fn run_with_server_paused(
    settings: &[(&str, &str)],
    pause_ms: Option<u64>,
) -> (String, Duration, String) {
    let (mut cluster, programs) = cluster();
    let (directory, _) = programs.create_directory("waits");
    let file = programs.path("counters");
    let mut command = programs.command("waits");
    command.arg(&directory).env("IM_MONITOR_FILE", &file).envs(settings.iter().copied());
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("it starts");
    let mut lines = BufReader::new(child.stdout.take().expect("piped"));
    let mut input = child.stdin.take().expect("piped");
    let mut line = String::new();
    lines.read_line(&mut line).expect("read");
    assert_eq!(line, "now\n");
    cluster.pause(0);
    let start = now();
    input.write_all(b"\n").expect("written");
    if let Some(milliseconds) = pause_ms {
        pause(milliseconds);
        cluster.resume(0);
    }
    line.clear();
    lines.read_line(&mut line).expect("read");
    let took = start.elapsed();
    cluster.resume(0);
    input.write_all(b"\n").expect("written");
    let mut errors = String::new();
    child.stderr.take().expect("piped").read_to_string(&mut errors).expect("read");
    assert!(child.wait().expect("its end").success(), "{errors}");
    (line, took, fs::read_to_string(file).expect("counters"))
}

#[test]
fn real_call_fails_only_after_the_command_timeout() {
    let seconds = ("IM_CLIENT_COMMAND_TIMEOUT", "5");
    // The command timeout also applies if the request timeout is longer.
    for request in ["1", "300"] {
        let settings = [seconds, ("IM_RPC_CLIENT_TIMEOUT_SECONDS", request)];
        let (line, took, _) = run_with_server_paused(&settings, None);
        assert!(line.starts_with("Connection timed out; "), "{line}");
        assert!(line.contains("5 s"), "{line}");
        assert!(took >= Duration::from_secs(5), "{took:?}");
        assert!(took < Duration::from_secs(60), "{took:?}");
    }
    let settings = [("IM_CLIENT_COMMAND_TIMEOUT", "300")];
    let (line, took, _) = run_with_server_paused(&settings, Some(5_000));
    assert_eq!(line, "good\n");
    assert!(took >= Duration::from_secs(5), "{took:?}");
}

#[test]
fn real_request_is_retried_after_its_timeout() {
    let repeated = |seconds: &str| {
        let settings =
            [("IM_RPC_CLIENT_TIMEOUT_SECONDS", seconds), ("IM_CLIENT_COMMAND_TIMEOUT", "300")];
        let (line, _, text) = run_with_server_paused(&settings, Some(5_000));
        assert_eq!(line, "good\n");
        counter(&text, "requests_repeated")
    };
    assert!(repeated("1") > 0);
    assert_eq!(repeated("200"), 0);
}

//! With `--json`, every command reports its results and its errors as JSON.

use std::collections::BTreeSet;
use std::fs;
use std::process::{Command, Output, Stdio};

use bb_cli::admin::arguments::Bbadm;
use bb_cli::arguments::Bbctl;
use clap::CommandFactory;
use serde_json::{Value, json};

use super::{errors, object, objects};
use crate::support::cluster::single;
use crate::support::{TestCluster, write};

/// Each command, with arguments that succeed and arguments that fail. They run in this order.
/// `bbadm device` must not change this machine, so it is only given names that do not exist.
const CASES: [(&str, Option<&str>, Option<&str>); 97] = [
    ("bbctl mkdir", Some("/d"), Some("/d")),
    ("bbctl cp", Some("bb:/f bb:/d/g"), Some("bb:/absent bb:/d")),
    ("bbctl cat", Some("/f"), Some("/absent")),
    ("bbctl ls", Some("/d"), Some("/absent")),
    ("bbctl stat", Some("/f"), Some("/absent")),
    ("bbctl frag-stat", Some("/f"), Some("/d")),
    ("bbctl df", Some("/d"), Some("/absent")),
    ("bbctl sync", Some("/f"), Some("/absent")),
    ("bbctl purge", Some("/f"), Some("/absent*")),
    ("bbctl prestage", Some("/f"), Some("/d")),
    ("bbctl pin", Some("/f"), Some("/d/../f")),
    ("bbctl unpin", Some("/f"), Some("/absent")),
    ("bbctl keep", Some(""), Some("/f")),
    ("bbctl scratch", Some(""), Some("--size 1M /f")),
    ("bbadm usage limit", Some("4242 1TB"), Some("4242 5")),
    ("bbadm usage release", Some("4242"), Some("no-such-user")),
    ("bbctl tiers", Some(""), None),
    ("bbctl data list", Some(""), None),
    ("bbctl data recover", Some("out"), Some("out 0123456789abcdef0123456789abcdef")),
    ("bbctl data discard", Some("--all --yes"), Some("--all")),
    ("bbctl settings", Some(""), None),
    ("bbctl transfer", Some("--wait bb:/f bfs:/f"), Some("bb:/absent bb:/a")),
    ("bbctl mover", Some(""), None),
    ("bbctl dataset hint", Some("bb:/f --job 1 --shared"), Some("absent:/f --job 1")),
    ("bbctl dataset list", Some(""), None),
    ("bbctl dataset release", Some("--job 1"), None),
    ("bbctl ops show", None, Some("t1")),
    ("bbctl ops move", None, Some("t1 -1")),
    ("bbctl ops limit", None, Some("t1 --bandwidth 1MB")),
    ("bbctl ops link", None, Some("t1 --in-situ cat")),
    ("bbctl ops release", Some("--job 1"), Some("t1")),
    ("bbctl ops policy", Some("fifo"), None),
    ("bbctl ops list", Some("--all"), None),
    ("bbctl ops wait", Some(""), Some("abc")),
    ("bbctl ops cancel", Some("--all"), Some("abc")),
    ("bbadm cluster auto-prestage", Some("/d"), Some("--off /d")),
    ("bbadm cluster flush", Some(""), None),
    ("bbadm top", Some("--count 1 --interval 0.1"), None),
    ("bbadm health", Some(""), Some("--slice a/b")),
    ("bbadm report", Some("--output report.tar.gz"), Some("--output report.tar.gz")),
    ("bbadm events", Some(""), Some("--node 9")),
    ("bbadm quota set", Some("4242 1TB"), Some("4242 0")),
    ("bbadm quota list", Some(""), Some("no-such-group")),
    ("bbctl quota", Some("4242"), Some("no-such-group")),
    ("bbadm qos set", Some("--path /d --weight 2"), Some("--path /f --weight 2")),
    ("bbadm qos list", Some(""), None),
    ("bbadm qos remove", Some("--path /d"), Some("--cluster")),
    ("bbctl qos set", Some("--job 1 --network 1GB/s"), Some("--bandwidth 200")),
    ("bbctl qos list", Some(""), None),
    ("bbctl qos remove", Some("--job 1"), Some("--job 1")),
    ("bbctl job stats", None, Some("404")),
    ("bbctl tree cached", Some("/d"), Some("/f")),
    ("bbctl tree list", Some(""), None),
    ("bbctl tree refresh", Some("/d"), Some("/absent")),
    ("bbctl tree off", Some("/d"), Some("/d")),
    ("bbctl tree write-back", None, Some("/d")),
    ("bbadm cluster trees", Some("forbid"), None),
    ("bbctl mv", Some("/d/g /d/h"), Some("/d/g /d/h")),
    ("bbctl rm", Some("-r /d"), Some("/d")),
    ("bbctl run", None, Some("--json ./absent")),
    ("bbctl adhoc start", Some("--scratch --hosts localhost --time-limit 5m"), Some("--memory 1")),
    ("bbctl adhoc list", Some(""), None),
    ("bbctl adhoc status", Some(""), Some("absent")),
    ("bbctl adhoc env", Some(""), Some("absent")),
    ("bbctl adhoc resize", Some("--servers 1"), Some("")),
    ("bbctl adhoc stop", Some(""), Some("absent")),
    ("bbctl adhoc run", None, None),
    ("bbctl trace extents", Some(". -c map.trace"), Some("absent")),
    ("bbctl trace report", Some("map.trace"), Some("absent")),
    ("bbctl trace export", Some("map.trace -o map.json"), None),
    ("bbctl trace listen", None, Some("unix:absent/socket")),
    ("bbctl trace proxies list", Some(""), None),
    ("bbctl trace proxies stop", Some("--all"), Some("absent")),
    ("bbadm cluster restore-quorum", None, Some("--yes")),
    ("bbadm status", Some(""), None),
    ("bbadm cluster status", Some(""), None),
    ("bbadm cluster join", Some("$SERVER"), Some("unknown:1 --timeout 0")),
    ("bbadm cluster get", Some(""), Some("nothing")),
    ("bbadm cluster set", Some("eject-after 1h"), Some("metadata-backups 0")),
    ("bbadm cluster unmap", Some(""), Some("--threshold 101")),
    ("bbadm cluster eject", None, Some("9 --yes")),
    ("bbadm cluster drain", None, Some("9")),
    ("bbadm cluster stop", None, Some("")),
    ("bbadm cluster domain stop", None, Some("absent --for 1h")),
    ("bbadm cluster domain resume", None, Some("absent")),
    ("bbadm cluster rebalance", Some("start"), None),
    ("bbadm cluster scrub", Some("--wait"), None),
    ("bbadm cluster lost", Some(""), None),
    ("bbadm data list", Some(""), None),
    ("bbadm data recover", Some("out"), Some("out 0123456789abcdef0123456789abcdef")),
    ("bbadm data discard", Some("--all --yes"), Some("--all")),
    ("bbadm device add", None, Some("1 absent")),
    ("bbadm device replace", None, Some("99 absent")),
    ("bbadm device remove", None, Some("99 --yes")),
    ("bbadm device list", Some(""), None),
    ("bbadm device setup", None, Some("--config absent.conf")),
    ("bbadm device release", None, Some("--config absent.conf")),
];

/// The full names of all commands below `command`.
fn leaves(command: &clap::Command, name: &str) -> Vec<String> {
    if !command.has_subcommands() {
        return vec![name.to_owned()];
    }
    // These print documents in formats of their own, or serve other programs.
    let subcommands = command.get_subcommands().filter(|sub| {
        !["man", "completions", "agent", "hercules", "slurm", "collect"].contains(&sub.get_name())
    });
    subcommands.flat_map(|sub| leaves(sub, &format!("{name} {}", sub.get_name()))).collect()
}

fn command(cluster: &TestCluster, name: &str, arguments: &str) -> Command {
    let line = format!("{name} {arguments} --json").replace("$SERVER", cluster.address());
    let mut words = line.split_whitespace();
    let mut command = cluster.client_command(words.next().expect("a program"));
    if name.contains("adhoc") || name.contains("trace") {
        // Instances are found by name, and `--server` is refused. A trace needs no server.
        command = Command::new(command.get_program());
    }
    command.env("BB_INSTANCE_HOME", cluster.path("instances"));
    command.args(words).current_dir(cluster.directory());
    command
}

fn run(cluster: &TestCluster, name: &str, arguments: &str) -> Output {
    command(cluster, name, arguments).output().expect("starts")
}

/// Checks the shape of the first error in the output of a command that failed, and returns it.
#[track_caller]
fn first_error(name: &str, output: &Output) -> Value {
    assert!(!output.status.success(), "{name}");
    // Standard output carries file contents.
    let is_raw = name == "bbctl cat" && output.status.code() != Some(2);
    let lines = if is_raw {
        assert!(output.stdout.is_empty());
        errors(output).lines().filter_map(|line| line.parse().ok()).collect()
    } else {
        objects(&output.stdout)
    };
    let error = lines.iter().find_map(|line| line.get("error")).expect(name).clone();
    let keys: Vec<_> = error.as_object().expect(name).keys().collect();
    assert_eq!(keys, ["errno", "kind", "message", "path"], "{name}");
    assert_eq!(error["kind"] == "usage", output.status.code() == Some(2), "{name}: {error}");
    assert!(error["message"].as_str().is_some_and(|text| !text.is_empty()), "{name}");
    error
}

#[test]
fn every_command_has_a_case() {
    let all = [leaves(&Bbctl::command(), "bbctl"), leaves(&Bbadm::command(), "bbadm")].concat();
    let covered: BTreeSet<_> = CASES.iter().map(|case| case.0.to_owned()).collect();
    assert_eq!(all.into_iter().collect::<BTreeSet<_>>(), covered);
}

#[test]
fn results_and_errors_of_every_command_are_json() {
    let mut cluster = TestCluster::started(single(64));
    // The contents are JSON too, so that `cat` needs no exception.
    write(&cluster.client(60), "/f", b"{}\n").expect("written");
    for (name, good, bad) in CASES {
        let usage = run(&cluster, name, "--no-such-flag");
        assert_eq!(usage.status.code(), Some(2), "{name}");
        assert!(first_error(name, &usage)["message"].to_string().contains("--no-such-flag"));
        if let Some(good) = good {
            let output = run(&cluster, name, good);
            // A cluster of one server is degraded.
            let code = if matches!(name, "bbadm status" | "bbadm cluster status") { 3 } else { 0 };
            assert_eq!(output.status.code(), Some(code), "{name}: {}", errors(&output));
            assert!(objects(&output.stdout).iter().all(|line| line.get("error").is_none()));
        }
        if let Some(bad) = bad {
            first_error(name, &run(&cluster, name, bad));
        }
    }
    for (name, arguments) in [("bbctl", ""), ("bbadm data", ""), ("bbctl cp", "a b")] {
        let output = run(&cluster, name, arguments);
        assert_eq!(output.status.code(), Some(2), "{name}");
        first_error(name, &output);
    }

    cluster.stop(0);
    let local = [
        "bbctl run",
        "bbctl tiers",
        "bbctl settings",
        "bbadm report",
        "bbadm device list",
        "bbadm device setup",
        "bbadm device release",
    ];
    let is_local =
        |name: &str| local.contains(&name) || name.contains("adhoc") || name.contains("trace");
    let connecting = CASES.iter().filter(|case| !is_local(case.0));
    let start = |&(name, good, bad): &(&'static str, Option<&str>, Option<&str>)| {
        let mut command = command(&cluster, name, good.or(bad).expect("arguments"));
        command.args(["--timeout", "1"]).stdout(Stdio::piped()).stderr(Stdio::piped());
        (name, command.spawn().expect("starts"))
    };
    let children: Vec<_> = connecting.map(start).collect();
    for (name, child) in children {
        let output = child.wait_with_output().expect("exits");
        assert_eq!(output.status.code(), Some(1), "{name}");
        let error = first_error(name, &output);
        assert!(error["message"].to_string().contains("cannot connect"), "{name}: {error}");
        assert!(error["errno"].is_string(), "{name}: {error}");
        assert_eq!(error["kind"], "connection", "{name}: {error}");
    }
}

#[test]
fn errors_of_single_files_do_not_hide_the_results() {
    let cluster = TestCluster::started(single(64));
    fs::write(cluster.path("f"), "text").expect("a file");
    let absent = |path: &str| {
        let message = format!("cannot stat '{path}': No such file or directory");
        json!({ "kind": "failure", "message": message, "errno": "ENOENT", "path": path })
    };
    let cp = object(&run(&cluster, "bbctl cp", "x f bb:/").stdout);
    assert!(cp["files"] == 1 && cp["failures"] == json!([absent("x")]), "{cp}");
    assert_eq!(cp["errors"], json!([absent("x")["message"]]));

    let sync = object(&run(&cluster, "bbctl sync", "/x /f /y").stdout);
    assert!(sync["files"] == 1 && sync["failed"] == 2 && sync["error"] == absent("/x"), "{sync}");
    assert_eq!(sync["failures"], json!([absent("/x"), absent("/y")]));

    let stat = objects(&run(&cluster, "bbctl stat", "/x /f").stdout);
    assert!(stat[0] == json!({ "error": absent("/x") }) && stat[1]["size"] == 4, "{stat:?}");

    let rm = object(&run(&cluster, "bbctl rm", "/f").stdout);
    assert_eq!(rm, json!({ "operation": "rm", "files": 1, "directories": 0, "failed": 0 }));
}

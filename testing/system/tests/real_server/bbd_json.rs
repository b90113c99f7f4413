//! With `--json`, every command of `bbd` reports results and errors as JSON.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::process::{Output, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::second_cluster::{assert_exit, small};
use crate::support::TestCluster;

/// The last line of standard output. All lines must be JSON.
#[track_caller]
pub fn last_line(output: &Output, code: i32) -> Value {
    assert_exit(output, code, &[]);
    let text = String::from_utf8_lossy(&output.stdout);
    let mut lines: Vec<Value> = text.lines().map(|line| line.parse().expect(line)).collect();
    lines.pop().expect("a line")
}

#[track_caller]
fn run(cluster: &TestCluster, arguments: &[&str], code: i32) -> Value {
    last_line(&cluster.bbd(arguments).arg("--json").output().expect("bbd starts"), code)
}

#[test]
fn real_every_bbd_command_reports_its_result_as_json() {
    let cluster = TestCluster::unformatted(small(1));
    let formatted = run(&cluster, &["format", "--sparse"], 0);
    assert_eq!(formatted["stores"][1]["bytes"], 64 << 20);
    assert_eq!(run(&cluster, &["check"], 0)["cluster"]["uuid"], formatted["cluster"]);
    assert_eq!(run(&cluster, &["take-over"], 0)["cluster"], formatted["cluster"]);
    assert_eq!(run(&cluster, &["adopt"], 0)["changed"], false);
    assert!(run(&cluster, &["log-inspect"], 0).get("error").is_none());
    assert!(run(&cluster, &["man"], 0)["text"].is_string());
    assert!(run(&cluster, &["completions", "bash"], 0)["text"].is_string());
    let error = &run(&cluster, &["format"], 3)["error"];
    assert_eq!(
        (&error["errno"], &error["path"]),
        (&json!(null), &json!(cluster.server_file("log")))
    );

    let mut command = cluster.bbd(&["--json", "run"]);
    let mut server = command.stdout(Stdio::piped()).spawn().expect("bbd starts");
    let mut lines = BufReader::new(server.stdout.take().expect("a pipe")).lines();
    let mut next = || lines.next().expect("a line").expect("text").parse::<Value>().expect("JSON");
    assert_eq!(next(), json!({ "state": "serving", "listen": cluster.address() }));
    kill_process(Pid::from_child(&server), Signal::TERM).expect("signals");
    assert_eq!(next()["state"], "stopped");
    assert!(server.wait().expect("exits").success());
}

#[test]
fn real_every_bbd_command_reports_its_errors_as_json() {
    let cluster = TestCluster::unformatted(small(1));
    for (arguments, word) in [(&["frobnicate"][..], "frobnicate"), (&["run", "--give-up=x"], "x")] {
        let error = &run(&cluster, arguments, 2)["error"];
        assert!(error["message"].as_str().is_some_and(|text| text.contains(word)), "{error}");
        assert_eq!(
            (error.get("errno"), error.get("path")),
            (Some(&json!(null)), Some(&json!(null)))
        );
    }
    let error = &run(&cluster, &["log-inspect"], 3)["error"];
    assert_eq!(
        (&error["errno"], &error["path"]),
        (&json!("ENOENT"), &json!(cluster.server_file("log")))
    );

    let (config, key) = (cluster.servers[0].config(), cluster.path("key"));
    let text = fs::read_to_string(&config).expect("reads");
    fs::write(&config, text.replace("listen", "lisen")).expect("writes");
    assert_eq!(run(&cluster, &["check"], 2)["findings"][0]["line"], 3);
    File::create(&key).and_then(|file| file.set_len(1 << 30)).expect("a sparse file");
    rustix::fs::chmod(&key, rustix::fs::Mode::RUSR).expect("sets the mode");
    fs::write(&config, text.replace("/cluster.key", "/key")).expect("writes");
    let error = &run(&cluster, &["check"], 2)["error"];
    assert!(error["message"].as_str().is_some_and(|text| text.contains("wrong size")), "{error}");

    fs::remove_file(&config).expect("removes");
    for command in
        ["run", "format", "check", "adopt", "take-over", "log-inspect", "monitoring-token"]
    {
        let error = &run(&cluster, &[command], 2)["error"];
        assert_eq!((&error["errno"], &error["path"]), (&json!("ENOENT"), &json!(config)));
    }
}

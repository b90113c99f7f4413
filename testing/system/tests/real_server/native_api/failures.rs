//! C programs keep working, or get an error, when a server dies.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::Stdio;

use crate::support::TestCluster;
use crate::support::cluster::single;
use crate::support::programs::Programs;

#[test]
fn real_programs_survive_a_server_crash() {
    let mut cluster = TestCluster::balanced(3, "2+1", None);
    let programs = Programs::new(&cluster, 60);
    // This run creates the file. The run after the kill must reconstruct part of it, even during
    // exit.
    let (ending, _) = programs.create_directory("exits");
    programs.run_in("exits", &[&ending]);
    let (directory, _) = programs.create_directory("survive");
    let mut command = programs.command("survive");
    command.args([&directory, "12"]).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("it starts");
    let mut lines = BufReader::new(child.stdout.take().expect("piped"));
    let mut line = String::new();
    lines.read_line(&mut line).expect("read");
    assert_eq!(line, "half\n");
    cluster.kill(1);
    programs.run_in("exits", &[&ending]);
    let (mut rest, mut errors) = (String::new(), String::new());
    lines.read_to_string(&mut rest).expect("read");
    child.stderr.take().expect("piped").read_to_string(&mut errors).expect("read");
    assert!(child.wait().expect("its end").success(), "{errors}");
    println!("{rest}");
    // The other programs also work with one server down.
    programs.run("functions", &[]);
    let (directory, local) = programs.create_directory("behaviour");
    programs.run_in("behaviour", &[&directory, local.to_str().expect("UTF-8")]);
    programs.run("aio", &[]);
    programs.run("ring", &[]);
    programs.run("drivers", &[]);
    programs.run("forks", &["2"]);
}

#[test]
fn real_fsync_and_close_report_a_lost_write() {
    let mut cluster = TestCluster::started(single(256));
    let programs = Programs::new(&cluster, 2);
    let (directory, _) = programs.create_directory("refused");
    let mut command = programs.command("refused");
    command.arg(&directory).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("it starts");
    let mut line = String::new();
    BufReader::new(child.stdout.take().expect("piped")).read_line(&mut line).expect("read");
    assert_eq!(line, "now\n");
    cluster.kill(0);
    child.stdin.take().expect("piped").write_all(b"\n").expect("written");
    let mut errors = String::new();
    child.stderr.take().expect("piped").read_to_string(&mut errors).expect("read");
    assert!(child.wait().expect("its end").success(), "{errors}");
}

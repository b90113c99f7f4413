//! The library with an incomplete, misspelt or unreadable configuration.

use std::fs;
use std::net::TcpListener;

use crate::support::TestCluster;
use crate::support::cluster::single;
use crate::support::programs::Programs;

/// Runs the program `settings`, which opens `path`, and returns all that it prints.
fn open(programs: &Programs, servers: &str, path: &str) -> String {
    let mut command = programs.command("settings");
    let output = command.env("BB_SERVERS", servers).args(["--", path]).output().expect("starts");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

#[test]
fn real_library_learns_the_mount_point_and_keeps_literal_paths() {
    let cluster = TestCluster::started(single(256));
    let (programs, bfs) = (Programs::new(&cluster, 60), cluster.bfs());
    let mount = bfs.to_str().expect("UTF-8");
    assert_eq!(cluster.client(30).mount_point().as_deref(), Some(mount));
    let text = format!("client {{\n servers: {};\n init_timeout: 30;\n}}\n", cluster.address());
    fs::write(programs.path("ime.conf"), text + "ime_bfs { mountpoint: /x; }").expect("written");

    let root = open(&programs, "", &format!("ime://{mount}"));
    assert!(root.contains("open: Is a directory"), "{root}");
    let warning = "ime.conf: line 5: unknown key 'mountpoint' is ignored; did you mean";
    assert_eq!(root.matches(warning).count(), 1, "{root}");

    programs.run_in("learned_ancestors", &[mount]);

    let literal = bfs.join(&mount[1..]).join("shadow");
    for directory in [&literal, &bfs.join("shadow"), &bfs.join("plain")] {
        fs::create_dir_all(directory).expect("a directory");
    }
    programs.run_in("learned_mount", &[mount]);
    assert!(bfs.join("plain/learned").exists() && bfs.join("plain/short").exists());
    assert!(literal.join("literal").exists() && !bfs.join("shadow/literal").exists());

    // A path without the prefix causes no connection, even under the cluster's mount point.
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    listener.set_nonblocking(true).expect("non-blocking");
    let address = listener.local_addr().expect("an address").to_string();
    let text = open(&programs, &address, &format!("{mount}/plain/short"));
    assert!(text.contains("open: good") && listener.accept().is_err(), "{text}");
}

#[test]
fn real_library_reports_a_shortage_and_an_impossible_server_at_once() {
    let cluster = TestCluster::started(single(256));
    let programs = Programs::new(&cluster, 60);
    programs.run("settings_shortage", &[]);

    // The resolver rejects an unknown interface without asking a name server.
    let missing = "[::1%no-such-if]";
    let text = open(&programs, missing, "ime://file");
    assert!(text.contains("open: No route to host") && text.contains("does not exist"), "{text}");
    let text = open(&programs, &format!("{missing} {}", cluster.address()), "ime://file");
    assert!(text.contains("open: No such file") && text.contains("skipping server"), "{text}");
}

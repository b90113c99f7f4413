//! Programs keep their open files when the servers get another authentication method or key.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use bb_testkit::{Auth, ClusterSpec, tie_to_parent};

use crate::support::cluster::single;
use crate::support::mount::{TestMount, can_mount};
use crate::support::munged::Munged;
use crate::support::programs::{Programs, library, preloaded};
use crate::support::{TestCluster, not_run};

const PYTHON: &str = "/usr/bin/python3";

#[test]
fn real_open_files_survive_munge_and_a_new_key() {
    if !can_mount() {
        return;
    }
    let munged = match Munged::start("new-key") {
        Ok(munged) => munged,
        Err(missing) => return not_run(&missing),
    };
    let mut cluster = TestCluster::started(ClusterSpec { auth: Auth::None, ..single(256) });
    fs::set_permissions(cluster.bfs(), fs::Permissions::from_mode(0o1777)).expect("chmod");
    let options = format!("munge_socket={}", munged.socket().display());
    let mount = TestMount::new(&cluster, &["-o", &options]);
    let programs = Programs::new(&cluster, 60);
    fs::set_permissions(programs.path(""), fs::Permissions::from_mode(0o755)).expect("chmod");
    let preload_root = mount.directory.path().join("preloaded");

    let mut under_preload = preloaded(&cluster, &preload_root);
    under_preload.arg(PYTHON);
    let mut with_c_api = Command::new(PYTHON);
    programs.prepare(&mut with_c_api);
    let interfaces = [
        ("mount", Command::new(PYTHON), mount.join("mount").display().to_string()),
        ("preload", under_preload, preload_root.join("preload").display().to_string()),
        ("c", with_c_api, format!("ime://{}/c", cluster.bfs().display())),
    ];
    let mut children = interfaces.map(|(interface, mut command, directory)| {
        command
            .args(["-c", include_str!("mount/new_key.py"), interface, &directory])
            .arg(library());
        command.env("BB_MUNGE_SOCKET", munged.socket()).current_dir("/");
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        tie_to_parent(&mut command).spawn().expect("starts")
    });

    for (key, byte) in [("first.key", 1), ("second.key", 2)] {
        for child in &mut children {
            let mut line = String::new();
            let output = child.stdout.as_mut().expect("a pipe");
            BufReader::new(output).read_line(&mut line).expect("reads");
            assert_eq!(line, "ready\n", "before {key}");
        }
        cluster.stop(0);
        fs::write(munged.path(key), [byte; 32]).expect("writes");
        fs::set_permissions(munged.path(key), fs::Permissions::from_mode(0o600)).expect("chmod");
        cluster.servers[0].spec.tables = munged.section(key);
        cluster.configure().expect("a configuration");
        cluster.start(0);
        for child in &mut children {
            child.stdin.as_mut().expect("a pipe").write_all(b"\n").expect("writes");
        }
    }
    for mut child in children {
        assert!(child.wait().expect("it ends").success());
    }
}

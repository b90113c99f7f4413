//! Programs keep their open files when the servers get another authentication method or key.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Command, Stdio};

use bb_testkit::{Auth, ClusterSpec, tie_to_parent};

use crate::support::cluster::single;
use crate::support::mount::{TestMount, can_mount};
use crate::support::munged::Munged;
use crate::support::programs::{Programs, library, preloaded};
use crate::support::{TestCluster, not_run};

pub const PYTHON: &str = "/usr/bin/python3";

/// Waits until a program has printed that the server may restart.
pub fn wait_until_ready(child: &mut Child) {
    let mut line = String::new();
    let output = child.stdout.as_mut().expect("a pipe");
    BufReader::new(output).read_line(&mut line).expect("reads");
    assert_eq!(line, "ready\n");
}

/// Tells that program that the server has restarted.
pub fn resume(child: &mut Child) {
    child.stdin.as_mut().expect("a pipe").write_all(b"\n").expect("writes");
}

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
        children.iter_mut().for_each(wait_until_ready);
        cluster.stop(0);
        fs::write(munged.path(key), [byte; 32]).expect("writes");
        fs::set_permissions(munged.path(key), fs::Permissions::from_mode(0o600)).expect("chmod");
        cluster.servers[0].spec.tables = munged.section(key);
        cluster.configure().expect("a configuration");
        cluster.start(0);
        children.iter_mut().for_each(resume);
    }
    for mut child in children {
        assert!(child.wait().expect("it ends").success());
    }
}

#[test]
fn real_open_file_survives_changes_between_munge_and_key() {
    if !can_mount() {
        return;
    }
    let mut cluster = TestCluster::started(single(256));
    let options = format!("key_file={}", cluster.path("cluster.key").display());
    let mount = TestMount::new(&cluster, &["-o", &options]);
    // A file that this process holds would block each start of a server, which closes a copy of it.
    let script = "import os, sys
fd = os.open(sys.argv[1], os.O_CREAT | os.O_WRONLY)
for _ in range(2):
    os.write(fd, b'before ')
    input('ready\\n')
    os.write(fd, b'after ')
    os.fsync(fd)
os.close(fd)";
    let mut command = Command::new(PYTHON);
    command.args(["-c", script]).arg(mount.join("open"));
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = tie_to_parent(&mut command).spawn().expect("starts");
    for auth in [Auth::Key, Auth::default()] {
        wait_until_ready(&mut child);
        cluster.stop(0);
        cluster.set_auth(auth).expect("a configuration");
        cluster.start(0);
        resume(&mut child);
    }
    assert!(child.wait().expect("it ends").success());
    assert_eq!(fs::read_to_string(mount.join("open")).expect("reads"), "before after ".repeat(2));
}

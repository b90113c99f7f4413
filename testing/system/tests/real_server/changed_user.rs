//! A program that uses a library as root keeps its open files when it becomes another user.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use bb_testkit::{Auth, tie_to_parent};

use crate::new_key::{PYTHON, resume, wait_until_ready};
use crate::support::cluster::single;
use crate::support::programs::{Programs, library, preloaded};
use crate::support::{TestCluster, not_run};

#[test]
fn real_open_file_survives_setuid_and_a_new_connection() {
    if Auth::default() != Auth::Munge {
        return not_run("only root can change its user");
    }
    let mut cluster = TestCluster::started(single(256));
    fs::set_permissions(cluster.bfs(), fs::Permissions::from_mode(0o755)).expect("chmod");
    let programs = Programs::new(&cluster, 60);
    let preload_root = programs.path("preloaded");
    let mut under_preload = preloaded(&cluster, &preload_root);
    under_preload.arg(PYTHON);
    let mut with_c_api = Command::new(PYTHON);
    programs.prepare(&mut with_c_api);
    let interfaces = [
        ("preload", under_preload, preload_root.join("preload").display().to_string()),
        ("c", with_c_api, format!("ime://{}/c", cluster.bfs().display())),
    ];
    let children = interfaces.map(|(interface, mut command, path)| {
        command.args(["-c", include_str!("changed_user.py"), interface, &path]).arg(library());
        command.current_dir("/").stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = tie_to_parent(&mut command).spawn().expect("starts");
        wait_until_ready(&mut child);
        (interface, child)
    });

    cluster.stop(0);
    cluster.start(0);
    for (interface, mut child) in children {
        resume(&mut child);
        assert!(child.wait().expect("it ends").success(), "{interface}");
        cluster.bbctl_ok(&["sync", &format!("/{interface}")]);
        let stored = fs::read_to_string(cluster.bfs().join(interface)).expect("reads");
        assert!(stored == format!("root user {}", "x".repeat(3_000_000)), "{interface}");
    }
}

//! Under the preload library, the working directory and open directories follow a rename.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::preload::shell;
use crate::support::TestCluster;
use crate::support::cluster::single;
use crate::support::mount::{TestMount, can_mount, output_of};
use crate::support::programs::preloaded;

fn check(mut command: Command, directory: &Path, kind: &str) {
    command.args(["/usr/bin/python3", "-c", include_str!("renamed_directories.py")]);
    assert_eq!(output_of(command.arg(directory).arg(kind)), "done\n", "{}", directory.display());
}

/// Runs the checks in an ordinary directory and in both kinds of tree.
fn check_directories(cluster: &TestCluster, root: &Path, kind: &str) {
    for name in ["default", "cached", "write-back"] {
        fs::create_dir(cluster.bfs().join(name)).expect("mkdir");
        if name != "default" {
            cluster.bbctl_ok(&["tree", name, &format!("/{name}")]);
        }
        check(preloaded(cluster, root), &root.join(name), kind);
    }
}

#[test]
fn real_preloaded_relative_paths_follow_a_rename() {
    let cluster = TestCluster::started(single(256));
    let outside = cluster.directory().canonicalize().expect("a path");
    check(Command::new("env"), &outside.join("plain"), "mounted");
    check_directories(&cluster, &outside.join("absent"), "unmounted");
}

#[test]
fn real_preloaded_relative_paths_follow_a_rename_above_a_mount() {
    if can_mount() {
        let cluster = TestCluster::started(single(256));
        check_directories(&cluster, TestMount::new(&cluster, &[]).path(), "mounted");
    }
}

/// Each request takes one `sendmsg`.
#[test]
fn real_preloaded_name_in_the_working_directory_takes_one_request() {
    let cluster = TestCluster::started(single(64));
    let script = r#"
        mkdir -p a/b; cd a/b; : >f
        strace -fqq -e trace=sendmsg -o "$OUTSIDE/sent" /usr/bin/python3 -Ic \
            'import os; [os.stat("f") for _ in range(500)]'
        grep -c 'sendmsg(' "$OUTSIDE/sent"
    "#;
    let requests: u32 = output_of(&mut shell(&cluster, script)).trim().parse().expect("a number");
    assert!((500..750).contains(&requests), "{requests} requests");
}

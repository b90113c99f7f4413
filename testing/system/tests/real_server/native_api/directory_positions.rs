//! telldir, seekdir and lseek on a directory that changes.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::support::TestCluster;
use crate::support::cluster::single;
use crate::support::mount::{TestMount, can_mount, output_of};
use crate::support::programs::{compile_posix, preloaded};

#[test]
fn real_directory_positions_survive_changes() {
    let cluster = TestCluster::started(single(64));
    let binary = compile_posix("cc", "positions", &[], cluster.directory());
    let check = |command: &mut Command, root: &Path, name: &str| {
        let directory = cluster.bfs().join(name);
        fs::create_dir(&directory).expect("mkdir");
        for number in 0..2_200 {
            fs::write(directory.join(format!("{number:04}")), "").expect("creates");
        }
        assert_eq!(output_of(command.arg(root.join(name))), "done\n", "{name}");
    };
    let absent = cluster.path("absent");
    check(preloaded(&cluster, &absent).arg(&binary), &absent, "preloaded");
    if can_mount() {
        let mount = TestMount::new(&cluster, &[]);
        check(&mut Command::new(&binary), mount.path(), "mounted");
    }
}

//! MPI programs with four ranks.

use std::process::Command;

use crate::support::cluster::single;
use crate::support::mount::{TestMount, can_mount, output_of};
use crate::support::programs::{Programs, compile_posix, preloaded};
use crate::support::{TestCluster, not_run};

pub fn has_mpi() -> bool {
    let is_found = Command::new("mpicc").arg("-show").output().is_ok();
    if !is_found {
        not_run("MPICH (apt-get install mpich libmpich-dev)");
    }
    is_found
}

#[test]
fn real_mpi_io_works_through_the_mount_and_the_preload_library() {
    if !has_mpi() || !can_mount() {
        return;
    }
    let cluster = TestCluster::started(single(256));
    let mount = TestMount::new(&cluster, &[]);
    let binary = compile_posix("mpicc", "mpi_io", &["-O1"], mount.directory.path());
    let mut mounted = Command::new("mpirun");
    mounted.args(["-n", "4"]).arg(&binary).arg(mount.join("mounted"));
    assert_eq!(output_of(&mut mounted), "4 ranks\n");
    let absent = cluster.path("absent");
    let mut preload = preloaded(&cluster, &absent);
    preload.args(["mpirun", "-n", "4"]).arg(&binary).arg(absent.join("preloaded"));
    assert_eq!(output_of(&mut preload), "4 ranks\n");
    output_of(&mut mount.shell("test -s mounted && cmp mounted preloaded"));
}

#[test]
fn real_mpi_ranks_use_shared_and_private_files() {
    if !has_mpi() {
        return;
    }
    let spec = single(512);
    let cluster = TestCluster::started(spec);
    let programs = Programs::new(&cluster, 60);
    let binary = programs.compiled("mpi", "mpicc");
    let (directory, _) = programs.create_directory("mpi");
    let mut command = Command::new("mpirun");
    command.args(["-n", "4"]).arg(binary).arg(directory);
    programs.prepare(&mut command);
    let output = command.output().expect("mpirun starts");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    assert_eq!(String::from_utf8_lossy(&output.stdout), "4 ranks\n");
}

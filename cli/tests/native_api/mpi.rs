//! An MPI program with four ranks.

use std::process::Command;

use crate::support::cluster::single;
use crate::support::programs::Programs;
use crate::support::{TestCluster, not_run};

#[test]
fn real_mpi_ranks_use_shared_and_private_files() {
    if Command::new("mpicc").arg("-show").output().is_err() {
        return not_run("MPICH (apt-get install mpich libmpich-dev)");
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

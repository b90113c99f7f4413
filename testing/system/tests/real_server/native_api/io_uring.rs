//! The C API on the io_uring driver. The other tests use the library's default, which is epoll.

use std::process::Command;

use crate::support::TestCluster;
use crate::support::cluster::single;
use crate::support::programs::Programs;

#[test]
fn real_programs_work_on_io_uring() {
    let cluster = TestCluster::started(single(512));
    let programs = Programs::new(&cluster, 60).with_driver("io_uring");
    let (directory, local) = programs.create_directory("behaviour");
    programs.run_in("behaviour", &[&directory, local.to_str().expect("UTF-8")]);
    for program in ["functions", "aio", "ring", "signals"] {
        programs.run(program, &[]);
    }
    programs.run("forks", &["2"]);
    programs.run("threads", &["4", "3"]);
    programs.run("cancel", &["10"]);
    programs.run("cycles", &["3"]);
}

/// The test programs inherit the variable.
#[test]
#[ignore = "repeats all tests of the C API; run by ./x test --long"]
fn real_long_all_tests_pass_on_io_uring() {
    let mut tests = Command::new(std::env::current_exe().expect("this program's path"));
    tests.args(["--test-threads=1", "native_api::"]).env("BB_IO_DRIVER", "io_uring");
    assert!(tests.status().expect("it starts").success());
}

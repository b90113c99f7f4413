//! Descriptors of buffer files behave like descriptors, and everything else behaves as in libc.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use bb_client::ClientOptions;
use bb_client::blocking::Client;

use crate::support::cluster::single;
use crate::support::programs::{Programs, crate_directory};
use crate::support::{TestCluster, not_run};

fn one_server() -> (TestCluster, Programs) {
    let cluster = TestCluster::started(single(256));
    let programs = Programs::new(&cluster, 60);
    (cluster, programs)
}

#[test]
fn real_libc_calls_on_descriptors_are_honoured_or_fail() {
    let (_cluster, programs) = one_server();
    programs.run("descriptors", &[]);
}

#[test]
fn real_library_works_without_proc() {
    if !crate::support::is_root() {
        return not_run("root, for a mount namespace");
    }
    let (_cluster, programs) = one_server();
    programs.run("without_proc", &[]);
}

#[test]
fn real_child_reopens_inherited_files_by_identity() {
    let (_cluster, programs) = one_server();
    programs.run("inherited", &[]);
}

#[test]
fn real_identity_grants_only_the_access_of_its_open() {
    let cluster = TestCluster::started(single(256));
    let addresses = cluster.addresses();
    let addresses: Vec<&str> = addresses.iter().map(String::as_str).collect();
    let mut options = ClientOptions::default();
    let owner = fs::metadata(cluster.bfs()).expect("the backing file system");
    (options.credentials.uid, options.credentials.gid) = (owner.uid(), owner.gid());
    let client = Client::connect(&addresses, options, 64 << 20).expect("a client");
    let create = |flags| client.open(b"/f", flags | libc::O_CREAT, 0o600).expect("a file");
    let reader = create(libc::O_RDONLY);
    let identity = reader.identity().expect("an identity");
    client.unlink(b"/f").expect("unlinked");
    let _replacement = create(libc::O_RDWR);
    let errno = |flags| client.reopen(&identity, flags).err().map(|error| error.errno());
    assert_eq!(errno(libc::O_RDONLY), None);
    assert_eq!(errno(libc::O_RDWR), Some(libc::ESTALE));
}

#[test]
fn real_descriptor_shortage_is_reported_as_emfile() {
    let (_cluster, programs) = one_server();
    programs.run("no_descriptors", &[]);
}

#[test]
fn real_ancestors_of_the_mount_point_are_directories() {
    let (_cluster, programs) = one_server();
    programs.run_in("ancestors", &[programs.backing.to_str().expect("UTF-8")]);
}

#[test]
fn real_passed_through_calls_match_libc() {
    let (_cluster, programs) = one_server();
    let mount = programs.path("mount");
    let results = |calls: &str| {
        let directory = programs.path(calls);
        fs::create_dir(&directory).expect("a directory");
        let mut command = programs.command("passthrough");
        command.arg(calls).arg(directory).arg(&mount).env("BB_FUSE_MOUNT", &mount);
        let output = command.output().expect("it starts");
        assert!(output.status.success(), "{calls}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let (expected, actual) = (results("libc"), results("library"));
    for (expected, actual) in expected.lines().zip(actual.lines()) {
        assert_eq!(actual, expected);
    }
    assert_eq!(actual.lines().count(), expected.lines().count());
    assert!(actual.lines().count() > 1_000);
}

#[test]
fn ime_native_header_declares_both_names_in_any_include_order() {
    let (newer, older) = ("<ime_native.h>", "<im_client_native2.h>");
    for (compiler, language) in [("cc", "c"), ("c++", "c++")] {
        for (first, second) in [(newer, newer), (newer, older), (older, newer)] {
            let mut command = Command::new(compiler);
            command.args([
                "-x",
                language,
                "-Wall",
                "-Wredundant-decls",
                "-Werror",
                "-fsyntax-only",
            ]);
            command.args([format!("-DFIRST={first}"), format!("-DSECOND={second}")]);
            command.current_dir(crate_directory()).args(["-Iinclude", "tests/header_order.c"]);
            let Ok(output) = command.output() else { return not_run(compiler) };
            let errors = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success(), "{compiler} {first} {second}: {errors}");
        }
    }
}

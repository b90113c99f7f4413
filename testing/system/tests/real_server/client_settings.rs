//! `bbctl` and `bbadm` read the configuration file and the environment as the C library does.

use std::fs;
use std::path::Path;
use std::process::Command;

use bb_client::ClientOptions;
use bb_testkit::ServerSpec;
use rustix::process::{Gid, Uid};

use crate::support::cluster::{server, single, spec};
use crate::support::munged::{Munged, munge_variable};
use crate::support::{TestCluster, bbadm, bbctl, bytes, is_root, not_run};

/// The resolver rejects an unknown interface without asking a name server.
const MISSING_HOST: &str = "[::1%no-such-if]";

/// Runs a tool in the directory of the configuration file `file`, which it gets as a relative path.
/// Returns its exit status and its standard error.
fn run(program: &str, file: &Path, variables: &[(&str, &str)], words: &[&str]) -> (i32, String) {
    let mut command = Command::new(program);
    command.env_clear().envs(munge_variable()).envs(variables.iter().copied()).args(words);
    command.env("IM_CLIENT_CFG_FILE", file.file_name().expect("a name"));
    let output = command.current_dir(file.parent().expect("a directory")).output().expect("starts");
    (output.status.code().expect("exits"), String::from_utf8_lossy(&output.stderr).into_owned())
}

#[track_caller]
fn expect((status, errors): (i32, String), wanted: i32, text: &str) {
    assert!(status == wanted && errors.contains(text), "status {status}: {errors}");
}

#[test]
fn real_tools_take_servers_from_the_flag_the_environment_or_the_file() {
    let cluster = TestCluster::started(single(256));
    let (address, file) = (cluster.address(), &cluster.path("ime.conf"));
    let write = |text: String| fs::write(file, text).expect("written");
    let ls =
        |variables: &[_], flags: &[_]| run(bbctl(), file, variables, &[flags, &["ls"]].concat());

    write(format!("\u{feff}client\r\n{{\r\n servers = {address};\r\n comand_timeout = 9;\r\n}}"));
    let warning =
        "line 4: unknown key 'comand_timeout' is ignored; did you mean 'command_timeout'?";
    expect(ls(&[], &[]), 0, warning);
    // One server alone is degraded.
    expect(run(bbadm(), file, &[], &["cluster", "status"]), 3, warning);
    expect(run(bbadm(), file, &[], &["cluster", "join", &format!(" {address} ")]), 0, warning);
    expect(run(bbctl(), &cluster.server_file("bb.conf"), &[], &["ls"]), 0, "");

    write("client { servers: 127.0.0.1:1; init_timeout: 1; }".into());
    expect(ls(&[], &[]), 1, "cannot connect to 127.0.0.1:1");
    expect(ls(&[("BB_SERVERS", address)], &["--timeout", "60"]), 0, "");
    expect(ls(&[("BB_SERVERS", "127.0.0.1:1")], &["--timeout", "60", "--server", address]), 0, "");

    write("client {".into());
    expect(ls(&[], &[]), 1, "no closing brace");
    expect(ls(&[], &["--server", address]), 1, "no closing brace");
    write("[client]\nencryption = 'required'\ncomand_timeout = 60".into());
    expect(ls(&[], &["--server", address]), 1, "unknown key 'comand_timeout'");

    write(format!("client {{ servers: {address}; net_if: absent0-tcp; }}"));
    expect(ls(&[], &[]), 1, "\"absent0\" does not exist");
    expect(ls(&[], &["--net-if", "lo-TCP"]), 0, "");

    write(format!("client {{ servers: {address}; auth: key; key_file: cluster.key; }}"));
    expect(ls(&[], &[]), 1, "method \"munge\"");
    expect(run(bbadm(), file, &[], &["cluster", "status"]), 1, "method \"munge\"");
}

#[test]
fn real_tools_reject_an_impossible_address_without_waiting() {
    let cluster = TestCluster::started(single(256));
    let file = &cluster.path("ime.conf");
    fs::write(file, "client { command_timeout: 30; }").expect("written");
    let list = format!("{MISSING_HOST}, {}", cluster.address());
    for (program, command) in [(bbctl(), ["ls", "/"]), (bbadm(), ["data", "list"])] {
        let with = |list| run(program, file, &[], &[&["--server", list], &command[..]].concat());
        expect(with("127.0.0.1:99999"), 2, "not a number from 1 to 65535");
        expect(with(MISSING_HOST), 1, "host '::1%no-such-if' does not exist");
        expect(with(&list), 0, "skipping server [::1%no-such-if]:7400");
        expect(run(program, file, &[("BB_SERVERS", "127.0.0.256")], &command), 1, "BB_SERVERS: ");
        expect(run(program, Path::new("/dev/zero"), &[], &command), 1, "larger than 1 MiB");
    }
    let servers = [("BB_SERVERS", cluster.address())];
    let join = |node| run(bbadm(), file, &servers, &["--timeout", "1", "cluster", "join", node]);
    expect(join("127.0.0.1:x"), 2, "not a number from 1 to 65535");
    expect(join(MISSING_HOST), 1, "does not exist");
    expect(join("::1"), 3, "[::1]:7400 has not joined");
}

#[test]
fn real_bbctl_writes_with_the_configured_geometry() {
    let cluster = TestCluster::started(single(256));
    let file = &cluster.path("ime.conf");
    let text = format!("def_pgeom: 1 + 2;\nclient {{ servers: {}; }}", cluster.address());
    fs::write(file, text).expect("written");
    fs::write(cluster.path("source"), bytes(1, 4 << 20)).expect("written");
    expect(run(bbctl(), file, &[], &["cp", "source", "bb:/copy"]), 0, "");
    // The cluster's own 2+1 would use 6 MiB.
    cluster.wait("three copies are stored", 10, |status| {
        let devices = status["nodes"][0]["devices"].as_array().into_iter().flatten();
        devices.filter_map(|device| device["used_bytes"].as_u64()).sum::<u64>() >= 12 << 20
    });
}

#[test]
fn real_tools_authenticate_through_the_configured_munge_socket() {
    let munged = match Munged::start("settings") {
        Ok(munged) => munged,
        Err(missing) => return not_run(&missing),
    };
    let tables = munged.section("cluster.key");
    let cluster = TestCluster::started(spec(vec![ServerSpec { tables, ..server(4, 256) }]));
    let (file, socket) = (&cluster.path("ime.conf"), munged.socket());
    let (address, socket) = (cluster.address(), socket.display());
    let text = format!("client {{ servers: {address}; auth: Munge; munge_socket: {socket}; }}");
    fs::write(file, text).expect("written");
    expect(run(bbctl(), file, &[], &["--timeout", "30", "ls"]), 0, "");
    expect(run(bbadm(), file, &[], &["cluster", "status"]), 3, "");
}

#[test]
fn default_options_claim_the_identity_of_the_caller() {
    if !is_root() {
        return not_run("acting as another user needs root");
    }
    // These calls change the identity of one thread only.
    let as_user = || {
        rustix::thread::set_thread_groups(&[Gid::from_raw(7)]).expect("groups");
        rustix::thread::set_thread_gid(Gid::from_raw(4243)).expect("a group");
        rustix::thread::set_thread_uid(Uid::from_raw(4242)).expect("a user");
        ClientOptions::default().credentials
    };
    let claimed = std::thread::scope(|scope| scope.spawn(as_user).join()).expect("no panic");
    assert_eq!((claimed.uid, claimed.gid, claimed.groups), (4242, 4243, vec![7]));
}

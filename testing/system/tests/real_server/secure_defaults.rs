//! What servers and clients accept without settings, and what a running client survives. See
//! docs/security.md.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::process::{Command, Output};

use bb_testkit::{Auth, ClusterSpec, Munge, Process, clock, free_addresses, tie_to_parent};
use bb_transport::auth::{ClusterKey, LibMunge, MungeError, Munged};
use futures_util::FutureExt;

use crate::support::cluster::{server, single, spec};
use crate::support::programs::preloaded;
use crate::support::{TestCluster, bbctl, bbd, bytes, read, write};

const USER: u32 = 4242;

fn text_of(output: &Output) -> String {
    String::from_utf8_lossy(&[&*output.stdout, &*output.stderr].concat()).into_owned()
}

#[track_caller]
fn assert_fails(command: &mut Command, reason: &str) {
    let output = command.output().expect("starts");
    assert!(!output.status.success() && text_of(&output).contains(reason), "{output:?}");
}

#[track_caller]
fn assert_succeeds(command: &mut Command) -> String {
    let output = command.output().expect("starts");
    assert!(output.status.success(), "{output:?}");
    text_of(&output)
}

fn edit_config(cluster: &TestCluster, index: usize, old: &str, new: &str) {
    let path = cluster.servers[index].config();
    let text = fs::read_to_string(&path).expect("reads");
    assert!(text.contains(old), "{text}");
    fs::write(&path, text.replace(old, new)).expect("writes");
}

#[test]
fn real_server_of_root_uses_munge_or_refuses_to_start() {
    let mut cluster = TestCluster::unformatted(single(64));
    edit_config(&cluster, 0, "method = \"munge\"\n", "");
    cluster.format(0);
    cluster.start(0);
    cluster.wait("a status", 60, |_| true);
    let connections = &cluster.status()["nodes"][0]["connections"];
    assert!(connections["encrypted"].as_u64() > Some(0) && connections["unencrypted"] == 0);
    assert_succeeds(cluster.bbctl_command(&["ls", "/"]).env("BB_AUTH", "munge"));
    assert_fails(cluster.bbctl_command(&["ls", "/"]).env("BB_ENCRYPTION", "off"), "requires");
    cluster.stop(0);

    edit_config(&cluster, 0, "munge_socket = \"", "munge_socket = \"/absent");
    for command in ["run", "check"] {
        assert_fails(&mut cluster.bbd(&[command]), "install and start it");
    }
}

#[test]
fn real_server_of_a_user_creates_a_key_and_admits_only_its_holder() {
    let home = tempfile::tempdir().unwrap();
    fs::set_permissions(home.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let address = free_addresses(1).unwrap().remove(0);
    let config = home.path().join("bb.conf");
    let text = format!(
        "[node]\nlisten = '{address}'\nbuffers = '64MiB'\n[log]\npath = 'log'\nsize = '64MiB'\n\
         [[device]]\npath = 'device'\nsize = '64MiB'\n[bfs]\npath = 'bfs'\n\
         [cluster]\ngeometry = '1+0'\npartitions = 4\n"
    );
    fs::write(&config, text).unwrap();
    fs::create_dir(home.path().join("bfs")).unwrap();
    for path in [home.path(), &home.path().join("bfs")] {
        chown(path, Some(USER), Some(USER)).unwrap();
    }
    // The user may be unable to enter the build directory.
    fs::copy(bbd(), home.path().join("bbd")).unwrap();
    fs::copy(bbctl(), home.path().join("bbctl")).unwrap();
    let run_as = |uid, program| {
        let mut command = Command::new(home.path().join(program));
        command.uid(uid).gid(uid).env("IM_CLIENT_CFG_FILE", &config).current_dir(home.path());
        command
    };
    assert_succeeds(run_as(USER, "bbd").args(["--config", "bb.conf", "format", "--sparse"]));
    assert!(home.path().join("cluster.key").exists());
    let mut run = run_as(USER, "bbd");
    let _server = Process::spawn(tie_to_parent(run.args(["--config", "bb.conf", "run"])), "bbd");
    assert_succeeds(run_as(USER, "bbctl").args(["--timeout", "60", "mkdir", "bb:/own"]));
    assert_fails(run_as(USER + 1, "bbctl").args(["ls", "bb:/"]), "only the cluster's owner");
}

#[test]
fn real_client_sends_nothing_to_a_server_that_it_cannot_identify() {
    let cluster = TestCluster::started(single(64));
    let pinned = cluster.path("server.pub");
    fs::write(&pinned, assert_succeeds(&mut cluster.bbd(&["public-key"]))).unwrap();
    let create = |cluster: &TestCluster| cluster.bbctl_command(&["mkdir", "/private"]);
    assert_succeeds(create(&cluster).env("BB_SERVER_KEY_FILE", &pinned));

    // Root runs this server with the same munge key.
    let impostor = TestCluster::started(single(64));
    assert_fails(create(&impostor).env("BB_SERVER_KEY_FILE", &pinned), "not have the cluster key");
    assert!(!impostor.bfs().join("private").exists());

    let open = TestCluster::started(ClusterSpec { auth: Auth::None, ..single(64) });
    assert_fails(create(&open).env_remove("BB_AUTH"), "BB_AUTH=none");
    assert!(!open.bfs().join("private").exists());
    assert_succeeds(create(&open).env("BB_AUTH", "none"));
}

#[test]
fn real_running_client_follows_a_new_key_but_never_to_less_security() {
    let mut cluster = TestCluster::started(single(64));
    let pinned = cluster.path("server.pub");
    let publish = |cluster: &TestCluster| {
        fs::write(&pinned, assert_succeeds(&mut cluster.bbd(&["public-key"]))).unwrap();
    };
    publish(&cluster);
    let strict = cluster.configured_client(&[("server_key_file", pinned.to_str().unwrap())], 60);
    let lenient = cluster.configured_client(&[("auth", "none")], 3);
    cluster.stop(0);
    fs::remove_file(cluster.path("cluster.key")).unwrap();
    ClusterKey::create(&cluster.path("cluster.key")).unwrap();
    publish(&cluster);
    cluster.start(0);
    write(&strict, "/after-the-change", b"data").unwrap();

    cluster.stop(0);
    edit_config(&cluster, 0, "[auth]\n", "[auth]\nencryption = 'off'\n");
    cluster.start(0);
    write(&cluster.configured_client(&[("auth", "none")], 60), "/of-a-new-client", b"data")
        .unwrap();
    write(&lenient, "/unencrypted", b"data").unwrap_err();

    let unencrypted = cluster.configured_client(&[("auth", "none")], 3);
    cluster.stop(0);
    cluster.set_auth(Auth::None).unwrap();
    cluster.start(0);
    write(&cluster.configured_client(&[("auth", "none")], 60), "/of-a-new-client", b"data")
        .unwrap();
    write(&unencrypted, "/unauthenticated", b"data").unwrap_err();
    assert!(["unencrypted", "unauthenticated"].iter().all(|it| !cluster.bfs().join(it).exists()));
    cluster.stop(0);
    cluster.set_auth(Auth::Munge).unwrap();
    cluster.start(0);
}

#[test]
fn real_open_files_keep_their_writes_while_one_server_refuses_the_client() {
    let mut cluster = TestCluster::started(spec(vec![server(1, 256); 4]));
    cluster.wait_until_balanced(60).unwrap();
    let client = cluster.client(90);
    let data = bytes(1, 200_000);
    let (first, last) = data.split_at(100_000);
    let paths: Vec<String> = (0..16).map(|number| format!("/{number}")).collect();
    let open = |path: &String| client.open(path.as_bytes(), libc::O_WRONLY | libc::O_CREAT, 0o644);
    let files: Vec<_> = paths.iter().map(|path| open(path).unwrap()).collect();
    for file in &files {
        file.pwrite(first, 0).and_then(|_| file.fsync()).unwrap();
    }
    let foreign = Munge::start("foreign").unwrap();
    cluster.kill(3);
    let socket = format!("munge_socket = '{}'\n#", foreign.socket().display());
    edit_config(&cluster, 3, "munge_socket", &socket);
    cluster.spawn(3);
    let has_refused = || Ok(cluster.log(3).contains("Invalid credential"));
    clock::wait("a refused peer", 60, has_refused).unwrap();
    for file in files {
        file.pwrite(last, first.len() as u64).unwrap();
        file.close().unwrap();
    }
    assert!(paths.iter().all(|path| read(&client, path) == data));
}

/// The library closes its session after the C library has run the destructors of the process.
#[test]
fn real_program_can_connect_while_it_exits() {
    let cluster = TestCluster::started(spec(vec![server(1, 64); 3]));
    let mount_point = cluster.path("absent");
    let script = "for n in $(seq 20); do echo $n >$0/$n; cat $0/$n; done";
    let mut shell = preloaded(&cluster, &mount_point);
    let output = assert_succeeds(shell.args(["bash", "-ec", script]).arg(&mount_point));
    assert_eq!(output.lines().count(), 20, "{output}");
}

/// A wrong clock yields the same kind of error, but a test cannot set the clock of one process.
#[test]
fn real_replayed_credential_is_a_refusal_that_can_pass() {
    let munge = Munge::start("replay").unwrap();
    let munged = LibMunge::inline(Some(munge.socket()));
    let credential = munged.encode(b"payload".to_vec()).now_or_never().unwrap().unwrap();
    let decode = || munged.decode(credential.clone()).now_or_never().unwrap();
    decode().unwrap();
    assert!(matches!(decode(), Err(MungeError::Unavailable(why)) if why.contains("clocks")));
}

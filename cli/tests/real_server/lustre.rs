//! Servers on a local file system that `lustre_shim.c` and strace make look like Lustre.

use std::fs;
use std::path::Path;
use std::process::Command;

use bb_testkit::LocalCluster;
use bb_testkit::clock::wait;

use crate::support::cluster::{server, single, spec};
use crate::support::{TestCluster, bytes, read, write};

/// Compiles the shim, and returns the command prefix that preloads it.
fn preload(cluster: &TestCluster) -> Vec<String> {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/real_server/lustre_shim.c");
    let library = cluster.directory().join("lustre_shim.so");
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", "-Wall", "-Werror", "-o"]).arg(&library).arg(source).arg("-ldl");
    assert!(cc.status().expect("the compiler starts").success());
    vec!["env".to_owned(), format!("LD_PRELOAD={}", library.display())]
}

#[test]
fn invariant_8_names_and_removals_are_committed_on_every_lustre_mdt() {
    let mut cluster = TestCluster::formatted(single(64));
    let trace = cluster.directory().join("trace");
    // The server calls fstatfs without libc, so strace supplies Lustre's magic number. `-D` keeps
    // the server's process id.
    let strace = "strace -D -f -y -qq --seccomp-bpf -e trace=fstatfs,fsync,syncfs \
                  -e inject=fstatfs:poke_exit=@arg2=d00bd00b00000000 -o";
    let mut wrapper: Vec<String> = strace.split_whitespace().map(str::to_owned).collect();
    wrapper.push(trace.display().to_string());
    wrapper.extend(preload(&cluster));
    cluster.servers[0].spec.run_wrapper = wrapper;
    cluster.start(0);
    let calls = |text: &str| fs::read_to_string(&trace).expect("a trace").matches(text).count();
    let barriers = || [calls(":VOLATILE:0000:"), calls(":VOLATILE:0002:")];

    let client = cluster.client(30);
    client.mkdir(b"/directory", 0o755).expect("creates the directory");
    write(&client, "/directory/file", &bytes(1, 50_000)).expect("writes");
    assert_eq!(barriers(), [1, 1], "the close has waited for one barrier");

    client.unlink(b"/directory/file").expect("unlinks");
    wait("a barrier for the removal", 30, || Ok(barriers() == [2, 2])).expect("it runs");
    assert_eq!((calls("/directory>"), calls("syncfs(")), (0, 0), "these have no effect on Lustre");
}

#[test]
fn invariant_10_join_and_start_are_refused_with_node_local_locks() {
    let mut cluster = TestCluster::unformatted(spec(vec![server(4, 64); 3]));
    cluster.format(0);
    cluster.start(0);
    cluster.format(1);
    let local_locks = [preload(&cluster), vec!["LOCALFLOCK=1".to_owned()]].concat();
    cluster.servers[1].spec.wrapper.clone_from(&local_locks);
    cluster.servers[2].spec.wrapper = local_locks;

    cluster.spawn(1);
    let join = LocalCluster::format(&cluster, 2..3).expect_err("the join is refused");
    let start = cluster.servers[1].wait_for_exit(60).expect("the start is refused");
    assert_eq!(start.code(), Some(3));
    for message in [join, cluster.log(1)] {
        for part in
            ["node 1", "`flock` instead of `localflock`", "tuneUseGlobalFileLocks", "nolock"]
        {
            assert!(message.contains(part), "{message}");
        }
    }
    assert_eq!(cluster.status()["nodes"].as_array().map(Vec::len), Some(2), "it has not joined");

    cluster.servers[1].spec.wrapper.clear();
    cluster.start(1);
}

#[test]
fn invariant_10_single_server_runs_with_node_local_locks_and_restores_its_lock_file() {
    let mut cluster = TestCluster::formatted(single(64));
    cluster.servers[0].spec.wrapper = [preload(&cluster), vec!["LOCALFLOCK=1".to_owned()]].concat();
    cluster.start(0);
    let data = bytes(2, 50_000);
    write(&cluster.client(30), "/file", &data).expect("writes");
    cluster.kill(0);
    cluster.start(0);
    assert!(read(&cluster.client(30), "/file") == data);

    let lock_file = cluster.bfs().join(".burstbay/lock.1.2");
    fs::remove_file(&lock_file).expect("the lock file exists");
    wait("a new lock file", 30, || Ok(lock_file.exists())).expect("the server renews its lock");
}

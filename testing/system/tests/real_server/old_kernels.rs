//! Servers on kernels that lack or forbid `io_uring` and other recent system calls.

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::os::unix::process::CommandExt;

use bb_testkit::{CallFilter, ClusterSpec, Kernel, ServerSpec};
use serde_json::{Value, json};

use crate::bbd_json::last_line;
use crate::second_cluster::{assert_exit, small};
use crate::support::cluster::{server, spec};
use crate::support::mount::{TestMount, can_mount, output_of};
use crate::support::{TestCluster, bytes, read, write};

fn choose_driver(cluster: &TestCluster, driver: &str) {
    let path = cluster.servers[0].config();
    let text = fs::read_to_string(&path).expect("reads");
    fs::write(path, text.replace("[node]", &format!("[node]\nio_driver = {driver}")))
        .expect("writes");
}

fn kernel_report(cluster: &TestCluster) -> Value {
    last_line(&cluster.bbd(&["check", "--json"]).output().expect("bbd starts"), 0)["kernel"].take()
}

fn sharded(kernel: Kernel) -> ClusterSpec {
    let server = ServerSpec { reactors: Some(2), ..server(3, 64).with_shards(2) };
    // Until the test syncs, only the devices and the log may have the data.
    ClusterSpec { kernel, automatic: false, ..spec(vec![server]) }
}

#[test]
fn real_server_on_linux_4_18_keeps_acknowledged_data_and_syncs_it() {
    let mut cluster = TestCluster::started(sharded(Kernel::Rhel8));
    let log = cluster.log(0);
    assert!(log.contains("I/O driver: epoll") && log.contains("openat2 is missing"), "{log}");
    let report = kernel_report(&cluster);
    assert_eq!((&report["io_driver"], &report["openat2"]), (&json!("epoll"), &json!(false)));

    let files = [("/d/large", bytes(1, 5 << 20)), ("/d/inline", bytes(2, 900))];
    let client = cluster.client(60);
    client.mkdir(b"/d", 0o755).expect("mkdir");
    files.iter().for_each(|(path, data)| write(&client, path, data).expect("writes"));
    symlink("../..", cluster.path("bfs/d/out")).expect("links");
    write(&client, "/d/out/escaped", b"x").expect_err("the link leaves the tree");
    assert!(!cluster.path("escaped").exists());
    client.disconnect().expect("disconnects");

    cluster.kill(0);
    cluster.start(0);
    let client = cluster.client(60);
    for (path, data) in &files {
        assert!(read(&client, path) == *data, "{path}");
        cluster.bbctl_ok(&["sync", path]);
        assert!(fs::read(cluster.path(&format!("bfs{path}"))).expect("reads") == *data, "{path}");
    }
    client.disconnect().expect("disconnects");
    cluster.stop(0);
    for command in ["log-inspect", "take-over", "adopt"] {
        assert_exit(&cluster.bbd(&[command]).output().expect("bbd starts"), 0, &[]);
    }
}

#[test]
fn real_mount_on_linux_4_18_serves_an_ordinary_user() {
    if !can_mount() {
        return;
    }
    let cluster = TestCluster::started(ClusterSpec { kernel: Kernel::Rhel8, ..small(1) });
    let mount = TestMount::on_old_kernel(&cluster, &[]);
    output_of(&mut mount.shell("mkdir -m 777 d; install -m 600 /dev/null d/closed"));
    let script = "cd d; echo a > f; sync f; touch -d @7 f; test -w f; test ! -r closed; cat f";
    assert_eq!(output_of(mount.shell(script).uid(4242).gid(4242)), "a\n");
    cluster.bbctl_ok(&["sync", "/d/f"]);
    let found = fs::metadata(cluster.path("bfs/d/f")).expect("exists");
    assert_eq!((found.uid(), found.mtime(), found.len()), (4242, 7, 2));
}

#[test]
fn real_site_can_choose_epoll_for_all_reactors() {
    let mut cluster = TestCluster::formatted(sharded(Kernel::Host));
    assert_eq!(kernel_report(&cluster)["io_driver"], "io_uring");
    choose_driver(&cluster, "'Epoll'");
    assert_eq!(kernel_report(&cluster)["cause"], "configured");
    cluster.start(0);
    let descriptors = fs::read_dir(format!("/proc/{}/fd", cluster.pid())).expect("lists");
    let targets: Vec<_> = descriptors.flatten().flat_map(|fd| fs::read_link(fd.path())).collect();
    let count = |name: &str| targets.iter().filter(|target| target.ends_with(name)).count();
    // Each reactor has one, and so does the guard of the lock files.
    assert_eq!((count("anon_inode:[io_uring]"), count("anon_inode:[eventpoll]")), (0, 3));
}

#[test]
fn real_bbd_check_explains_a_fallback_and_rejects_an_unknown_driver() {
    let cluster = TestCluster::unformatted(ClusterSpec { kernel: Kernel::Rhel9, ..small(1) });
    let text = output_of(&mut cluster.bbd(&["check"]));
    assert!(text.contains("epoll, because a seccomp filter") && text.contains("latency"), "{text}");
    choose_driver(&cluster, "'aio'");
    let output = cluster.bbd(&["check"]).output().expect("bbd starts");
    assert_exit(&output, 2, &["io_driver must be", "epoll"]);
}

#[test]
fn real_bbd_that_requires_io_uring_names_the_kernel_and_the_cause() {
    let cluster = TestCluster::unformatted(ClusterSpec { kernel: Kernel::Host, ..small(1) });
    choose_driver(&cluster, "'io_uring'");
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").expect("reads");
    for (call, errno, name) in [
        (libc::SYS_io_uring_setup, libc::EPERM, "EPERM"),
        (libc::SYS_io_uring_setup, libc::ENOSYS, "ENOSYS"),
        (libc::SYS_io_uring_enter, libc::EPERM, "EPERM"),
    ] {
        for command in ["run", "format", "check", "take-over", "log-inspect"] {
            let mut bbd = cluster.bbd(&[command, "--json"]);
            let output =
                CallFilter::forbidding(call, errno).apply(&mut bbd).output().expect("bbd starts");
            assert_exit(&output, 1, &["io_uring from Linux 6.1", release.trim(), "seccomp"]);
            assert_eq!(last_line(&output, 1)["error"]["errno"], name);
        }
    }
    assert!(!cluster.server_file("log").exists());
}

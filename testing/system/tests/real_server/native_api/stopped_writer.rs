//! The readers of a preloaded program never cost a stopped writer its data, and the logs name both
//! the file and the writer.

use std::fs;
use std::path::Path;
use std::process::{Child, Command};

use bb_testkit::clock::wait;
use bb_testkit::tie_to_parent;
use rustix::process::{Pid, Signal, kill_process};

use crate::support::cluster::single;
use crate::support::mount::{TestMount, can_mount, output_of, public_directory};
use crate::support::programs::preloaded;
use crate::support::{TestCluster, is_root, not_run, read};

const WRITER: &str = r"
import os, signal, sys
os.chdir(sys.argv[1])
os.chmod('.', 0o777)
files = []
for name in sys.argv[2:]:
    files.append(os.open(name, os.O_WRONLY | os.O_CREAT, 0o200 if 'unreadable' in name else 0o644))
    os.fchown(files[-1], 4242, 4242)
    os.write(files[-1], b'first')
    os.fsync(files[-1])
for file in files:
    os.write(file, b'second')
signal.raise_signal(signal.SIGSTOP)
for file in files:
    os.close(file)
";

/// Each access runs in a process of its own, and may fail. The raw calls reach the mount.
const READERS: &str = r"
import ctypes, mmap, os, platform, sys
os.chdir(sys.argv[1])
OPENAT, LINKAT, RENAMEAT2 = {'x86_64': (257, 265, 316), 'aarch64': (56, 37, 276)}[platform.machine()]
raw, CWD = ctypes.CDLL(None).syscall, ctypes.c_long(-100)
def new_name(number, old, new):
    os.setuid(4242)
    raw(number, CWD, old, CWD, new, 0)
accesses = [
    lambda: os.read(os.open('read', os.O_RDONLY), 99),
    lambda: mmap.mmap(os.open('read', os.O_RDONLY), 5, prot=mmap.PROT_READ)[0],
    lambda: os.read(raw(OPENAT, CWD, b'read', os.O_RDONLY), 99),
    lambda: new_name(LINKAT, b'read', b'linked'),
    lambda: new_name(LINKAT, b'unreadable', b'also-unreadable'),
    lambda: new_name(RENAMEAT2, b'old-unreadable', b'renamed'),
]
for access in accesses:
    if os.fork() == 0:
        try:
            access()
        finally:
            os._exit(0)
for _ in accesses:
    os.wait()
";

fn python(cluster: &TestCluster, root: &Path, script: &str) -> Command {
    let mut command = preloaded(cluster, root);
    command.args(["/usr/bin/python3", "-c", script]).arg(root);
    command
}

/// Starts a writer of the files `names`, and waits until it has stopped itself.
fn stopped_writer(cluster: &TestCluster, root: &Path, names: &[&str]) -> Child {
    let writer = tie_to_parent(python(cluster, root, WRITER).args(names)).spawn().expect("starts");
    let status = format!("/proc/{}/status", writer.id());
    let is_stopped = || Ok(fs::read_to_string(&status).is_ok_and(|it| it.contains("(stopped)")));
    wait("the writer's stop", 60, is_stopped).expect("it stops");
    writer
}

#[test]
fn real_preloaded_readers_break_no_claim_of_a_stopped_writer() {
    if !can_mount() {
        return;
    }
    let cluster = TestCluster::started(single(64));
    let mount = TestMount::new(&cluster, &[]);
    let mut writer =
        stopped_writer(&cluster, mount.path(), &["read", "unreadable", "old-unreadable"]);
    output_of(python(&cluster, mount.path(), READERS).current_dir(mount.directory.path()));
    kill_process(Pid::from_child(&writer), Signal::CONT).expect("is sent");
    assert!(writer.wait().expect("ends").success(), "{}", cluster.log(0));
    let client = cluster.client(60);
    for path in ["/read", "/also-unreadable", "/renamed"] {
        assert_eq!(read(&client, path), b"firstsecond", "{path}");
    }
    let message = format!("cannot read '/read': process {} ", writer.id());
    assert!(mount.log().contains(&message), "{}", mount.log());
}

#[test]
fn real_server_names_the_process_whose_claims_it_breaks() {
    if !is_root() {
        return not_run("acting as another user needs root");
    }
    let cluster = TestCluster::started(single(64));
    let mut writer = stopped_writer(&cluster, &cluster.path("absent"), &["f"]);
    cluster.client(60).truncate(b"/f", 0).expect("truncates");
    let process = format!("process {} ", writer.id());
    let is_break = |line: &str| line.contains("broke the claims") && line.contains(&process);
    let logged = wait("the message", 10, || Ok(cluster.log(0).lines().any(is_break)));
    writer.kill().and_then(|()| writer.wait()).expect("is killed");
    assert!(logged.is_ok(), "{}", cluster.log(0));
}

/// The library's root is the backing directory, so it syncs a program before the kernel loads it.
#[test]
fn real_unreadable_program_is_not_opened_for_writing_in_order_to_run_it() {
    const SCRIPT: &str = r#"
        cp "$LD_PRELOAD" "$PUBLIC"; export LD_PRELOAD=$PUBLIC/libbb_preload.so
        program=$BB_FUSE_MOUNT/program
        if [[ $1 == new ]]; then cp /bin/echo "$program"; chown 4242 "$program"; chmod 311 "$program"; fi
        IM_CLIENT_CFG_FILE=/dev/null setpriv --reuid 4242 --regid 4242 --clear-groups \
            bash -c '"$0" started' "$program" 2>&1 || true
    "#;
    if !is_root() {
        return not_run("acting as another user needs root");
    }
    let cluster = TestCluster::started(single(64));
    let (public, root) = (public_directory(), public_directory());
    output_of(Command::new("mount").arg("--bind").arg(cluster.bfs()).arg(root.path()));
    let run = |step| {
        let mut command = preloaded(&cluster, root.path());
        output_of(command.args(["bash", "-ec", SCRIPT, "bash", step]).env("PUBLIC", public.path()))
    };
    let unsynced = run("new");
    cluster.bbctl_ok(&["sync", "/program"]);
    let synced = run("again");
    output_of(Command::new("umount").arg(root.path()));
    assert!(unsynced.contains("use bbctl sync first"), "{unsynced}");
    assert_eq!(synced, "started\n");
}

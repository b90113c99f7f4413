//! The mount while the cluster fails.

use std::fs::{self, File};
use std::io::Write;
use std::os::fd::IntoRawFd;
use std::os::unix::fs::FileExt;

use super::{errno, locks, one_server};
use crate::support::mount::{TestMount, can_mount, output_of};
use crate::support::{TestCluster, bytes};

#[test]
fn real_mount_waits_for_a_restart_and_lets_signals_interrupt() {
    if !can_mount() {
        return;
    }
    let mut cluster = one_server();
    let (mount, other) = (TestMount::new(&cluster, &[]), TestMount::new(&cluster, &[]));
    fs::create_dir(mount.join("directory")).expect("mkdir");
    let (mut file, data) =
        (File::create(mount.join("directory/file")).expect("creates"), bytes(1, 3 << 20));
    file.write_all(&data[..100_000]).expect("writes");
    // A child would inherit the open file, and wait in its close at exec. So the server stops later.
    let script = format!(
        "cd /; kill -STOP {}
         # A fatal signal ends the wait, and so does one with a handler.
         status=0; timeout 0.2 stat {path}/directory || status=$?; test $status = 124
         /usr/bin/python3 -Ic 'import os, signal, sys
signal.signal(signal.SIGALRM, lambda *_: sys.exit(0))
signal.alarm(1)
os.mkdir(\"{path}/never\")
sys.exit(1)'",
        cluster.pid(),
        path = mount.path().display(),
    );
    output_of(&mut mount.shell(&script));
    cluster.kill(0);
    cluster.start(0);
    file.write_all(&data[100_000..]).expect("writes");
    file.sync_all().expect("syncs");
    assert!(fs::read(other.join("directory/file")).expect("reads") == data);
    killed_writer_does_not_wait(&mut cluster, &mount);
}

/// A process that a signal kills closes its files. That must not wait for the cluster.
fn killed_writer_does_not_wait(cluster: &mut TestCluster, mount: &TestMount) {
    let program = format!(
        "import os; fd = os.open('late', os.O_WRONLY | os.O_CREAT); os.write(fd, b'text'); os.kill({}, 19); os.kill(os.getpid(), 9)",
        cluster.pid()
    );
    let mut python = std::process::Command::new("/usr/bin/python3");
    assert!(
        !python
            .args(["-Ic", &program])
            .current_dir(mount.path())
            .status()
            .expect("starts")
            .success()
    );
    cluster.resume(0);
    assert_eq!(output_of(&mut mount.shell("cat late")), "text");
}

#[test]
fn real_mount_reports_delayed_write_errors_at_fsync_and_close() {
    if !can_mount() {
        return;
    }
    let mut cluster = one_server();
    let mount = TestMount::new(&cluster, &["-o", "command_timeout=1,rpc_client_timeout=1"]);
    std::fs::create_dir(mount.join("d")).expect("creates");
    let files =
        ["d/synced", "d/closed"].map(|name| File::create(mount.join(name)).expect("creates"));
    cluster.kill(0);
    files.iter().for_each(|file| file.write_all_at(b"lost", 0).expect("the write is buffered"));
    let [synced, closed] = files;
    assert_eq!(errno(synced.sync_all()), libc::ETIMEDOUT);
    // SAFETY: the descriptor has no other owner.
    assert_eq!(unsafe { libc::close(closed.into_raw_fd()) }, -1);
    let log = mount.log();
    let reports = log.lines().filter(|line| line.contains("write-back failed"));
    assert_eq!(reports.filter(|line| line.contains("path=synced")).count(), 1, "{log}");
}

#[test]
#[ignore = "waits for a grace period and a session lease"]
fn real_long_locks_survive_a_failover_and_end_with_their_client() {
    use libc::{F_SETLK, F_SETLKW, F_WRLCK};
    if !can_mount() {
        return;
    }
    let mut cluster = TestCluster::balanced(4, "2+1", None);
    let (holder, other) = (TestMount::new(&cluster, &[]), TestMount::new(&cluster, &[]));
    // Enough files that the killed server has the locks of some.
    let open_all =
        |mount| (0..24).map(|number| locks::open(mount, &number.to_string())).collect::<Vec<_>>();
    let (held, wanted) = (open_all(&holder), open_all(&other));
    held.iter().for_each(|file| _ = locks::fcntl(file, F_SETLK, F_WRLCK, 0, 0).expect("locks"));
    cluster.kill(1);
    cluster.wait_until_failed_over(1, 60);
    for file in &wanted {
        assert_eq!(errno(locks::fcntl(file, F_SETLK, F_WRLCK, 0, 0)), libc::EAGAIN);
    }
    held.iter().for_each(|file| file.sync_all().expect("no lock was lost"));
    let pid = rustix::process::Pid::from_raw(holder.pid().cast_signed()).expect("a pid");
    rustix::process::kill_process(pid, rustix::process::Signal::KILL).expect("kills");
    wanted.iter().for_each(|file| _ = locks::fcntl(file, F_SETLKW, F_WRLCK, 0, 0).expect("locks"));
}

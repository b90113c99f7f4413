//! The mount as a systemd service. The test takes systemd's part.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use bb_testkit::{Mount, clock};
use rustix::process::{Pid, Signal, kill_process};

use super::{errno, one_server};
use crate::support::mount::{TestMount, bbfs, can_mount, output_of, public_directory};

fn signal(mount: &Mount, signal: Signal) {
    let pid = Pid::from_raw(mount.pid().cast_signed()).expect("a pid");
    kill_process(pid, signal).expect("bbfs runs");
}

fn is_mounted(path: &Path) -> bool {
    let table = fs::read_to_string("/proc/self/mountinfo").expect("the mount table");
    table.contains(&format!(" {} ", path.display()))
}

#[test]
fn real_mount_notifies_systemd_pings_during_an_outage_and_stops_while_in_use() {
    if !can_mount() {
        return;
    }
    let (mut cluster, directory) = (one_server(), public_directory());
    let socket_path = directory.path().join("notify");
    let socket = UnixDatagram::bind(&socket_path).expect("a socket");
    socket.set_read_timeout(Some(Duration::from_secs(60))).expect("a timeout");
    let expect = |wanted: &str| {
        let mut message = [0; 512];
        while {
            let len = socket.recv(&mut message).expect(wanted);
            !message[..len].starts_with(wanted.as_bytes())
        } {}
    };
    bbfs();
    let mut command = cluster.client_command("bbfs");
    command.env("NOTIFY_SOCKET", &socket_path).env("WATCHDOG_USEC", "400000");
    command.arg("--stop-timeout=3");
    let mount = Mount::start_with(&mut command, &cluster, &directory.path().join("m"));
    let mount = mount.expect("mounts");
    expect("EXTEND_TIMEOUT_USEC=");
    expect("READY=1");
    let mut file = File::create(mount.path().join("open")).expect("a file");

    cluster.servers[0].pause().expect("pauses");
    // Only pings from now on count.
    socket.set_nonblocking(true).expect("a flag");
    while socket.recv(&mut [0]).is_ok() {}
    socket.set_nonblocking(false).expect("a flag");
    (0..5).for_each(|_| expect("WATCHDOG=1"));
    cluster.servers[0].resume().expect("resumes");
    drop(socket);

    signal(&mount, Signal::TERM);
    clock::wait("the unmount", 60, || Ok(!is_mounted(mount.path()))).expect("detached");
    file.write_all(b"late").expect("the open file still works");
    mount.unmount().expect("bbfs exits although the file is open");
    let again = TestMount::new(&cluster, &[]);
    assert_eq!(fs::read(again.join("open")).expect("the file"), b"late");
}

#[test]
fn real_mount_clean_up_detaches_only_a_dead_mount() {
    if !can_mount() {
        return;
    }
    let cluster = one_server();
    let mount = TestMount::new(&cluster, &[]);
    let clean_up = |path: &Path| output_of(Command::new(bbfs()).arg("--clean-up").arg(path));
    clean_up(mount.path());
    clean_up(&mount.directory.path().join("missing"));
    assert!(is_mounted(mount.path()));

    signal(&mount, Signal::KILL);
    let is_dead = || Ok(rustix::fs::statfs(mount.path()).is_err());
    clock::wait("the death of bbfs", 60, is_dead).expect("dead");
    assert_eq!(errno(fs::read_dir(mount.path())), libc::ENOTCONN);
    clean_up(mount.path());
    let device = |path: &Path| path.metadata().expect("a directory").dev();
    assert_eq!(device(mount.path()), device(mount.directory.path()));
}

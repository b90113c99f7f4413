//! Appends, mappings and copies, with and without the FUSE capabilities of Linux 6.6.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::process::Command;
use std::thread::scope;

use super::one_server;
use crate::support::TestCluster;
use crate::support::mount::{OLD_KERNEL_VARIABLE, TestMount, can_mount, output_of};

const RECORDS: usize = 150;
/// Most records span a page boundary.
const RECORD_BYTES: usize = 3_000;
/// Sends the requests of a split append, with another host's append between them.
const TORN_APPEND: &str = "
import fcntl, mmap, os
f = os.open('torn', os.O_RDWR | os.O_CREAT)
fcntl.fcntl(f, fcntl.F_SETFL, os.O_APPEND)
os.write(f, b'a' * (mmap.PAGESIZE - 1))
os.write(f, b'b')
with open(os.environ['OTHER'] + '/torn', 'ab') as other: other.write(b'c')
os.write(f, b'b')
os.close(f)";

#[test]
fn real_mount_keeps_appends_and_mappings_whole_in_both_kernel_modes() {
    if !can_mount() {
        return;
    }
    let cluster = one_server();
    let (new, old) = (TestMount::new(&cluster, &[]), TestMount::on_old_kernel(&cluster, &[]));
    // Only the old mode refuses this mapping, which proves that the mode is in effect.
    let script = "import mmap; f = open('mode', 'a+b', 0); f.write(b'x'); mmap.mmap(f.fileno(), 1)";
    let refused = python(&old, script).output().expect("runs");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("No such device"), "{refused:?}");

    readers_see_whole_appends([&new, &old], &TestMount::new(&cluster, &[]));
    for mount in [&new, &old] {
        output_of(&mut python(mount, include_str!("mappings.py")));
    }
    copy_onto_itself_is_refused(&cluster, &new);
    let script = r#"seq 9 >twice; if cp twice "$OTHER"; then exit 1; fi; seq 9 | cmp - twice"#;
    output_of(new.shell(script).env("OTHER", old.path()));
    let torn = python(&old, TORN_APPEND).env("OTHER", new.path()).output().expect("runs");
    assert!(String::from_utf8_lossy(&torn.stderr).contains("Input/output error"), "{torn:?}");
}

#[test]
#[ignore = "repeats all tests of the mount"]
fn real_long_mount_tests_pass_in_the_old_kernel_mode() {
    let mut tests = Command::new(std::env::current_exe().expect("this program"));
    tests.args(["--test-threads=1", "mount::"]).env(OLD_KERNEL_VARIABLE, "1");
    assert!(output_of(&mut tests).contains("real_mount_passes_pjdfstest"));
}

fn python(mount: &TestMount, script: &str) -> Command {
    let mut command = Command::new("python3");
    command.args(["-I", "-c", script]).current_dir(mount.path());
    command
}

fn readers_see_whole_appends(writers: [&TestMount; 2], reader: &TestMount) {
    fs::write(reader.join("log"), "").expect("creates");
    let append = |mount: &TestMount, letter: u8| {
        let mut log =
            OpenOptions::new().read(true).append(true).open(mount.join("log")).expect("opens");
        (0..RECORDS).for_each(|_| log.write_all(&[letter; RECORD_BYTES]).expect("appends"));
    };
    let mut seen = Vec::new();
    let mut read = || {
        let log = fs::read(reader.join("log")).expect("reads");
        let is_whole = |record: &[u8]| record[0] != 0 && record == [record[0]; RECORD_BYTES];
        assert_eq!(log.chunks(RECORD_BYTES).position(|record| !is_whole(record)), None);
        assert!(log.starts_with(&seen));
        seen = log;
    };
    scope(|threads| {
        let first = threads.spawn(|| append(writers[0], b'a'));
        let second = threads.spawn(|| append(writers[1], b'b'));
        while !(first.is_finished() && second.is_finished()) {
            read();
        }
    });
    read();
    assert_eq!(seen.len(), 2 * RECORDS * RECORD_BYTES);
}

fn copy_onto_itself_is_refused(cluster: &TestCluster, mount: &TestMount) {
    let script = r#"seq 1000 >"$BFS/input"; seq 5 >"$BFS/other"
        if cp "$BFS/input" . || dd if="$BFS/input" of=input; then exit 1; fi
        seq 1000 | cmp - input; seq 1000 | cmp - "$BFS/input"
        cp "$BFS/other" input 3<input; seq 5 | cmp - input
        if cp other "$BFS"; then exit 1; fi"#;
    output_of(mount.shell(script).env("BFS", cluster.bfs()));
    let log = mount.log();
    assert!(log.contains("refused to replace") && log.contains("its own backing file"), "{log}");
}

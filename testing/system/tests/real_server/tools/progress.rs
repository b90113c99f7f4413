//! Progress bars on a pseudo-terminal.

use std::fs::{self, File};
use std::io::Read;
use std::os::fd::FromRawFd;
use std::process::{Command, Stdio};
use std::ptr::{null, null_mut};

use crate::support::cluster::single;
use crate::support::{TestCluster, bytes, is_root, not_run};

const COLUMNS: u16 = 80;

/// Runs a command with a terminal as its standard error, and returns the bars that it drew.
fn frames(mut command: Command) -> Vec<String> {
    let size = libc::winsize { ws_row: 24, ws_col: COLUMNS, ws_xpixel: 0, ws_ypixel: 0 };
    let (mut master, mut slave) = (0, 0);
    // SAFETY: the pointers are to locals or may be null, and the new descriptors have no other
    // owner.
    let [mut master, slave] = unsafe {
        let opened =
            libc::openpty(&raw mut master, &raw mut slave, null_mut(), null(), &raw const size);
        assert_eq!(opened, 0);
        [File::from_raw_fd(master), File::from_raw_fd(slave)]
    };
    command.env("TERM", "xterm").stdout(Stdio::null()).stderr(slave.try_clone().expect("dup"));
    let mut child = command.spawn().expect("starts");
    // A process that another test starts can inherit the terminal, so a NUL marks the end.
    let text = std::thread::scope(|scope| {
        let reader = scope.spawn(move || {
            let (mut text, mut chunk) = (Vec::new(), [0; 4096]);
            while text.last() != Some(&0) {
                let count = master.read(&mut chunk).expect("reads");
                text.extend_from_slice(&chunk[..count]);
            }
            text
        });
        let status = child.wait().expect("exits");
        rustix::io::write(&slave, &[0]).expect("writes");
        let text = String::from_utf8(reader.join().expect("no panic")).expect("UTF-8");
        assert!(status.success(), "{text}");
        text
    });
    let text = text.replace("\x1b[2K", "");
    text.split(['\r', '\n']).filter(|line| line.contains(" [")).map(str::to_owned).collect()
}

/// Every bar must fit and show `total`, and the first must show no progress yet.
#[track_caller]
fn assert_bars(command: Command, total: &str) {
    let frames = frames(command);
    let start = |frame: &String| frame.contains(&format!(" 0 B/{total}"));
    assert!(frames.first().is_some_and(start), "{frames:#?}");
    for frame in &frames {
        assert!(frame.contains(&format!("/{total}")), "{frames:#?}");
        assert!(frame.chars().count() <= usize::from(COLUMNS), "{frame:?}");
    }
}

#[test]
fn progress_bars_know_their_total_and_fit_80_columns() {
    let cluster = TestCluster::started(single(128));
    let long = "n".repeat(200);
    let sources = ["a", "b"].map(|name| cluster.path(&format!("{name}{long}")));
    for source in &sources {
        fs::create_dir(source).expect("a directory");
        // More files than bbctl works on at once.
        for number in 0..40 {
            fs::write(source.join(format!("{number}{long}")), bytes(number, 64 << 10))
                .expect("a file");
        }
    }
    let copy = || {
        let mut command = cluster.bbctl_command(&["cp", "-r"]);
        command.args(&sources).arg("bb:/");
        command
    };
    assert_bars(copy(), "5.00 MiB");
    for operation in ["sync", "purge", "prestage"] {
        assert_bars(cluster.bbctl_command(&[operation, "-r", "/"]), "5.00 MiB");
    }
    let pins = frames(cluster.bbctl_command(&["pin", "-r", "/"]));
    assert!(pins[0].contains(" 0/80 files"), "{pins:#?}");

    if !is_root() {
        return not_run("recovering stranded files needs root");
    }
    assert_bars(copy(), "5.00 MiB");
    fs::remove_dir_all(cluster.bfs().join(format!("a{long}"))).expect("removed");
    let mut recover = cluster.client_command("bbadm");
    recover.args(["data", "recover"]).arg(cluster.path("recovered"));
    assert_bars(recover, "2.50 MiB");
}

//! The C library and the tools say what they wait for, and do not repeat warnings endlessly.

use std::fs::{self, File, OpenOptions};
use std::io::{BufRead, BufReader, Read};
use std::os::fd::FromRawFd;
use std::os::unix::fs::FileExt;
use std::process::{Child, Command, Stdio};
use std::ptr::{null, null_mut};

use bb_client::ClientOptions;
use bb_testkit::ClusterSpec;
use serde_json::{Value, json};

use crate::support::cluster::single;
use crate::support::programs::Programs;
use crate::support::{TestCluster, bytes, write};

/// A program whose standard error the test reads.
struct Watched {
    child: Child,
    errors: BufReader<File>,
}

impl Watched {
    fn on_pipe(mut command: Command) -> Self {
        let mut child =
            command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("starts");
        let errors = std::os::fd::OwnedFd::from(child.stderr.take().expect("piped"));
        Self { child, errors: BufReader::new(errors.into()) }
    }

    fn on_terminal(mut command: Command) -> Self {
        let (mut ours, mut theirs) = (0, 0);
        // SAFETY: the two pointers are to locals, and the other arguments may be null. The
        // descriptors are new, so the files own them.
        let (ours, theirs) = unsafe {
            assert_eq!(
                libc::openpty(&raw mut ours, &raw mut theirs, null_mut(), null(), null()),
                0
            );
            (File::from_raw_fd(ours), File::from_raw_fd(theirs))
        };
        command.env("TERM", "xterm").env_remove("NO_COLOR").stdout(Stdio::piped()).stderr(theirs);
        Self { child: command.spawn().expect("starts"), errors: BufReader::new(ours) }
    }

    /// Waits for the next line, which must contain all of `words`.
    #[track_caller]
    fn expect(&mut self, words: &[&str]) -> String {
        let mut line = String::new();
        self.errors.read_line(&mut line).expect("a line");
        println!("{line:?}");
        assert!(words.iter().all(|word| line.contains(word)), "{line:?}");
        line
    }

    /// Waits for the program to succeed without a further notice. Returns its standard output.
    #[track_caller]
    fn succeeds(mut self) -> String {
        let output = self.child.wait_with_output().expect("ends");
        let mut rest = Vec::new();
        // A terminal reports its end as an error.
        let _ = self.errors.read_to_end(&mut rest);
        let rest = String::from_utf8_lossy(&rest);
        assert!(output.status.success() && !rest.contains("waiting"), "{rest}");
        String::from_utf8(output.stdout).expect("UTF-8")
    }
}

/// The C program that writes 8 MiB into a new directory.
fn c_writer(programs: &Programs, directory: &str) -> Command {
    let mut command = programs.command("write");
    command.args([&programs.create_directory(directory).0, "8"]);
    command
}

fn status_text(cluster: &TestCluster, timeout_seconds: &str) -> String {
    let mut bbadm = cluster.client_command("bbadm");
    let output = bbadm.args(["cluster", "status", "--timeout", timeout_seconds]).output();
    let output = output.expect("bbadm starts");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

#[test]
fn real_full_buffer_is_named_by_writers_and_by_status() {
    // A buffer that empties itself never gets full.
    let cluster = TestCluster::started(ClusterSpec { automatic: false, ..single(64) });
    // A rebalance between the devices would make room after the first ENOSPC.
    let stopped = cluster.client_command("bbadm").args(["cluster", "rebalance", "stop"]).status();
    assert!(stopped.expect("bbadm starts").success());
    let programs = Programs::new(&cluster, 60);
    let (_, before) = cluster.code_and_status();
    assert_eq!(before["warnings"][0]["kind"], "no_spare_voter");
    assert_eq!(before["warnings"][1], json!(null));
    let (client, data) = (cluster.client(2), bytes(1, 4 << 20));
    let error = (0..100).find_map(|n| write(&client, &format!("/f{n}"), &data).err());
    assert_eq!(error.map(|error| error.errno()), Some(libc::ENOSPC));

    let source = cluster.path("source");
    fs::write(&source, &data).expect("a file");
    let source = source.to_str().expect("UTF-8");
    let log = cluster.path("client.log");
    let mut with_log = c_writer(&programs, "logged");
    with_log.env("IM_CLIENT_LOG_FILE", &log).env("IM_CLIENT_DEBUG_LEVEL", "5");
    let mut library = Watched::on_pipe(with_log);
    let mut as_json = Watched::on_pipe(cluster.bbctl_command(&["--json", "cp", source, "bb:/a"]));
    let mut with_bar = Watched::on_terminal(cluster.bbctl_command(&["cp", source, "bb:/b"]));

    let words = ["the buffer is full", "bbctl purge", "will wait up to"];
    let notice = library.expect(&words);
    assert!(as_json.expect(&words).starts_with("bbctl: warning: "));
    let line = with_bar.expect(&words);
    let (bar, _) = line.split_once("bbctl: warning: ").expect("a prefix");
    assert!(bar.contains("copy") && bar.ends_with("\x1b[2K"), "the bar is not erased: {bar:?}");

    let (code_when_full, status) = cluster.code_and_status();
    assert_eq!(code_when_full, 3);
    assert!(status["problems"].to_string().contains("writers wait for space"), "{status}");
    assert_eq!(status["warnings"][0]["kind"], "buffer_full", "{status}");
    assert!(status_text(&cluster, "30").contains("\n! warning: the buffer is full"));

    let files: Vec<String> = (0..15).map(|n| format!("/f{n}")).collect();
    for command in ["sync", "purge"] {
        let paths = files.iter().map(String::as_str);
        cluster.bbctl_ok(&std::iter::once(command).chain(paths).collect::<Vec<_>>());
    }
    library.succeeds();
    with_bar.succeeds();
    for line in as_json.succeeds().lines() {
        serde_json::from_str::<Value>(line).expect("JSON");
    }
    assert_eq!(fs::read_to_string(&log).expect("the log"), notice);
    // The writers may have filled single devices again.
    cluster.wait("the warning ends", 30, |status| status["warnings"][0]["kind"] != "buffer_full");
}

#[test]
fn real_missing_server_is_named_with_its_cause() {
    let mut cluster = TestCluster::formatted(single(64));
    let programs = Programs::new(&cluster, 60);
    // The silenced programs start first, so that they have waited longer than the others.
    let silenced = [c_writer(&programs, "silenced"), cluster.bbctl_command(&["ls", "/"])];
    let silenced = silenced.map(|mut command| {
        command.env("BB_NOTICES", "off");
        Watched::on_pipe(command)
    });
    let refused = format!("cannot connect to {}: Connection refused", cluster.address());
    let text = status_text(&cluster, "1");
    assert!(text.contains(&refused), "{text}");
    let mut library = Watched::on_pipe(c_writer(&programs, "shown"));
    let mut tool = Watched::on_pipe(cluster.bbctl_command(&["ls", "/"]));

    let cause = format!("cannot reach {} (Connection refused)", cluster.address());
    library.expect(&["WARN", &cause, "will wait up to"]);
    tool.expect(&["bbctl: warning: ", &cause, "will wait up to"]);
    cluster.start(0);
    for program in silenced.into_iter().chain([library, tool]) {
        program.succeeds();
    }
}

/// Checks that the lines about corrupt blocks are few, and that the others are counted.
#[track_caller]
fn assert_limited(log: &str) {
    let lines: Vec<&str> = log.lines().filter(|line| line.contains("its checksum")).collect();
    let count =
        |line: &&str| line.split_once("suppressed ")?.1.split(' ').next()?.parse::<u64>().ok();
    let suppressed: u64 = lines.iter().filter_map(count).sum();
    println!("{} lines, and {suppressed} suppressed", lines.len());
    // A line names one of three members. It appears three times, and once more with the count.
    assert!(lines.len() <= 12 && suppressed >= 20, "{log}");
}

#[test]
fn real_corrupt_device_causes_few_lines_and_a_count() {
    const FILES: u64 = 150;
    let mut cluster = TestCluster::started(single(64));
    let programs = Programs::new(&cluster, 60);
    // Placement by load could leave the corrupt device almost empty.
    let client =
        cluster.client_with(ClientOptions { deterministic: Some(true), ..Default::default() });
    // Blocks that a reader finds are repaired, so the library and the sync each get their own files.
    for directory in ["/read", "/d"] {
        client.mkdir(directory.as_bytes(), 0o755).expect("makes a directory");
        for n in 0..FILES {
            write(&client, &format!("{directory}/{n}"), &bytes(n, 128 << 10)).expect("writes");
        }
    }
    client.disconnect().expect("ends");
    // The server keeps running, because a start would find the damage before the reader does.
    let device = OpenOptions::new().write(true).open(cluster.server_file("device1"));
    let device = device.expect("the device");
    // The superblocks are in the first mebibyte.
    device.write_all_at(&vec![0xa5; 63 << 20], 1 << 20).expect("garbage");
    device.sync_all().expect("flushed");

    let mut reader = programs.command("read_files");
    reader.arg(format!("ime://{}/read", programs.backing.display())).arg(FILES.to_string());
    let output = reader.output().expect("it starts");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    assert_limited(&errors);

    cluster.bbctl_ok(&["sync", "-r", "/d"]);
    cluster.stop(0);
    assert_limited(&cluster.log(0));
    for n in 0..FILES {
        assert!(
            fs::read(programs.backing.join(format!("d/{n}"))).expect("synced")
                == bytes(n, 128 << 10)
        );
    }
}

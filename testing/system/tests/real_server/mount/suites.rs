//! Other people's test suites: pjdfstest and fsx. `./x test --long` installs them.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use bb_testkit::{Process, Thresholds, clock, tie_to_parent};

use super::cached_trees::start_tree;
use super::{assert_no_data_blocks, one_server};
use crate::low_thresholds::{check_evicted, pin};
use crate::support::mount::{TestMount, can_mount};
use crate::support::{TestCluster, not_run, pause};

/// The least number of pjdfstest's 398 cases that must pass.
const PASSED_MIN: u32 = 365;

fn is_installed(program: &str) -> bool {
    let is_installed = Command::new(program).arg("--version").output().is_ok();
    if !is_installed {
        not_run(&format!("{program} is not in PATH; ./x test --long installs it"));
    }
    is_installed
}

fn configuration(name: &str) -> std::path::PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/real_server/mount").join(name)
}

/// A suite that is running.
struct Suite {
    process: Process,
    log: std::path::PathBuf,
}

impl Suite {
    fn start(command: &mut Command, mount: &TestMount, name: &str) -> Self {
        let log = mount.directory.path().join(format!("{name}.log"));
        let file = File::create(&log).expect("a log");
        command.stdout(file.try_clone().expect("dup")).stderr(file);
        Self { process: Process::spawn(tie_to_parent(command), name).expect("starts"), log }
    }

    fn fsx(mount: &TestMount, name: &str, operations: u32, seed: u64) -> Self {
        let mut fsx = Command::new("fsx");
        fsx.args(["-N", &operations.to_string(), "-S", &seed.to_string(), "-f"]);
        fsx.arg(configuration("fsx.toml")).arg("-P").arg(mount.directory.path());
        Self::start(fsx.arg(mount.join(name)), mount, &name.replace('/', "-"))
    }

    /// Waits for success, and meanwhile checks that the backing directory `unsynced` gets no data.
    /// Returns the output.
    fn finish(mut self, unsynced: &Path, mount: &TestMount) -> String {
        let status = loop {
            let status = self.process.exit_status().expect("a status");
            assert_no_data_blocks(unsynced);
            match status {
                Some(status) => break status,
                None => pause(100),
            }
        };
        let output = fs::read_to_string(&self.log).expect("the log");
        let lines: Vec<&str> = output.lines().filter(|line| !line.ends_with(" ok")).collect();
        let end = lines[lines.len().saturating_sub(200)..].join("\n");
        assert!(status.success(), "{status}:\n{end}\n{}", mount.log());
        output
    }
}

#[test]
fn real_mount_passes_pjdfstest() {
    run_pjdfstest("", |_, _| {});
}

#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_cached_tree_passes_pjdfstest() {
    run_pjdfstest("top/tree", start_tree);
}

#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_write_back_tree_passes_pjdfstest() {
    run_pjdfstest("tree", start_write_back);
}

fn start_write_back(cluster: &TestCluster, mount: &TestMount) {
    fs::create_dir(mount.join("tree")).expect("mkdir");
    cluster.bbctl_ok(&["tree", "write-back", "/tree"]);
}

/// One file has no backing file, and the other is synced and purged all the time.
#[test]
fn real_write_back_tree_passes_fsx() {
    if !can_mount() || !is_installed("fsx") {
        return;
    }
    let (mut random, cluster) = (crate::support::random(), TestCluster::balanced(3, "2+1", None));
    // Overwritten files would be synced.
    assert_eq!(crate::membership::bbadm(&cluster, "set sync-age never").0, Some(0));
    let (mount, nowhere) = (TestMount::new(&cluster, &[]), cluster.path("nowhere"));
    start_write_back(&cluster, &mount);
    fs::create_dir(mount.join("tree/d")).expect("mkdir");
    cluster.set_thresholds(Thresholds::LOW).expect("sets the thresholds");
    pin(&cluster.client(60), "/tree/d/pinned");
    let files = ["tree/d/pinned", "tree/d/evicted"];
    let suites =
        files.map(|file| Suite::fsx(&mount, file, fsx_operations(2_000) / 2, random.u64(1..)));
    for suite in suites {
        suite.finish(&nowhere, &mount);
    }
    let expected = files.map(|file| fs::read(mount.join(file)).expect("reads"));
    cluster.bbctl_ok(&["sync", "-r", "/tree"]);
    assert!(
        files.map(|file| fs::read(cluster.bfs().join(file)).expect("is published")) == expected
    );
}

fn run_pjdfstest(directory: &str, prepare: fn(&TestCluster, &TestMount)) {
    if !can_mount() || !is_installed("pjdfstest") {
        return;
    }
    let cluster = one_server();
    // Overwritten files would be synced.
    assert_eq!(crate::membership::bbadm(&cluster, "set sync-age never").0, Some(0));
    let mount = TestMount::new(&cluster, &[]);
    prepare(&cluster, &mount);
    let mut command = Command::new("pjdfstest");
    command.arg("-c").arg(configuration("pjdfstest.toml")).arg("-p").arg(mount.join(directory));
    command.arg("-s").arg(mount.directory.path()).env("NO_COLOR", "1");
    let output = Suite::start(&mut command, &mount, "pjdfstest").finish(cluster.bfs(), &mount);
    let summary = output.lines().last().expect("a summary");
    println!("{summary}");
    let count = |what| -> u32 {
        let before = summary.split(what).next().expect("text");
        before.split_whitespace().last().and_then(|count| count.parse().ok()).expect(summary)
    };
    assert!(count(" failed") == 0 && count(" passed") >= PASSED_MIN, "{summary}");
    mount.mount.unmount().expect("unmounts");
}

#[test]
fn real_mount_passes_fsx_healthy_and_with_a_server_killed() {
    run_fsx(6_000);
}

#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_mount_passes_fsx() {
    run_fsx(20_000);
}

/// A second mount has the file in its cache before each run, and must then read the new contents.
#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_cached_tree_passes_fsx() {
    const FILE: &str = "top/tree/d/f";
    if !can_mount() || !is_installed("fsx") {
        return;
    }
    let mut random = crate::support::random();
    let cluster = TestCluster::balanced(3, "2+1", None);
    // Overwritten files would be synced.
    assert_eq!(crate::membership::bbadm(&cluster, "set sync-age never").0, Some(0));
    let [mount, other] = [(); 2].map(|()| TestMount::new(&cluster, &[]));
    start_tree(&cluster, &other);
    for _ in 0..4 {
        let suite = Suite::fsx(&mount, FILE, fsx_operations(10_000) / 4, random.u64(1..));
        suite.finish(cluster.bfs(), &mount);
        let expected = cluster.bbctl(&["cat", &format!("/{FILE}")]).stdout;
        assert!(fs::read(other.join(FILE)).expect("reads") == expected);
    }
}

fn fsx_operations(default: u32) -> u32 {
    let parse = |text: String| text.parse().expect("BB_FSX_OPERATIONS is a number");
    std::env::var("BB_FSX_OPERATIONS").map_or(default, parse)
}

/// Half of the operations run on a healthy cluster, and half while a server is killed.
/// `BB_FSX_OPERATIONS` sets their number. Each half has two files: one that is synced and purged
/// all the time, and a pinned one whose data exists only in the buffer.
fn run_fsx(total: u32) {
    let operations = fsx_operations(total) / 4;
    if !can_mount() || !is_installed("fsx") {
        return;
    }
    let mut random = crate::support::random();
    let mut cluster = TestCluster::balanced(4, "2+1", None);
    let mount = TestMount::new(&cluster, &[]);
    cluster.set_thresholds(Thresholds::LOW).expect("sets the thresholds");
    let pinned = cluster.bfs().join("pinned");
    fs::create_dir(&pinned).expect("mkdir");
    for name in ["healthy", "degraded"] {
        pin(&cluster.client(60), &format!("/pinned/{name}"));
        let mut suites = [&format!("pinned/{name}"), name]
            .map(|file| Suite::fsx(&mount, file, operations, random.u64(1..)));
        // A truncate changes the backing file, so fsx has then run for a while.
        let has_size = || Ok(pinned.join(name).metadata().is_ok_and(|file| file.size() > 0));
        clock::wait("fsx's first truncate", 60, has_size).expect("fsx runs");
        cluster.wait_for_automatic_work(90).expect("syncs and purges");
        if name == "degraded" {
            cluster.kill(random.usize(..4));
        }
        for suite in &mut suites {
            let status = suite.process.exit_status().expect("a status");
            assert!(
                status.is_none_or(|status| !status.success()),
                "fsx ended before the test began"
            );
        }
        for suite in suites {
            suite.finish(&pinned, &mount);
        }
        let data = fs::read(mount.join(name)).expect("reads");
        check_evicted(&cluster, [(&format!("/{name}"), &data)]);
    }
    mount.mount.unmount().expect("unmounts");
}

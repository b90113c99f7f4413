//! The scenario that every backing file system must pass (docs/admin/backing-file-systems.md).
//!
//! Each server has a mount of its own, as on separate nodes. One more mount stands for a login
//! node, on which users change files directly.

mod files;
mod handles;
pub mod mounts;
mod remount;

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;

use bb_client::blocking::{Client, File};
use bb_proto::meta::{ByteCounts, Residency};
use bb_testkit::{ClusterSpec, ServerSpec};
use serde_json::Value;

use crate::support::cluster::{server, spec};
use crate::support::{TestCluster, now, read, write};
use mounts::Mounts;

/// How much of the scenario runs. Each length includes the shorter ones.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
pub enum Length {
    /// Enough to show that the file system serves data, also after a remount.
    Essential,
    /// Every step that does not wait for a timer.
    Quick,
    /// Every step.
    Full,
}

/// A step works in a directory of its own, whose path it receives.
type Step = fn(&mut Site, &str);

const STEPS: &[(&str, Length, Step)] = &[
    ("check", Length::Essential, check_describes_the_file_system),
    ("round-trip", Length::Essential, files::round_trip),
    ("unlink", Length::Essential, files::unlink_while_open),
    ("handles", Length::Essential, handles::by_handle),
    ("truncate", Length::Quick, files::truncate),
    ("rename", Length::Quick, files::rename_through_the_buffer),
    ("direct-rename", Length::Quick, files::rename_directly),
    ("direct-change", Length::Quick, files::direct_change),
    ("user", Length::Quick, files::ordinary_user),
    ("hard-links", Length::Quick, files::hard_links),
    ("drop", Length::Full, files::unlinked_data_is_dropped),
    ("remount-stopped", Length::Essential, remount::while_stopped),
    ("remount-running", Length::Quick, remount::while_running),
    // Last, because it leaves dirty data that has no name.
    ("direct-replace", Length::Quick, files::direct_replacement),
];

const TIMEOUT_SECONDS: u64 = 60;

/// A running cluster and its backing file system. The fields are dropped in this order.
pub struct Site {
    client: Client,
    cluster: TestCluster,
    mounts: Mounts,
}

/// A cluster with one server for each mount but the first.
pub fn cluster_on(mounts: &Mounts) -> ClusterSpec {
    let on_mount = |index| ServerSpec { bfs: Some(mounts.point(index)), ..server(3, 64) };
    let servers: Vec<ServerSpec> = (1..mounts.count()).map(on_mount).collect();
    ClusterSpec { bfs: Some(mounts.point(0)), parent: mounts.directory().into(), ..spec(servers) }
}

/// Runs the scenario on a new cluster. The remaining steps also run after a failure, because the set of
/// failed steps usually identifies the cause.
pub fn run(mounts: Mounts, length: Length) {
    let cluster = TestCluster::started(cluster_on(&mounts));
    if cluster.servers.len() > 1 {
        cluster.wait_until_balanced(120).expect("the cluster forms");
    }
    let mut site = Site { client: cluster.client(TIMEOUT_SECONDS), cluster, mounts };
    let mut failed = Vec::new();
    for (name, _, step) in STEPS.iter().filter(|(_, shortest, _)| *shortest <= length) {
        let (start, directory) = (now(), format!("/{name}"));
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            site.mkdir(&directory);
            step(&mut site, &directory);
        }));
        let verdict = if outcome.is_ok() { "passed" } else { "FAILED" };
        println!("step {name} {verdict} after {:.1} s", start.elapsed().as_secs_f64());
        if outcome.is_err() {
            failed.push(name);
        }
    }
    assert!(failed.is_empty(), "failed steps: {failed:?}");
}

fn check_describes_the_file_system(site: &mut Site, _: &str) {
    // The last server joined the cluster if there are several.
    let server = site.cluster.servers.last().expect("a server");
    let output = server.command().args(["check", "--json"]).output().expect("bbd starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let found = &serde_json::from_slice::<Value>(&output.stdout).expect("JSON")["bfs"];
    println!("{found}");
    assert_eq!(found["state"], "usable");
    for (key, value) in site.mounts.file_system().findings().as_object().expect("an object") {
        assert_eq!(&found[key], value, "{key}");
    }
}

impl Site {
    /// The path of a buffer's file on the login node's mount.
    fn direct(&self, path: &str) -> PathBuf {
        self.mounts.point(0).join(path.trim_start_matches('/'))
    }

    /// Replaces the client with one that has nothing cached.
    fn reconnect(&mut self) {
        self.client = self.cluster.client(TIMEOUT_SECONDS);
    }

    #[track_caller]
    fn mkdir(&self, path: &str) {
        self.client.mkdir(path.as_bytes(), 0o755).expect(path);
    }

    #[track_caller]
    fn open(&self, path: &str, flags: i32) -> File {
        self.client.open(path.as_bytes(), flags, 0o644).expect(path)
    }

    #[track_caller]
    fn write(&self, path: &str, data: &[u8]) {
        write(&self.client, path, data).expect(path);
    }

    /// Runs a sync, a purge or a prestage of one file, and returns its bytes by state afterwards.
    #[track_caller]
    fn apply(&self, residency: Residency, path: &str) -> ByteCounts {
        let file = self.open(path, libc::O_RDONLY);
        apply(&file, residency).unwrap_or_else(|error| panic!("{residency:?} of {path}: {error}"));
        let state = file.fragment_statistics().expect(path);
        file.close().expect(path);
        state.bytes.unwrap_or_default()
    }

    #[track_caller]
    fn assert_reads(&self, path: &str, expected: &[u8]) {
        assert_same(&format!("{path} through the buffer"), &read(&self.client, path), expected);
    }

    #[track_caller]
    fn assert_stored(&self, path: &str, expected: &[u8]) {
        let found = fs::read(self.direct(path)).expect(path);
        assert_same(&format!("{path} on the backing file system"), &found, expected);
    }

    /// Checks a file in the buffer, on the backing file system after a sync, and through the buffer
    /// again after a purge.
    #[track_caller]
    fn assert_syncs(&self, path: &str, expected: &[u8]) {
        self.assert_reads(path, expected);
        assert_eq!(self.apply(Residency::Sync, path).dirty, 0, "{path}");
        self.assert_stored(path, expected);
        assert_eq!(self.apply(Residency::Purge, path).clean, 0, "{path}");
        self.assert_reads(path, expected);
    }
}

fn apply(file: &File, residency: Residency) -> bb_client::Result<()> {
    file.start(residency, 0, 0, 0)?.wait(|_| {}).map(drop)
}

/// Compares without printing the contents.
#[track_caller]
fn assert_same(what: &str, found: &[u8], expected: &[u8]) {
    assert!(
        found == expected,
        "{what} has {} bytes, expected {}; the first {} are equal",
        found.len(),
        expected.len(),
        std::iter::zip(found, expected).take_while(|(a, b)| a == b).count()
    );
}

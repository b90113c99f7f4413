//! Opens the clusters that `make-state.sh` wrote, one for each format version.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use bb_testkit::{Auth, ClusterSpec, ServerSpec, Store};
use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_change, unmount};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use serde_json::Value;
use tempfile::TempDir;

use super::{FORMATS, fixture, run, temporary_directory};
use crate::support::cluster::{server, spec};
use crate::support::{TestCluster, bytes, not_run, read, write};

/// A loop mount. Unmounting it on drop also frees the loop device.
struct Mount(PathBuf);

impl Mount {
    /// First moves this thread and its future children into new namespaces. The mount namespace
    /// removes the mount even if the test is killed. The network namespace frees the ports that
    /// the stored cluster map names.
    fn isolated(image: &Path, directory: PathBuf) -> Result<Self, String> {
        // SAFETY: the file descriptor table stays shared.
        unsafe { unshare_unsafe(UnshareFlags::NEWNS | UnshareFlags::NEWNET) }
            .and_then(|()| {
                mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)
            })
            .map_err(|error| format!("cannot create namespaces: {error}"))?;
        run(Command::new("ip").args(["link", "set", "lo", "up"]));
        fs::create_dir(&directory).expect("a mount point");
        let output = Command::new("mount").args(["-o", "loop"]).arg(image).arg(&directory).output();
        let output = output.expect("mount starts");
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).into_owned());
        }
        Ok(Self(directory))
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // The ring of a killed server keeps its files open for a moment.
        let _ = unmount(&self.0, UnmountFlags::DETACH);
    }
}

fn unpack(archive: &Path, directory: &Path) {
    run(Command::new("tar").arg("-xJf").arg(archive).current_dir(directory));
}

/// The bytes that `contents` in `make-state.sh` produces.
fn contents(label: &str, len: u64) -> Vec<u8> {
    let lines = (0..).flat_map(|line| format!("{:<511}\n", format!("{label} {line}")).into_bytes());
    lines.take(usize::try_from(len).expect("small")).collect()
}

fn frag_stat(cluster: &TestCluster, path: &str) -> Value {
    let output = cluster.bbctl_ok(&["--json", "frag-stat", path]);
    serde_json::from_str(output.lines().next().expect("a line")).expect("JSON")
}

#[test]
fn real_cluster_state_of_format_1_is_read_written_and_synced() {
    check_state(1, start_and_migrate);
}

#[test]
fn real_cluster_state_of_format_2_is_read_written_and_synced() {
    check_state(2, start_all);
}

#[test]
fn real_cluster_state_of_format_3_is_read_written_and_synced() {
    check_state(3, start_all);
}

#[test]
fn real_cluster_state_of_format_4_is_read_written_and_synced() {
    check_state(4, start_all);
}

#[test]
fn real_cluster_state_of_format_5_is_read_written_and_synced() {
    check_state(5, start_all);
}

#[test]
fn real_cluster_state_of_format_6_is_read_written_and_synced() {
    check_state(6, |cluster, bfs| {
        start_all(cluster, bfs);
        assert_eq!(cluster.status()["nodes"][2]["shards"][1]["devices"], serde_json::json!([3]));
    });
}

#[test]
fn real_cluster_state_of_format_7_is_read_written_and_synced() {
    check_state(7, |cluster, bfs| {
        start_all(cluster, bfs);
        let quotas = cluster.bbctl_ok(&["--json", "quota", "4242", "4243"]);
        let quotas: Value = serde_json::from_str(&quotas).expect("JSON");
        let limits = [0, 1].map(|at| quotas["groups"][at]["limit_bytes"].as_u64());
        assert_eq!(limits, [Some(1_000_000_000_000), Some(2_000_000_000_000)]);
        // The servers have enabled format 8 at their start, so a sync keeps the ctime.
        let ctime = || stat(cluster, "/upgraded")["ctime_ns"].clone();
        let input = fixture("format-7/files.jsonl");
        cluster.bbctl_ok(&["cp", input.to_str().expect("text"), "bb:/upgraded"]);
        let before = ctime();
        cluster.bbctl_ok(&["sync", "/upgraded"]);
        assert_eq!(ctime(), before);
        cluster.bbctl_ok(&["rm", "/upgraded"]);
    });
}

#[test]
fn real_cluster_state_of_format_8_is_read_written_and_synced() {
    check_state(8, |cluster, bfs| {
        start_all(cluster, bfs);
        for name in ["clean", "inline-clean"] {
            let synced = fs::metadata(bfs.join(name)).expect("exists");
            let kept_ns = stat(cluster, &format!("/{name}"))["ctime_ns"].as_i64().expect("a time");
            assert!(kept_ns < synced.ctime() * 1_000_000_000 + synced.ctime_nsec(), "{name}");
        }
    });
}

#[test]
fn real_cluster_state_of_format_9_is_read_written_and_synced() {
    check_state(9, |cluster, bfs| {
        start_all(cluster, bfs);
        // The stored annex has this setting already, so the command records no second event.
        run(cluster.client_command("bbadm").args(["cluster", "rebalance", "stop"]));
        let events = crate::events::events(cluster, "--kind join,settings");
        let events = events.iter().filter(|event| !event.to_string().contains("stored format"));
        let kinds: Vec<_> = events.filter_map(|event| event["kind"].as_str()).collect();
        assert_eq!(kinds, ["join", "join", "settings"]);
    });
}

#[test]
fn real_cluster_state_of_format_10_is_read_written_and_synced() {
    check_state(10, |cluster, bfs| {
        start_all(cluster, bfs);
        let client = cluster.client(60);
        assert!(cluster.bbctl_ok(&["tree", "list"]).contains("/tree"));
        let refused = cluster.bbctl(&["tree", "cached", "/directory"]);
        assert!(String::from_utf8_lossy(&refused.stderr).contains("forbidden"), "{refused:?}");
        cluster.bbctl_ok(&["tree", "off", "/tree"]);
        client.rmdir(b"/tree").expect("is a plain directory");
    });
}

#[test]
fn real_cluster_state_of_format_11_is_read_written_and_synced() {
    check_state(11, |cluster, bfs| {
        start_all(cluster, bfs);
        let file = cluster.client(60).open(b"/shared", libc::O_RDONLY, 0).expect("opens");
        for region in 1..=6 {
            let mut numbers = [0; 4];
            file.pread(&mut numbers, region << 26).expect("reads");
            assert_eq!(numbers, [1, 2, 3, 4], "region {region}");
        }
        file.close().expect("closes");
    });
}

#[test]
fn real_cluster_state_of_format_12_is_read_written_and_synced() {
    check_state(12, |cluster, bfs| {
        start_all(cluster, bfs);
        let rules = cluster.bbctl_ok(&["qos"]);
        assert!(rules.contains("default-job") && rules.contains("node slow"), "{rules}");
        for job in ["1", "2"] {
            let stats = cluster.bbctl_ok(&["job", "stats", job]);
            assert!(stats.contains("throttled for") && stats.contains("write"), "{stats}");
        }
    });
}

#[test]
fn real_cluster_state_of_format_13_is_read_written_and_synced() {
    check_state(13, |cluster, bfs| {
        let began = bb_testkit::clock::now();
        start_all(cluster, bfs);
        super::transfers::check(&cluster.addresses(), began);
    });
}

#[test]
fn real_cluster_state_of_format_15_is_read_written_and_synced() {
    check_state(15, |cluster, bfs| {
        start_all(cluster, bfs);
        assert_eq!(sync_age(cluster), 600);
    });
}

#[test]
fn real_cluster_state_of_format_16_is_read_written_and_synced() {
    check_state(16, |cluster, bfs| {
        start_all(cluster, bfs);
        let output = cluster.bbctl(&["sync", "-r", "/moved"]);
        assert!(format!("{output:?}").contains("'/moved/forked': conflict"), "{output:?}");
        for (path, label, len) in [
            ("archived", "old", 3_000),
            ("moved/forked", "new", 5_000),
            ("moved/replaced", "new", 5_000),
        ] {
            assert!(fs::read(bfs.join(path)).expect(path) == contents(label, len), "{path}");
        }
    });
}

#[test]
fn real_cluster_state_of_format_17_is_read_written_and_synced() {
    check_state(17, |cluster, bfs| {
        start_all(cluster, bfs);
        // This configuration has no domains, so each server leaves its stored one.
        cluster.wait("the servers leave their domains", 60, |status| status["domains"].is_null());
        let events = crate::salvage::bbadm(cluster, 0, "events");
        assert_eq!(events.matches("left its domain").count(), 3, "{events}");
    });
}

#[test]
fn real_cluster_state_of_format_18_is_read_written_and_synced() {
    check_state(18, |cluster, bfs| {
        start_all(cluster, bfs);
        cluster.bbctl_ok(&["sync", "-r", "/tree"]);
        assert!(fs::read(bfs.join("tree/linked")).expect("the file") == contents("new", 5_000));
        let entries = fs::read_dir(bfs.join("tree")).expect("the tree");
        let mut names: Vec<_> = entries.map(|entry| entry.expect("lists").file_name()).collect();
        names.retain(|name| name != ".burstbay-hidden.tree");
        assert_eq!(names, ["linked"]);
    });
}

#[test]
fn real_cluster_state_of_format_19_is_read_written_and_synced() {
    check_state(19, |cluster, bfs| {
        start_all(cluster, bfs);
        cluster.bbctl_ok(&["sync", "/fenced"]);
        assert!(fs::read(bfs.join("fenced")).expect("the file") == contents("/fenced", 70_000));
    });
}

#[test]
fn real_cluster_state_of_format_20_is_read_written_and_synced() {
    check_state(20, |cluster, _| {
        // The third server is a former replica of the partitions that only the first one has.
        (1..3).for_each(|index| cluster.spawn(index));
        cluster.wait("a takeover", 60, |status| {
            status["raft"]["leader"].is_number()
                && status["nodes"][0]["state"] == "down"
                && status["partitions"]["down"] == 0
        });
        cluster.spawn(0);
        cluster.wait("a healthy cluster", 60, |status| status["state"] == "full");
    });
}

#[test]
fn real_cluster_state_of_format_21_is_read_written_and_synced() {
    check_state(21, |cluster, bfs| {
        start_all(cluster, bfs);
        // An upgraded cluster gets directory leases only from its administrator.
        assert_eq!(crate::membership::bbadm(cluster, "get directory-leases").1.trim(), "off");
        let (_, output) = crate::membership::bbadm(cluster, "set directory-leases on");
        assert!(output.contains("is on (was off)"), "{output}");
        let copies = cluster.path("recovered");
        cluster.bbctl_ok(&["data", "recover", copies.to_str().expect("text")]);
        for name in ["emptied", "replaced"] {
            assert!(fs::read(copies.join(name)).expect(name) == contents(name, 70_000));
            assert_eq!(stat(cluster, &format!("/{name}"))["size"], 0);
        }
        let listed = cluster.bbctl_ok(&["--json", "data", "list"]);
        let listed: Value = serde_json::from_str(&listed).expect("JSON");
        for file in listed["retained"].as_array().expect("a list") {
            assert_eq!(file["uid"], 0);
            cluster.bbctl_ok(&["data", "discard", "--yes", file["id"].as_str().expect("an id")]);
        }
    });
}

#[test]
fn real_cluster_state_of_format_22_is_read_written_and_synced() {
    check_state(22, |cluster, bfs| {
        start_all(cluster, bfs);
        assert_eq!(crate::membership::bbadm(cluster, "get directory-leases").1.trim(), "on");
        cluster.wait("the read cache starts", 60, |_| {
            crate::membership::bbadm(cluster, "get read-cache").1.trim() == "on"
        });
    });
}

#[test]
fn real_cluster_state_of_format_23_is_read_written_and_synced() {
    check_state(23, |cluster, bfs| {
        start_all(cluster, bfs);
        // The stored keep lasts a year. Its end proves as well that the servers have read it.
        cluster.wait("the keep is listed or has expired", 60, |_| {
            cluster.bbctl_ok(&["keep"]).contains("/kept")
                || crate::salvage::bbadm(cluster, 0, "events --kind keep").contains("expired")
        });
        assert_eq!(frag_stat(cluster, "/kept/file")["clean"], 175_000);
        assert!(read(&cluster.client(60), "/kept/file") == contents("/kept/file", 175_000));
        cluster.wait("scratch directories can start", 60, |_| {
            let start =
                cluster.client_command("bbctl").args(["scratch", "/s", "--size", "1M"]).output();
            start.expect("starts").status.success()
        });
    });
}

#[test]
fn real_cluster_state_of_format_24_is_read_written_and_synced() {
    check_state(24, |cluster, bfs| {
        start_all(cluster, bfs);
        let client = cluster.client(60);
        for (path, len) in [("/scratch/old", 300_000), ("/scratch/new", 900)] {
            assert!(read(&client, path) == contents(path, len), "{path}");
        }
        assert!(write(&client, "/scratch/beyond", &bytes(1, 800_000)).is_err());
        assert_eq!(fs::read_dir(bfs.join("scratch")).expect("lists").count(), 0);
        assert!(crate::salvage::bbadm(cluster, 0, "--json usage").contains("5000000"));
    });
}

fn sync_age(cluster: &TestCluster) -> serde_json::Value {
    let (_, output) = crate::membership::bbadm(cluster, "get sync-age --json");
    serde_json::from_str::<serde_json::Value>(&output).expect("JSON")["sync-age"].take()
}

#[test]
fn real_cluster_state_of_format_14_is_read_written_and_synced() {
    check_state(14, |cluster, bfs| {
        start_all(cluster, bfs);
        let client = cluster.client(60);
        assert_eq!(client.readdir(b"/tree/many").expect("lists").len(), 600);
        assert_eq!(sync_age(cluster), -1);
        assert_eq!(client.stat(b"/tree/published").expect_err("was renamed").errno(), libc::ENOENT);
        assert!(bfs.join("tree/published").exists());
        cluster.bbctl_ok(&["sync", "-r", "/tree"]);
        for (name, label, len) in
            [("moved", "/tree/published", 3_000), ("new", "/tree/new", 100_000)]
        {
            assert!(fs::read(bfs.join("tree").join(name)).expect(name) == contents(label, len));
        }
        assert!(!bfs.join("tree/published").exists() && bfs.join("tree/many/600").is_dir());
    });
}

fn stat(cluster: &TestCluster, path: &str) -> Value {
    serde_json::from_str(&cluster.bbctl_ok(&["--json", "stat", path])).expect("JSON")
}

fn start_all(cluster: &mut TestCluster, _: &Path) {
    (0..3).for_each(|index| cluster.spawn(index));
    cluster.wait("a healthy cluster", 60, |status| status["state"] == "full");
}

/// Starts a cluster of format version 1, and checks the migration of its marker.
fn start_and_migrate(cluster: &mut TestCluster, bfs: &Path) {
    let marker = || fs::read(bfs.join(".burstbay/marker")).expect("the marker");
    let old_marker = marker();
    let format = cluster.bbd(&["format", "--sparse", "--force"]).output().expect("bbd starts");
    assert_eq!(format.status.code(), Some(3), "{format:?}");
    assert_eq!(marker(), old_marker);

    // The marker names the cluster at once, but keeps version 1 while a server may be old.
    (0..2).for_each(|index| cluster.spawn(index));
    let is_reachable = |status: &Value, index: usize| status["nodes"][index]["reachable"] == true;
    cluster.wait("two servers", 60, |status| is_reachable(status, 0) && is_reachable(status, 1));
    let uuid: String = marker()[32..48].iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(cluster.status()["cluster"].as_str().expect("a UUID").replace('-', ""), uuid);
    assert_eq!(marker()[8], 1);
    cluster.spawn(2);
    cluster.wait("a healthy cluster", 60, |status| status["state"] == "full");
    assert_eq!((marker()[8], &marker()[16..32]), (2, &old_marker[16..32]));
}

/// A stored cluster whose servers have not started. The fields are dropped in this order.
struct Stored {
    cluster: TestCluster,
    bfs: Mount,
    _directory: TempDir,
}

/// Returns `None` if this host cannot mount the backing file system.
fn unpack_cluster(format: u32) -> Option<Stored> {
    let servers = [7401, 7402, 7403].map(|port| ServerSpec {
        address: Some(format!("127.0.0.1:{port}")),
        log: Store::File { bytes: 64 << 20 },
        ..server(1, 64)
    });
    let spec = ClusterSpec { status_timeout_seconds: 1, ..spec(servers.to_vec()) };
    let stored = fixture(&format!("format-{format}"));
    let directory = temporary_directory();
    unpack(&stored.join("bfs.tar.xz"), directory.path());
    let bfs = Mount::isolated(&directory.path().join("bfs.img"), directory.path().join("bfs"))
        .inspect_err(|why| not_run(&format!("needs root and a loop device: {why}")))
        .ok()?;
    let mut cluster = TestCluster::unformatted(ClusterSpec { bfs: Some(bfs.0.clone()), ..spec });
    unpack(&stored.join("servers.tar.xz"), cluster.directory());
    // The stored clusters had no authentication, and thus no key.
    cluster.set_auth(Auth::Munge).expect("creates a key");
    for config in cluster.servers.iter().map(bb_testkit::Server::config) {
        let text = fs::read_to_string(&config).expect("read");
        let text = match format {
            6 => text.replace("buffers = 67108864", "buffers = '128MiB'"),
            7 => text.replace("[node]", "[node]\nslice = 'a'"),
            _ => text,
        };
        fs::write(config, text).expect("written");
    }
    Some(Stored { cluster, bfs, _directory: directory })
}

/// Checks that every file has its recorded residency and its contents. Returns the paths and contents.
fn check_files(cluster: &TestCluster, format: u32) -> Vec<(String, Vec<u8>)> {
    let client = cluster.client(60);
    let list = fs::read_to_string(fixture(&format!("format-{format}/files.jsonl")));
    let mut files = Vec::new();
    for line in list.expect("the list of files").lines() {
        let recorded: Value = serde_json::from_str(line).expect("JSON");
        let path = recorded["path"].as_str().expect("a path").to_owned();
        let found = frag_stat(cluster, &path);
        for key in ["size", "dirty", "pending", "clean", "pinned", "conflict"] {
            assert_eq!(found[key], recorded[key], "{key} of {path} in format {format}");
        }
        let data = contents(&path, recorded["size"].as_u64().expect("a size"));
        assert!(read(&client, &path) == data, "contents of {path} in format {format}");
        files.push((path, data));
    }
    assert_eq!(files.len(), 9);
    for path in ["/removed", "/before-rename"] {
        assert_eq!(client.stat(path.as_bytes()).expect_err(path).errno(), libc::ENOENT);
    }
    files
}

/// Starts only two servers. They must enable the current format without the third.
fn check_without_one_server(format: u32) {
    let Some(mut stored) = unpack_cluster(format) else { return };
    let cluster = &mut stored.cluster;
    (0..2).for_each(|index| cluster.spawn(index));
    cluster.wait("a takeover", 60, |status| {
        status["raft"]["leader"].is_number()
            && status["nodes"][2]["state"] == "down"
            && status["partitions"]["down"] == 0
    });
    check_files(cluster, format);
    let client = cluster.client(60);
    let data = bytes(1, 100_000);
    write(&client, "/new", &data).expect("writes");
    assert!(read(&client, "/new") == data, "a new file in format {format}");
}

#[test]
fn real_cluster_of_the_first_format_opens_without_one_server() {
    check_without_one_server(1);
}

#[test]
fn real_clusters_of_formats_2_to_11_open_without_one_server() {
    (2..=11).for_each(check_without_one_server);
}

#[test]
fn real_clusters_of_later_formats_open_without_one_server() {
    (12..=*FORMATS.end()).for_each(check_without_one_server);
}

/// Unpacks the cluster of this format, starts it with `start`, and uses it.
fn check_state(format: u32, start: fn(&mut TestCluster, &Path)) {
    let Some(mut stored) = unpack_cluster(format) else { return };
    let Stored { cluster, bfs, .. } = &mut stored;
    start(cluster, &bfs.0);
    let mut files = check_files(cluster, format);

    let client = cluster.client(60);
    files.push(("/new".to_owned(), Vec::new()));
    for (seed, (path, data)) in (0..).zip(&mut files) {
        let patch = bytes(seed, 500);
        write(&client, path, &patch).expect("writes");
        data.splice(..patch.len().min(data.len()), patch);
    }

    // Without one server, reads decode the parity that the old version wrote.
    cluster.stop(2);
    let client = cluster.client(60);
    for (path, data) in &files {
        assert!(read(&client, path) == *data, "{path} without one server");
        if path == "/dirty" {
            assert!(client.reconstructed_blocks() > 0);
        }
    }

    for (path, data) in &files {
        cluster.bbctl_ok(&["sync", path]);
        assert_eq!(frag_stat(cluster, path)["dirty"], 0, "{path}");
        assert!(fs::read(bfs.0.join(&path[1..])).expect("reads") == *data, "{path} on the BFS");
    }
}

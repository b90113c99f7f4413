//! Tests of backing file systems that are remounted, restored or unsuitable. bindfs supplies FUSE
//! mounts.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use bb_testkit::ClusterSpec;
use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_change, unmount};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use serde_json::Value;

use crate::support::cluster::{BFS_REPLACED, server, single, spec};
use crate::support::{TestCluster, bytes, not_run, read, write};

/// A bindfs mount of a temporary directory, in a mount namespace of this thread and its children.
struct Fuse {
    directory: tempfile::TempDir,
}

impl Fuse {
    fn new(options: &[&str]) -> Result<Self, String> {
        // SAFETY: the file descriptor table stays shared.
        unsafe { unshare_unsafe(UnshareFlags::NEWNS) }
            .and_then(|()| {
                mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)
            })
            .map_err(|error| format!("cannot create a mount namespace: {error}"))?;
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
        let fuse = Self { directory };
        for path in [fuse.source(), fuse.path()] {
            fs::create_dir(path).expect("mkdir");
        }
        fuse.mount(options).map(|()| fuse)
    }

    fn source(&self) -> PathBuf {
        self.directory.path().join("source")
    }

    fn path(&self) -> PathBuf {
        self.directory.path().join("mount")
    }

    fn mount(&self, options: &[&str]) -> Result<(), String> {
        let output =
            Command::new("bindfs").args(options).args([self.source(), self.path()]).output();
        let output = output.map_err(|error| format!("needs bindfs: {error}"))?;
        if output.status.success() { Ok(()) } else { Err(errors(&output)) }
    }

    /// The old mount lives on until the servers have closed their files on it.
    fn remount(&self, options: &[&str]) {
        unmount(self.path(), UnmountFlags::DETACH).expect("unmounts");
        self.mount(options).expect("mounts");
    }

    fn cluster(&self) -> ClusterSpec {
        ClusterSpec { bfs: Some(self.path()), ..single(64) }
    }
}

impl Drop for Fuse {
    fn drop(&mut self) {
        let _ = unmount(self.path(), UnmountFlags::DETACH);
    }
}

fn errors(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn bbd(cluster: &TestCluster, arguments: &[&str]) -> Output {
    cluster.bbd(arguments).output().expect("bbd starts")
}

/// The exit status of `bbd check --json`, and its findings.
fn check(cluster: &TestCluster) -> (Option<i32>, Value) {
    let output = bbd(cluster, &["check", "--json"]);
    let report: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    (output.status.code(), report["bfs"].clone())
}

fn shell(directory: &Path, script: &str) {
    let status = Command::new("sh").args(["-ec", script]).current_dir(directory).status();
    assert!(status.expect("sh starts").success(), "{script}");
}

/// Asserts that `path` can be neither read nor synced, and that status and `bbd check` say why.
fn assert_refused(cluster: &TestCluster, path: &str) {
    cluster.allow_errors(BFS_REPLACED);
    let opened = cluster.client(60).open(path.as_bytes(), libc::O_RDONLY, 0).map(drop);
    assert_eq!(opened.expect_err("the file must not read as empty").errno(), libc::EIO);
    let synced = cluster.bbctl(&["sync", path]);
    assert!(!synced.status.success() && errors(&synced).contains("bbd adopt"), "{synced:?}");
    let names_remedy = |status: &Value| status["problems"].to_string().contains("bbd adopt");
    cluster.wait("status names the remedy", 30, names_remedy);
    assert_ne!(cluster.code_and_status().0, 0);
    let (code, findings) = check(cluster);
    assert_eq!((code, findings["state"].as_str()), (Some(1), Some("replaced")));
}

fn adopt_and_write(cluster: &TestCluster, path: &str) {
    let adopted = bbd(cluster, &["adopt"]);
    assert!(adopted.status.success(), "{adopted:?}");
    write(&cluster.client(60), path, b"after adoption").expect("writes");
    cluster.bbctl_ok(&["sync", path]);
    assert_eq!(fs::read(cluster.bfs().join(&path[1..])).expect("reads"), b"after adoption");
}

#[test]
fn real_fuse_files_keep_their_own_data_across_remounts() {
    let fuse = match Fuse::new(&[]) {
        Ok(fuse) => fuse,
        Err(why) => return not_run(&why),
    };
    shell(&fuse.source(), "for n in 1 2 3 4 5 6 7 8; do printf other$n >other$n; done");
    let mut cluster = TestCluster::started(fuse.cluster());
    assert_eq!(check(&cluster).1["identity"], "inode-number+tag");
    let data = bytes(1, 300_000);
    write(&cluster.client(60), "/alice", &data).expect("writes");
    for restart in [true, false] {
        if restart {
            cluster.stop(0);
        }
        fuse.remount(&[]);
        if restart {
            cluster.start(0);
        }
        // Status makes the server look at the mount.
        cluster.wait("a usable mount", 30, |status| status["nodes"][0]["bfs_problem"] == "");
        // These lookups take the node numbers that other files had on the previous mount.
        let client = cluster.client(60);
        for name in (1..=8).map(|n| format!("other{n}")) {
            assert_eq!(read(&client, &format!("/{name}")), name.as_bytes());
        }
        assert!(read(&client, "/alice") == data);
    }
    shell(&fuse.path(), "mkdir moved; mv alice moved");
    cluster.bbctl_ok(&["sync", "/moved/alice"]);
    assert!(fs::read(fuse.source().join("moved/alice")).expect("reads") == data);
    // A cached descriptor would leave a hidden file in the directory.
    let client = cluster.client(60);
    client.unlink(b"/other1").expect("unlinks");
    assert!(!fuse.source().join("other1").exists());
}

/// The server that reads a file is often not the one that unlinks it.
#[test]
fn real_directory_is_removed_although_another_server_on_the_mount_has_read_its_files() {
    let fuse = match Fuse::new(&[]) {
        Ok(fuse) => fuse,
        Err(why) => return not_run(&why),
    };
    shell(&fuse.source(), "mkdir d; for n in $(seq 16); do printf data >d/$n; done");
    let servers = spec(vec![server(2, 64), server(2, 64), server(2, 64)]);
    let cluster = TestCluster::started(ClusterSpec { bfs: Some(fuse.path()), ..servers });
    cluster.wait_until_balanced(120).expect("each server is a primary");
    let client = cluster.client(60);
    for path in (1..=16).map(|n| format!("/d/{n}")) {
        assert_eq!(read(&client, &path), b"data");
        client.unlink(path.as_bytes()).expect("unlinks");
    }
    client.rmdir(b"/d").expect("removes the directory");
    assert!(!fuse.source().join("d").exists());

    // Another program's open file ends the wait with the usual error.
    shell(&fuse.path(), "mkdir e; touch e/open");
    let _open = fs::File::open(fuse.path().join("e/open")).expect("opens");
    client.unlink(b"/e/open").expect("unlinks");
    assert_eq!(client.rmdir(b"/e").expect_err("is not empty").errno(), libc::ENOTEMPTY);
}

#[test]
fn real_fuse_cluster_of_an_earlier_release_is_refused_until_adopted() {
    let fuse = match Fuse::new(&[]) {
        Ok(fuse) => fuse,
        Err(why) => return not_run(&why),
    };
    let mut cluster = TestCluster::formatted(fuse.cluster());
    shell(&fuse.path(), "rm .burstbay/identity*; touch file");
    cluster.start(0);
    assert_refused(&cluster, "/file");
    adopt_and_write(&cluster, "/file");
}

#[test]
fn real_unsuitable_mounts_are_refused_with_the_option_to_change() {
    let fuse = match Fuse::new(&[]) {
        Ok(fuse) => fuse,
        Err(why) => return not_run(&why),
    };
    let cluster = TestCluster::unformatted(fuse.cluster());
    for (option, remedy) in [
        ("--force-user=nobody", "no_root_squash"),
        ("--no-allow-other", "allow_other"),
        ("--xattr-none", "extended attributes"),
    ] {
        fuse.remount(&[option]);
        let (code, findings) = check(&cluster);
        assert_eq!((code, findings["state"].as_str()), (Some(1), Some("refused")), "{option}");
        let formatted = bbd(&cluster, &["format", "--sparse"]);
        assert!(
            !formatted.status.success() && errors(&formatted).contains(remedy),
            "{formatted:?}"
        );
        assert_eq!(fs::read_dir(fuse.source()).expect("lists").count(), 0, "{option}");
        assert!(!cluster.server_file("log").exists(), "{option}");
    }
}

#[test]
fn check_reports_its_findings_or_that_it_did_not_probe() {
    let cluster = TestCluster::unformatted(single(64));
    let (code, findings) = check(&cluster);
    assert_eq!((code, findings["state"].as_str()), (Some(0), Some("usable")));
    assert_eq!(findings["identity"], "kernel-handle");
    fs::remove_dir(cluster.bfs()).expect("the probe left nothing");
    let (code, findings) = check(&cluster);
    assert_eq!((code, findings["state"].as_str()), (Some(0), Some("not-probed")));
}

#[test]
fn restored_archive_is_refused_by_running_restarted_and_joining_servers() {
    let mut cluster = TestCluster::unformatted(spec(vec![server(4, 64), server(4, 64)]));
    cluster.format(0);
    cluster.start(0);
    write(&cluster.client(60), "/dirty", &bytes(1, 300_000)).expect("writes");
    shell(cluster.bfs(), "tar -cf ../archive .; tar -xf ../archive");
    assert_refused(&cluster, "/dirty");
    adopt_and_write(&cluster, "/dirty");

    write(&cluster.client(60), "/dirty", &bytes(2, 300_000)).expect("writes");
    cluster.stop(0);
    shell(cluster.bfs(), "tar -cf ../archive .; rm -r .burstbay dirty; tar -xf ../archive");
    cluster.start(0);
    assert_refused(&cluster, "/dirty");
    let joined = cluster.servers[1].command().args(["format", "--sparse"]).output();
    let joined = joined.expect("bbd starts");
    assert!(!joined.status.success() && errors(&joined).contains("bbd adopt"), "{joined:?}");
    adopt_and_write(&cluster, "/dirty");
    cluster.format(1);
}

//! A backing file system on which handles fail with `ESTALE` for a while, although the files exist.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use tempfile::TempDir;

use crate::support::cluster::single;
use crate::support::{TestCluster, bytes, now, pause, read, write};

/// A cluster with `estale.c` preloaded.
struct Flaky {
    cluster: TestCluster,
    flag: PathBuf,
    _directory: TempDir,
}

impl Flaky {
    fn start() -> Self {
        let directory = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
        let (shim, flag) = (directory.path().join("estale.so"), directory.path().join("flag"));
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/real_server/estale.c");
        let mut compile = Command::new("cc");
        compile.args(["-shared", "-fPIC", "-Wall", "-Werror", "-o"]).args([&shim, &source]);
        assert!(compile.status().expect("cc starts").success());
        let mut spec = single(64);
        spec.servers[0].run_wrapper = vec![
            "env".to_owned(),
            format!("LD_PRELOAD={}", shim.display()),
            format!("ESTALE_FLAG={}", flag.display()),
        ];
        Self { cluster: TestCluster::started(spec), flag, _directory: directory }
    }

    /// Runs `work` while handles fail, and checks that the server used one.
    fn while_failing<T>(&self, work: impl FnOnce() -> T) -> T {
        fs::write(&self.flag, "").expect("sets the flag");
        let result = work();
        assert!(fs::metadata(&self.flag).expect("exists").len() > 0, "no call failed");
        fs::remove_file(&self.flag).expect("clears the flag");
        result
    }
}

#[test]
fn real_truncate_stays_pending_while_the_handle_is_stale() {
    let flaky = Flaky::start();
    let (cluster, on_bfs) = (&flaky.cluster, flaky.cluster.path("bfs/f"));
    fs::write(&on_bfs, bytes(1, 3_000_000)).expect("writes");
    let client = cluster.client(30);
    let file = client.open(b"/f", libc::O_RDWR, 0).expect("opens");
    let failed = flaky.while_failing(|| file.truncate(0)).expect_err("the file is unreachable");
    assert_eq!(failed.errno(), libc::ESTALE, "{failed}");
    drop(file);

    let data = bytes(2, 100_000);
    write(&cluster.client(30), "/f", &data).expect("writes");
    cluster.bbctl_ok(&["sync", "/f"]);
    assert!(fs::read(&on_bfs).expect("reads") == data, "the old tail remains");
}

#[test]
fn real_read_of_an_unreachable_file_reports_estale_and_works_afterwards() {
    let flaky = Flaky::start();
    let data = bytes(1, 1_000);
    fs::write(flaky.cluster.path("bfs/f"), &data).expect("writes");
    let client = flaky.cluster.client(30);
    let file = client.open(b"/f", libc::O_RDONLY, 0).expect("opens");
    let mut got = vec![0; data.len()];
    let failed = flaky.while_failing(|| file.pread(&mut got, 0)).expect_err("unreachable");
    assert_eq!(failed.errno(), libc::ESTALE, "{failed}");
    assert_eq!(file.pread(&mut got, 0).expect("reads"), data.len());
    assert!(got == data);
}

#[test]
fn real_unlink_of_one_link_keeps_the_data_while_the_handle_is_stale() {
    let flaky = Flaky::start();
    let cluster = &flaky.cluster;
    let (client, data) = (cluster.client(30), bytes(1, 100_000));
    fs::write(cluster.path("bfs/a"), "").expect("creates");
    fs::hard_link(cluster.path("bfs/a"), cluster.path("bfs/b")).expect("links");
    write(&client, "/a", &data).expect("writes");
    std::thread::scope(|scope| {
        // In the grace period every file counts as open, so the unlink retries until it can hide it.
        let unlink = flaky.while_failing(|| {
            let unlink = scope.spawn(|| client.unlink(b"/a"));
            let deadline = now() + Duration::from_secs(20);
            while fs::metadata(&flaky.flag).expect("exists").len() < 3 && now() < deadline {
                pause(10);
            }
            unlink
        });
        unlink.join().expect("ends").expect("unlinks");
    });
    assert!(read(&cluster.client(30), "/b") == data);
    cluster.bbctl_ok(&["sync", "/b"]);
    assert!(fs::read(cluster.path("bfs/b")).expect("reads") == data);
}

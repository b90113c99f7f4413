//! The spellings of a path, wildcards, and ambiguous paths.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Command, Output};

use super::{assert_exits, errors, objects};
use crate::support::cluster::single;
use crate::support::{TestCluster, write};

/// A cluster with known mount points. Nothing is mounted at that of the buffer.
struct Site {
    cluster: TestCluster,
    directory: PathBuf,
}

impl Site {
    /// Each file contains its own path.
    fn with_files(paths: &[&str]) -> Self {
        let cluster = TestCluster::started(single(64));
        let client = cluster.client(60);
        for path in paths {
            let local = cluster.bfs().join(&path[1..]);
            fs::create_dir_all(local.parent().expect("a parent")).expect("directories");
            write(&client, path, path.as_bytes()).expect("written");
        }
        Self { directory: cluster.directory().to_owned(), cluster }
    }

    /// `line` is split at spaces, and "$BFS" stands for the backing file system's mount point.
    fn command(&self, line: &str) -> Command {
        let bfs = self.cluster.bfs().to_str().expect("UTF-8");
        let mut command = self.cluster.bbctl_command(&[]);
        command.args(line.split(' ').map(|word| word.replace("$BFS", bfs)));
        command.env("IM_CLIENT_BFS_PATH", bfs).env("BB_FUSE_MOUNT", "/bbfuse");
        command.current_dir(&self.directory);
        command
    }

    fn run(&self, line: &str) -> Output {
        self.command(line).output().expect("bbctl starts")
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {}", errors(&output));
        String::from_utf8(output.stdout).expect("UTF-8")
    }

    fn has(&self, path: &str) -> bool {
        self.cluster.bfs().join(path).symlink_metadata().is_ok()
    }
}

#[test]
fn every_command_accepts_every_spelling() {
    let mut site = Site::with_files(&["/job[1]/f", "/job1/f", "/other/deep/g"]);
    site.directory = site.cluster.bfs().join("job[1]");
    for path in [
        "ime://job[1]/f",
        "IME:job[1]/f",
        "ime://$BFS/job[1]/f",
        "ime:$BFS/other/../job[1]/f",
        "$BFS/job[1]/f",
        "/bbfuse/job[1]/f",
        "f",
        "bb:f",
        "../job[1]/./f",
        "?",
    ] {
        assert_eq!(site.ok(&format!("cat {path}")), "/job[1]/f", "{path}");
    }
    for command in ["ls", "stat", "frag-stat", "sync", "purge", "prestage", "pin", "unpin"] {
        site.ok(&format!("{command} f ime://job1/f $BFS/job1/f /bbfuse/job1/*"));
    }
    site.ok("mkdir a $BFS/b ime://c /bbfuse/c/d");
    site.ok("mkdir -p $BFS/p/q/r");
    site.ok("cp bb:f ime://b");
    site.ok("mv $BFS/b/f a/moved");
    site.ok("rm -R /bbfuse/b ime://c/d");
    assert!(site.has("job[1]/a/moved") && site.has("p/q/r") && site.has("c"));
    assert!(!site.has("b") && !site.has("c/d"));

    assert_exits(&site.run("cp f $BFS/copy"), 2, "must be in the buffer");
    assert_exits(&site.run("stat ime:///elsewhere"), 1, "outside the backing file system");
    symlink("../other/deep", site.directory.join("link")).expect("a link");
    assert_exits(&site.run("rm link/../f"), 1, "No such file");
    site.ok("mkdir -p bb:/other/deep");
    site.ok("cp bb:f bb:/other/f");
    site.ok("rm link/../f");
    assert!(site.has("job[1]/f") && !site.has("other/f"));
    assert_exits(&site.run("rm absent/../f"), 1, "No such file");

    site.directory = site.cluster.directory().to_owned();
    assert_exits(&site.run("stat f"), 1, "paths in the buffer are absolute");
    assert_exits(&site.run("cp bb:f copy"), 2, "paths in the buffer are absolute");
    fs::write(site.directory.join("ime:local"), "local").expect("a file");
    site.ok("cp ime:local ime://copied");
    assert_eq!(site.ok("cat /copied"), "local");
}

#[test]
fn wildcards_expand_in_the_buffer() {
    let files = ["/d1/a", "/d1/b", "/d1/.hidden", "/d2/a", "/d3", "/x/n[1]", "/x/n1"];
    let site = Site::with_files(&files);
    assert_eq!(site.ok("cat /d?/*"), "/d1/a/d1/b/d2/a");
    assert_eq!(site.ok("cat /d[!1]/a /x/n[1]"), "/d2/a/x/n[1]");
    assert_eq!(objects(site.ok("stat --json /d*/").as_bytes()).len(), 2);
    assert_exits(&site.run("sync /d*/z"), 1, "no file in the buffer matches '/d*/z'");
    site.ok("rm -f /d*/z");

    site.ok("mkdir /d*/sub /new*");
    site.ok("mkdir -p /d[1]/sub");
    assert!(["d1/sub", "d2/sub", "new*", "d[1]/sub"].iter().all(|path| site.has(path)));
    assert_exits(&site.run("cp bb:/d?/a bb:/d3"), 1, "is not a directory");
    assert_exits(&site.run("mv /d?/a /d3"), 1, "is not a directory");
    assert_exits(&site.run("mv /d3 /d?/sub"), 1, "matches 2 directories");
    assert_exits(&site.run("mv /d?/a /x"), 1, "another source was just moved there");
    assert_eq!(site.ok("cat /x/a /d2/a /d3"), "/d1/a/d2/a/d3");

    for name in [&b"odd\xff"[..], b"odd\xfe", b"odd\x1b\n"] {
        fs::write(site.cluster.bfs().join(OsStr::from_bytes(name)), "").expect("a file");
    }
    let remove = || site.command("rm").arg(OsStr::from_bytes(b"/odd\xff")).output().expect("runs");
    assert_exits(&remove(), 0, "");
    assert_exits(&remove(), 1, "cannot remove '/odd\\xff'");
    assert_eq!(site.ok("ls /odd*"), "/odd\\u{1b}\\n\n/odd\\xfe\n");
    site.ok("rm /odd*");
    assert_exits(&site.run("ls /odd*"), 1, "no file in the buffer matches");
}

#[test]
fn ambiguous_paths_never_destroy_an_unexpected_file() {
    let mut site = Site::with_files(&["/bbfuse/both", "/both", "/outer", "/dir/f"]);
    assert_eq!(site.ok("cat /bbfuse/both /bbfuse/outer"), "/bbfuse/both/outer");
    site.ok("mkdir /bbfuse/new /bbfuse/dir/new");
    site.ok("mkdir -p /bbfuse/p/q");
    assert!(site.has("bbfuse/new") && site.has("dir/new") && site.has("bbfuse/p/q"));

    assert_exits(&site.run("rm /bbfuse/both"), 0, "means bb:/bbfuse/both, not bb:/both");
    for line in [
        "rm -f /bbfuse/both",
        "rm -r /bbfuse/*",
        "purge --dirty /bbfuse/both",
        "sync --force backing /bbfuse/both",
        "mv /bbfuse/both /moved",
        "mv /outer /bbfuse/dir/f",
    ] {
        assert_exits(&site.run(line), 1, "is ambiguous");
    }
    symlink(site.cluster.bfs().join("dir"), site.directory.join("link")).expect("a link");
    assert_eq!(site.ok("ls link"), "f\nnew\n");
    assert_exits(&site.run("rm -r link"), 1, "invalid path");

    site.directory = site.cluster.bfs().join("dir");
    for path in [".", "..", "bb:./", "", "bb:", "ime://", "$BFS", "../../bfs"] {
        assert_exits(&site.run(&format!("rm -rf {path}")), 1, "");
    }
    assert_eq!(site.ok("cat /both /outer /dir/f"), "/both/outer/dir/f");
}

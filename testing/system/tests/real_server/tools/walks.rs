//! Commands that change a tree while they walk it.

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::process::Command;

use rustix::fs::{CWD, FileType, Mode, mknodat};

use super::{assert_exits, object};
use crate::support::TestCluster;
use crate::support::cluster::single;
use crate::support::mount::output_of;

/// More than a batch of `cp` or `rm`. FIFOs fill the batches, and cost no time to copy.
const FIFOS: u64 = 4_200;

#[test]
fn real_cp_and_rm_handle_trees_of_several_batches() {
    let cluster = TestCluster::started(single(64));
    let at = |name: &str| cluster.bfs().join(name);
    let counts = |arguments: &[&str]| {
        let summary = object(cluster.bbctl_ok(&[&["--json"], arguments].concat()).as_bytes());
        ["files", "directories"].map(|key| summary[key].as_u64().expect("a number"))
    };
    for name in ["tree/a", "tree/many", "tree/z"] {
        fs::create_dir_all(at(name)).expect("directories");
    }
    for number in 0..FIFOS {
        let path = at(&format!("tree/many/{number}"));
        mknodat(CWD, path, FileType::Fifo, Mode::RUSR, 0).expect("a FIFO");
    }
    fs::write(at("tree/a/first"), "data").expect("a file");
    fs::hard_link(at("tree/a/first"), at("tree/many/last")).expect("a link");
    let tree = at("tree").display().to_string();

    assert_eq!(counts(&["cp", "-rp", "--jobs", "1", &tree, "bb:/copy"]), [2, 4]);
    let stat = |name: &str| at(name).metadata().expect("stat");
    assert_eq!(stat("copy/a/first").ino(), stat("copy/many/last").ino());
    for name in ["", "a", "many", "z"] {
        let mtime = |root| stat(&format!("{root}/{name}")).modified().expect("a time");
        assert_eq!(mtime("copy"), mtime("tree"), "{name}");
    }

    // A copy into its own source holds the source as it was, however the two are named.
    symlink("tree/z", at("link")).expect("a link");
    let (local, linking) = (format!("{tree}/z/in"), cluster.path("linking"));
    for (from, to) in [("bb:/tree", "bb:/link/in"), (&tree, "bb:/tree/z/in"), ("bb:/tree", &local)]
    {
        assert_eq!(counts(&["cp", "-r", from, to]), [2, 4], "{from} {to}");
        assert_eq!(counts(&["rm", "-r", "/tree/z/in"]), [2, 4], "{from} {to}");
    }
    fs::create_dir(&linking).expect("a directory");
    for name in ["many", "z"] {
        symlink(at("tree").join(name), linking.join(name)).expect("a link");
    }
    let from = linking.to_str().expect("UTF-8");
    assert_eq!(counts(&["cp", "-rL", from, "bb:/tree/z/in"]), [1, 3]);
    symlink(".", linking.join("loop")).expect("a link");
    assert_exits(&cluster.bbctl(&["cp", "-rL", from, "bb:/loop"]), 1, "leads back to itself");

    assert_eq!(counts(&["rm", "-r", "/tree"]), [FIFOS + 3, 7]);
    assert!(!at("tree").exists());
}

#[test]
fn real_cp_reads_a_backing_path_through_its_buffer_or_fails() {
    let cluster = TestCluster::started(single(64));
    let input = cluster.path("input");
    fs::write(&input, "unsynced").expect("a file");
    cluster.bbctl_ok(&["mkdir", "bb:/run"]);
    cluster.bbctl_ok(&["cp", input.to_str().expect("UTF-8"), "bb:/run/result"]);
    let linking = cluster.path("linking");
    fs::create_dir(&linking).expect("a directory");
    symlink(cluster.bfs().join("run"), linking.join("run")).expect("a link");
    let from = linking.to_str().expect("UTF-8");
    cluster.bbctl_ok(&["cp", "-rL", from, "bb:/copy"]);
    assert_eq!(cluster.bbctl_ok(&["cat", "bb:/copy/run/result"]), "unsynced");

    let other = TestCluster::started(single(64));
    assert_exits(&other.bbctl(&["cp", "-rL", from, "bb:/copy"]), 1, "another cluster");
    let result = cluster.bfs().join("run/result").display().to_string();
    assert_exits(&other.bbctl(&["cp", &result, "bb:/result"]), 1, "another cluster");
    assert!(!other.bfs().join("result").exists());

    cluster.bbctl_ok(&["mkdir", "bb:/tree"]);
    cluster.bbctl_ok(&["tree", "write-back", "bb:/tree"]);
    let tree = cluster.bfs().join("tree").display().to_string();
    assert_exits(&cluster.bbctl(&["cp", "-rL", &tree, "bb:/new"]), 1, "write-back tree");
}

#[test]
fn real_cp_refuses_a_backing_directory_inside_a_local_source() {
    let (cluster, other) = (TestCluster::started(single(64)), TestCluster::started(single(64)));
    let (input, above) = (cluster.path("input"), cluster.path("above"));
    fs::write(&input, "unsynced").expect("a file");
    cluster.bbctl_ok(&["cp", input.to_str().expect("UTF-8"), "bb:/result"]);
    let inner = above.join("deep/bfs");
    fs::create_dir_all(&inner).expect("a directory");
    fs::write(above.join("plain"), "plain").expect("a file");
    let mut bind = Command::new("mount");
    output_of(bind.arg("--bind").arg(cluster.bfs()).arg(&inner));
    let arguments = ["cp", "-r", above.to_str().expect("UTF-8"), "bb:/copy"];
    let outputs = [&cluster, &other].map(|target| target.bbctl(&arguments));
    output_of(Command::new("umount").arg(&inner));
    for (target, output) in [&cluster, &other].into_iter().zip(outputs) {
        assert_exits(&output, 1, "deep/bfs': it is the backing directory of a buffer");
        assert_eq!(target.bbctl_ok(&["cat", "bb:/copy/plain"]), "plain");
        assert_eq!(target.bbctl_ok(&["ls", "bb:/copy/deep/bfs"]), "");
    }
}

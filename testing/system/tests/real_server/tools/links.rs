//! `cp` with symbolic links, hard links and holes, and listings of many files.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode, mknodat};
use serde_json::Value;

use super::{assert_exits, object, objects};
use crate::support::cluster::single;
use crate::support::{TestCluster, bytes};

const MIB: u64 = 1 << 20;

#[test]
fn real_cp_keeps_links_and_holes() {
    let cluster = TestCluster::started(single(64));
    trees_survive_every_direction_and_a_second_copy(&cluster);
    links_in_the_destination_are_not_followed(&cluster);
    a_link_does_not_replace_its_own_target(&cluster);
    plain_cp_keeps_holes(&cluster);
    long_listing_spans_batches(&cluster);
}

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

fn create_sparse(path: &Path, size: u64, data: &[(u64, usize)]) {
    let file = File::create(path).expect("a file");
    file.set_len(size).expect("truncates");
    for (offset, len) in data {
        file.write_all_at(&bytes(*offset, *len), *offset).expect("written");
    }
}

/// Each entry's mtime, and its link text or its contents and the first name of its inode.
fn describe(root: &Path) -> BTreeMap<PathBuf, (i64, PathBuf, Vec<u8>)> {
    let (mut all, mut first_names) = (BTreeMap::new(), BTreeMap::new());
    let mut open = vec![root.to_owned()];
    while let Some(path) = open.pop() {
        let (of, name) = (path.symlink_metadata().expect("stat"), path.strip_prefix(root));
        let name = name.expect("below the root").to_owned();
        let (link, data) = if of.is_dir() {
            let entries = path.read_dir().expect("lists").map(|entry| entry.expect("lists").path());
            let mut entries: Vec<_> = entries.collect();
            entries.sort();
            open.extend(entries);
            continue;
        } else if of.is_symlink() {
            (path.read_link().expect("readlink"), b"link".to_vec())
        } else if of.is_file() {
            let first = first_names.entry(of.ino()).or_insert_with(|| name.clone());
            (first.clone(), fs::read(&path).expect("read"))
        } else {
            continue;
        };
        all.insert(name, (of.mtime_nsec(), link, data));
    }
    all
}

fn trees_survive_every_direction_and_a_second_copy(cluster: &TestCluster) {
    let (tree, back) = (cluster.path("tree"), cluster.path("back"));
    let at = |name: &str| tree.join(name);
    fs::create_dir_all(at("sub")).expect("directories");
    fs::create_dir(&back).expect("a directory");
    for name in ["one", "split", "joined", "to-link"] {
        fs::write(at(name), name).expect("a file");
    }
    for (old, new) in [("one", "sub/two"), ("one", "three"), ("split", "sub/split")] {
        fs::hard_link(at(old), at(new)).expect("a link");
    }
    for (target, name) in [("../one", "sub/up"), ("/absent", "dangling"), ("sub", "to-file")] {
        symlink(target, at(name)).expect("a link");
    }
    mknodat(CWD, at("fifo"), FileType::Fifo, Mode::RUSR, 0).expect("a FIFO");
    create_sparse(&at("sparse"), 8 * MIB, &[(MIB + 1, 5000), (5 * MIB, 70_000)]);
    cluster.bbctl_ok(&["mkdir", "/first", "/second"]);
    let copy_around = |counts: [u64; 3]| {
        let ways = [
            (text(&tree), "bb:/first"),
            ("bb:/first/tree", "bb:/second"),
            ("bb:/second/tree", text(&back)),
        ];
        for (from, to) in ways {
            let summary = cluster.bbctl_ok(&["--json", "cp", "-rp", "--fsync", from, to]);
            let summary = object(summary.as_bytes());
            let counted = ["files", "hard_links", "symbolic_links"].map(|key| summary[key].clone());
            assert_eq!(counted, counts.map(Value::from), "{from}: {summary}");
        }
        let (wanted, found) = (describe(&tree), describe(&back.join("tree")));
        assert!(wanted.keys().eq(found.keys()), "{:?}", found.keys());
        for (name, entry) in &wanted {
            assert!(found[name] == *entry, "{name:?} differs");
        }
        assert!(back.join("tree/sparse").metadata().expect("stat").blocks() * 512 < MIB);
    };
    copy_around([8, 3, 3]);
    copy_around([8, 3, 3]);

    for name in ["sub/split", "joined", "to-link", "to-file", "dangling"] {
        fs::remove_file(at(name)).expect("removed");
    }
    fs::write(at("sub/split"), "now a file of its own").expect("a file");
    fs::hard_link(at("one"), at("joined")).expect("a link");
    symlink("one", at("to-link")).expect("a link");
    fs::write(at("to-file"), "now a file").expect("a file");
    symlink("elsewhere", at("dangling")).expect("a link");
    create_sparse(&at("sparse"), 8 * MIB, &[(3 * MIB, 10)]);
    copy_around([8, 3, 3]);
}

fn links_in_the_destination_are_not_followed(cluster: &TestCluster) {
    let plain = cluster.path("plain/in");
    fs::create_dir_all(plain.join("directory/below")).expect("directories");
    for name in ["file", "new", "directory/kept", "directory/below/file"] {
        fs::write(plain.join(name), "copied").expect("a file");
    }
    let linking = cluster.path("linking/in");
    fs::create_dir_all(&linking).expect("directories");
    for (target, name) in [("/kept", "file"), ("/new", "new"), ("", "directory")] {
        symlink(format!("../other{target}"), linking.join(name)).expect("a link");
    }
    cluster.bbctl_ok(&["cp", "-r", text(&cluster.path("plain")), "bb:/plain"]);
    cluster.bbctl_ok(&["cp", "-r", text(&cluster.path("linking")), "bb:/linking"]);
    let local = cluster.path("guarded");
    for (to, root) in
        [("bb:/guarded", cluster.bfs().join("guarded")), (text(&local), local.clone())]
    {
        let other = root.join("other");
        fs::create_dir_all(&other).expect("directories");
        fs::write(other.join("kept"), "kept").expect("a file");
        let state = || (describe(&other), other.metadata().expect("stat").mtime_nsec());
        let before = state();
        cluster.bbctl_ok(&["cp", "-r", "bb:/linking/in", to]);
        let output = cluster.bbctl(&["cp", "-rp", "bb:/plain/in", to]);
        assert_exits(&output, 1, "in/directory': it is a symbolic link");
        assert!(root.join("in/file").symlink_metadata().expect("stat").is_file());

        // In one command, the links of the first source must not divert the second.
        cluster.bbctl_ok(&["sync", "-r", "/"]);
        fs::remove_dir_all(root.join("in")).expect("removed");
        let output = cluster.bbctl(&["cp", "-rp", "bb:/linking/in", "bb:/plain/in", to]);
        assert_exits(&output, 1, "cannot create symbolic link");

        symlink("other", root.join("plain")).expect("a link");
        let sources = ["bb:/plain/in/file", "bb:/plain/in/new"];
        let output = cluster.bbctl(&["cp", "-r", "--parents", sources[0], sources[1], to]);
        assert_exits(&output, 1, "plain': it is a symbolic link");
        cluster.bbctl_ok(&["sync", "-r", "/"]);
        assert_eq!(state(), before, "{to}");

        // The destination argument itself is followed.
        cluster.bbctl_ok(&["cp", "-r", "bb:/plain/in", &format!("{to}/plain")]);
        assert!(other.join("in/directory/below/file").exists());
    }
}

fn a_link_does_not_replace_its_own_target(cluster: &TestCluster) {
    let root = cluster.bfs().join("own");
    for name in ["links/in", "in"] {
        fs::create_dir_all(root.join(name)).expect("directories");
    }
    fs::write(root.join("in/data"), "the only copy").expect("a file");
    symlink("../../in/data", root.join("links/in/data")).expect("a link");
    for to in ["bb:/own", text(&root)] {
        assert_exits(&cluster.bbctl(&["cp", "-r", "bb:/own/links/in", to]), 1, "are the same file");
    }
    assert_eq!(cluster.bbctl_ok(&["cat", "/own/in/data"]), "the only copy");
}

/// The large file would not fit on the devices without its holes.
fn plain_cp_keeps_holes(cluster: &TestCluster) {
    let (source, back) = (cluster.path("holes"), cluster.path("holes-back"));
    let large = [(0, 10), (70 * MIB - 3, 2 << 20), (4096 * MIB - 7, 7)];
    for (size, data) in [(4096 * MIB, &large[..]), (4096 * MIB + 5, &large[..2]), (MIB, &[])] {
        create_sparse(&source, size, data);
        cluster.bbctl_ok(&["cp", text(&source), "bb:/holes"]);
        for is_purged in [false, true] {
            if is_purged {
                cluster.bbctl_ok(&["sync", "/holes"]);
                cluster.bbctl_ok(&["purge", "/holes"]);
            }
            let summary = cluster.bbctl_ok(&["--json", "cp", "bb:/holes", text(&back)]);
            assert_eq!(object(summary.as_bytes())["bytes"], size);
            let (file, of) = (File::open(&back).expect("opens"), back.metadata().expect("stat"));
            assert!(of.len() == size && of.blocks() * 512 < size.min(3 * MIB), "{of:?}");
            for (offset, len) in data {
                let mut found = vec![0; *len];
                file.read_exact_at(&mut found, *offset).expect("read");
                assert!(found == bytes(*offset, *len), "at {offset}");
            }
        }
    }
    cluster.bbctl_ok(&["cp", "bb:/holes", "/dev/null"]);
}

fn long_listing_spans_batches(cluster: &TestCluster) {
    let directory = cluster.bfs().join("many");
    fs::create_dir(&directory).expect("a directory");
    for number in 0..2100 {
        create_sparse(&directory.join(format!("{number:04}")), number, &[]);
    }
    let lines = objects(cluster.bbctl_ok(&["--json", "ls", "-l", "/many"]).as_bytes());
    assert!(lines.iter().map(|line| line["size"].as_u64()).eq((0..2100).map(Some)));
}

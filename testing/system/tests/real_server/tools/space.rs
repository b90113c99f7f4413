//! `df`, and the warnings about dirty data that stays in the buffer.

use std::fs;

use super::{assert_exits, errors, object};
use crate::support::cluster::single;
use crate::support::{TestCluster, bytes, read, write};

const MIB: usize = 1 << 20;

#[test]
fn df_and_purge_account_for_dirty_and_clean_data() {
    let cluster = TestCluster::started(single(64));
    let client = cluster.client(60);
    write(&client, "/dirty", &bytes(1, 2 * MIB)).expect("written");
    write(&client, "/clean", &bytes(2, 4 * MIB)).expect("written");
    cluster.bbctl_ok(&["sync", "/clean"]);

    let df = object(cluster.bbctl_ok(&["df", "--json"]).as_bytes());
    let figure = |row: &str, key: &str| df[row][key].as_u64().expect("a number");
    assert!(df["buffer"]["dirty_bytes"] == 2 * MIB && df["buffer"]["clean_bytes"] == 4 * MIB);
    let [size, used, free] =
        ["capacity_bytes", "used_bytes", "free_bytes"].map(|key| figure("buffer", key));
    assert!((200 << 20..=256 << 20).contains(&size) && used >= 9 << 20, "{df}");
    assert_eq!(used + free, size, "{df}");
    // The reserves are not for clients.
    assert!((free / 2..free / 3 * 2).contains(&figure("usable", "free_bytes")), "{df}");
    let backing = rustix::fs::statvfs(cluster.bfs()).expect("statvfs");
    assert_eq!(figure("backing", "capacity_bytes"), backing.f_blocks * backing.f_frsize);
    let text = cluster.bbctl_ok(&["df"]);
    assert!(text.contains("after 2+1 parity") && text.contains("2.00 MiB dirty"), "{text}");
    assert!(text.lines().all(|line| line.len() <= 80), "{text}");

    let purge = cluster.bbctl(&["purge", "-R", "/", "--json"]);
    assert_exits(&purge, 0, "left 2.00 MiB of dirty data in 1 file; run `bbctl sync`");
    let summary = object(&purge.stdout);
    assert!(summary["dirty_files"] == 1 && summary["dirty_bytes"] == 2 * MIB, "{summary}");
    assert!(read(&client, "/dirty") == bytes(1, 2 * MIB));
    for operation in ["sync", "purge"] {
        assert_eq!(errors(&cluster.bbctl(&[operation, "-r", "/"])), "");
    }
}

#[test]
fn sync_of_the_root_reports_stranded_files() {
    let cluster = TestCluster::started(single(64));
    write(&cluster.client(60), "/gone", &bytes(1, MIB)).expect("written");
    fs::remove_file(cluster.bfs().join("gone")).expect("removed");
    let sync = cluster.bbctl(&["sync", "-r", "/", "--json"]);
    assert_exits(&sync, 1, "cannot sync '/gone': it was deleted or replaced directly");
    assert_exits(&sync, 1, "did not sync 1 stranded file with 1.00 MiB of dirty data");
    let summary = object(&sync.stdout);
    assert!(summary["stranded_files"] == 1 && summary["stranded_bytes"] == MIB, "{summary}");
}

#[test]
fn sync_through_a_link_publishes_all_names_and_reports_stranded_files() {
    let cluster = TestCluster::started(single(64));
    let client = cluster.client(60);
    for name in ["tree", "plain"] {
        fs::create_dir(cluster.bfs().join(name)).expect("mkdir");
        std::os::unix::fs::symlink(name, cluster.bfs().join(format!("to-{name}"))).expect("a link");
    }
    cluster.bbctl_ok(&["tree", "write-back", "/tree"]);
    cluster.bbctl_ok(&["mkdir", "/tree/empty"]);
    cluster.bbctl_ok(&["sync", "-r", "/to-tree"]);
    assert!(cluster.bfs().join("tree/empty").is_dir());
    write(&client, "/plain/f", b"first").expect("written");
    assert!(
        object(&cluster.bbctl(&["df", "--json"]).stdout)["buffer"]["oldest_unsynced_seconds"]
            .is_u64()
    );
    fs::remove_file(cluster.bfs().join("plain/f")).expect("removed");
    assert_exits(&cluster.bbctl(&["sync", "-r", "/to-plain"]), 1, "cannot sync '/plain/f'");
    write(&client, "/plain/f", b"second").expect("written");
    cluster.bbctl_ok(&["sync", "-r", "/to-plain"]);
}

//! A partition is abandoned, and programs use its files through the mount and the preload library.

use std::fs;

use bb_testkit::ClusterSpec;
use bb_testkit::clock::wait;

use crate::support::cluster::{GROUPS_LOST, server, spec};
use crate::support::mount::{TestMount, can_mount, output_of};
use crate::support::programs::preloaded;
use crate::support::{TestCluster, read, write};

/// `$1` and `$2` are quarantined.
const SCRIPT: &str = r#"
    set -e
    fails() { "$@" 2>&1 | grep -q 'Input/output error' || { echo "no EIO: $*" >&2; exit 1; }; }
    fails cat "$1"
    fails dd if=/dev/zero of="$1" bs=1 count=1 conv=notrunc,fsync
    fails dd if=/dev/zero of="$1" bs=1 count=1 conv=notrunc oflag=append
    fails sh -c 'cat <>"$0"' "$1"
    echo replaced >"$1"; cat "$1"
    mv "$2" "$2.moved"; fails cat "$2.moved"; rm "$2.moved"
    for n in 1 2 3 4 5 6 7 8 9; do echo $n >>"$2.$n"; done; cat "$2".? | wc -l
"#;

#[test]
fn real_file_of_an_abandoned_partition_never_reads_as_its_old_contents() {
    let (geometry, servers) = ("1+0".to_owned(), vec![server(1, 128); 3]);
    let mut cluster =
        TestCluster::started(ClusterSpec { geometry, status_timeout_seconds: 1, ..spec(servers) });
    cluster.allow_errors(GROUPS_LOST);
    cluster.wait_until_balanced(60).expect("the cluster forms");
    let client = cluster.client(60);
    let names: Vec<String> = (0..100).map(|number| format!("f{number}")).collect();
    for name in &names {
        fs::write(cluster.bfs().join(name), "old").expect("written");
        write(&client, &format!("/{name}"), b"new").expect("written");
    }
    cluster.kill(2);
    // Whether the inventory has these recent files depends on timing. The quarantine does not.
    for entry in fs::read_dir(cluster.bfs().join(".burstbay")).expect("listed").flatten() {
        if entry.file_name().to_string_lossy().starts_with("unsynced.3.") {
            fs::remove_file(entry.path()).expect("removed");
        }
    }
    cluster.wait("the node is down", 60, |status| status["nodes"][2]["state"] == "down");
    let ejected =
        super::salvage::bbadm(&cluster, 3, "--timeout 60 cluster eject 3 --yes --force --wait");
    assert!(
        ejected.contains("lost the last replica") && !ejected.contains("finished"),
        "{ejected}"
    );

    let open = |name: &str| client.open(format!("/{name}").as_bytes(), libc::O_RDONLY, 0).map(drop);
    let mut lost = Vec::new();
    for name in &names {
        match open(name) {
            Ok(()) => assert_eq!(read(&client, &format!("/{name}")), b"new"),
            Err(error) if error.errno() == libc::EIO => lost.push(name),
            Err(error) => panic!("{name}: {error}"),
        }
    }
    let errors = cluster.bbctl(&["sync", "-r", "/"]).stderr;
    let errors = String::from_utf8_lossy(&errors);
    assert_eq!(errors.matches("abandoned partition").count(), lost.len(), "{errors}");
    if can_mount() {
        let mount = TestMount::new(&cluster, &[]);
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", SCRIPT, "sh"]).args([mount.join(lost[0]), mount.join(lost[1])]);
        assert_eq!(output_of(&mut shell), "replaced\n9\n");
    }
    let root = cluster.path("unmounted");
    let mut shell = preloaded(&cluster, &root);
    shell.args(["sh", "-c", SCRIPT, "sh"]).args([root.join(lost[2]), root.join(lost[3])]);
    assert_eq!(output_of(&mut shell), "replaced\n9\n");

    wait("the loss is accepted", 60, || {
        // The command fails until the last partition is examined.
        let mut accept = cluster.client_command("bbadm");
        let accepted = accept.args(["cluster", "lost", "--accept"]).output().expect("starts");
        Ok(accepted.status.success() && open(lost[4]).is_ok())
    })
    .expect("the file opens");
    assert_eq!(read(&client, &format!("/{}", lost[4])), b"old");
}

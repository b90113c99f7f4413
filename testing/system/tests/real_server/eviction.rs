//! Metadata of files that have left the buffer.

use bb_testkit::ClusterSpec;

use crate::support::cluster::single;
use crate::support::{TestCluster, read, write};

#[test]
fn real_purged_files_keep_no_metadata() {
    const FILES: u64 = 200;
    let cluster = TestCluster::started(ClusterSpec { partitions: Some(1), ..single(64) });
    let used = |status: &serde_json::Value| {
        status["nodes"][0]["metadata_bytes"].as_u64().expect("a number")
    };
    let client = cluster.client(30);
    let empty = used(&cluster.status());
    for number in 0..FILES {
        write(&client, &format!("/{number}"), number.to_string().as_bytes()).expect("writes");
    }
    assert!(used(&cluster.status()) > empty + FILES * 600);
    cluster.bbctl_ok(&["sync", "-r", "/"]);
    cluster.bbctl_ok(&["purge", "-r", "/"]);
    // Each parity group leaves a tombstone for a minute: 40 bytes, and 240 for each partition and
    // second in which groups were written.
    cluster.wait("the records are evicted", 30, |status| used(status) < empty + FILES * 150);
    assert_eq!(read(&client, "/199"), b"199");
}

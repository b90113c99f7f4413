//! Helpers for tests that inject failures while automatic sync and purge run all the time.
//!
//! A synced file survives any failure of the buffer, so it proves nothing about redundancy. These
//! tests therefore pin some files, whose data then exists only in the buffer.

use bb_client::blocking::Client;
use bb_proto::meta::Residency;
use bb_testkit::clock;

use crate::support::TestCluster;

/// Pins a file, which is created if necessary.
pub fn pin(client: &Client, path: &str) {
    let file = client.open(path.as_bytes(), libc::O_WRONLY | libc::O_CREAT, 0o644).expect("opens");
    file.start(Residency::Pin, 0, 0, 0).and_then(|pin| pin.wait(|_| {})).expect("pins");
    file.close().expect("closes");
}

/// Waits until the servers have synced and purged `files` by themselves, and verifies them on the
/// backing file system.
pub fn check_evicted<'a>(
    cluster: &TestCluster,
    files: impl IntoIterator<Item = (&'a String, &'a Vec<u8>)>,
) {
    let (client, mut checked_bytes) = (cluster.client(60), 0);
    for (path, data) in files {
        let file = client.open(path.as_bytes(), libc::O_RDONLY, 0).expect("opens");
        let evicted = clock::wait(&format!("the automatic sync and purge of {path}"), 90, || {
            let bytes = file.fragment_statistics().expect("counts").bytes.unwrap_or_default();
            Ok(bytes.dirty + bytes.pending + bytes.clean == 0)
        });
        evicted.unwrap_or_else(|error| panic!("{error}\n{:#}", cluster.status()));
        file.close().expect("closes");
        let found = std::fs::read(cluster.bfs().join(&path[1..])).expect("exists");
        assert!(found == *data, "{path} on the backing file system");
        checked_bytes += data.len();
    }
    assert!(checked_bytes > 0, "the test wrote no unpinned data");
    client.disconnect().expect("ends");
}

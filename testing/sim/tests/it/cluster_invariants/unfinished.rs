//! A partly synced file does not look finished on the backing file system.

use bb_proto::meta::{Credentials, Residency};
use bb_server::bfs::Bfs;

use super::stranded::write;
use super::{FLAGS, REGION_BYTES, client, in_cluster};

#[test]
fn backing_file_gets_its_mtime_from_the_sync_of_its_last_region() {
    in_cluster(3, |world| async move {
        let process = client(&world).await;
        let client = &process.client;
        for region in 0..3 {
            write(client, "/f", region * REGION_BYTES, b"data").await;
        }
        let finished = client.stat(b"/f").await.expect("found");
        let file = client.open(b"/f", FLAGS, 0o644).await.expect("opened");
        let bfs = world.bfs.process();
        for region in [2, 0, 1] {
            let sync = file.start(Residency::Sync, region * REGION_BYTES, REGION_BYTES, 0);
            sync.await.expect("started").wait(|_| ()).await.expect("synced");
            let found = bfs.lookup(&Credentials::default(), b"/f", true).await.expect("found");
            let backing = found.attributes;
            assert_eq!(backing.size, finished.size);
            let earlier_seconds = (finished.mtime_ns - backing.mtime_ns) / 1_000_000_000;
            assert_eq!(earlier_seconds, if region == 1 { 0 } else { 2 }, "region {region}");
            assert_eq!(client.stat(b"/f").await.expect("found").mtime_ns, finished.mtime_ns);
        }
    });
}

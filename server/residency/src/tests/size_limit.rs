//! Tests of a buffered file that is larger than the backing file system allows.

use bb_proto::meta::{FileSize, FileTruncate, Residency, encode};
use bb_proto::{Failure, Kind};

use super::world::{HANDLE, ServerProcess, server, simulate};

const LIMIT: u64 = 10_000;

async fn truncate(node: &ServerProcess, size: u64) -> Result<(), Failure> {
    let capability = (&server()).into();
    let request = FileTruncate { capability, size, session: 1, sequence: size };
    node.call(Kind::FileTruncate, 0, encode(&request)).await.map(drop)
}

#[test]
fn sync_of_an_oversized_file_writes_the_valid_part_until_it_is_truncated() {
    simulate(1, |world| async move {
        let node = world.start_with_an_empty_file().await;
        node.write(&world, 0, &[1; 12_000]).await;
        node.write(&world, 3 << 20, &[2; 1_000]).await;
        world.bfs.file_size_max.set(LIMIT);
        for _ in 0..2 {
            assert_eq!(node.run(Residency::Sync, 0).await.unwrap_err().errno, libc::EFBIG);
            assert!(world.bfs.get(HANDLE).durable == [1; 10_000]);
            assert_eq!(node.counts().await.dirty, 3_000, "the rest stays in the buffer");
        }
        assert_eq!(truncate(&node, LIMIT + 1).await.unwrap_err().errno, libc::EFBIG);
        assert_eq!(node.counts().await.dirty, 3_000);
        truncate(&node, LIMIT).await.unwrap();
        node.run(Residency::Sync, 0).await.unwrap();
        assert_eq!((node.stat().await.size, node.counts().await.dirty), (LIMIT, 0));
    });
}

#[test]
fn size_update_beyond_the_limit_is_refused() {
    simulate(1, |world| async move {
        world.bfs.file_size_max.set(LIMIT);
        let node = world.start_with_an_empty_file().await;
        let (capability, epoch) = ((&server()).into(), node.epoch().0);
        let update = FileSize { capability, epoch, size: LIMIT + 1, ..FileSize::default() };
        let refused = node.call(Kind::FileSize, 0, encode(&update)).await.map(drop);
        assert_eq!(refused.unwrap_err().errno, libc::EFBIG);
        assert_eq!(node.stat().await.size, 0);
    });
}

//! Tests of the detection and reporting of corrupt blocks.

use std::rc::Rc;
use std::time::Duration;

use bb_proto::meta::{decode, encode};
use bb_proto::scrub::{Defect, VerifyBlock, VerifyBlockReply};
use bb_proto::{Failure, GetBlock, GetBlockReply, Header, Kind, ServiceClass};
use bb_server::blockstore::BlockKey;
use bb_transport::{Incoming, Peer, Response, Role};

use crate::world::{DEVICE, Process, World, capability, formatted, key, put_of};

/// The device offset of the first block.
const FIRST: u64 = 1 << 20;

async fn send(
    process: &Process,
    role: Role,
    kind: Kind,
    body: Vec<u8>,
) -> Result<Response, Failure> {
    let header = Header { fence: 1, ..Header::request(kind, ServiceClass::Client) };
    let peer = Rc::new(Peer::new(1, role, "reader".into()));
    process.store.serve(Incoming { header, body, payload: None, peer }).await
}

/// Reads the first chunk `times` times, as a client.
async fn read(process: &Process, block: BlockKey, times: usize) {
    let get = GetBlock {
        pg: block.pg,
        capability: capability(),
        index: block.index,
        chunk_log2: 12,
        chunk_first: 0,
        chunk_count: 1,
        extra_runs: Vec::new(),
        pages: 0..0,
    };
    for _ in 0..times {
        let _ = send(process, Role::Client, Kind::GetBlock, get.encode()).await;
    }
}

/// The number of reports that home has after ten more seconds.
async fn reports(world: &World) -> usize {
    world.rt.sleep(Duration::from_secs(10)).await;
    world.home.reports.borrow().len()
}

#[test]
fn retry_of_a_corrupt_read_is_reported_once_and_that_of_an_intact_one_never() {
    formatted(1, 8, |world| async move {
        let (process, block) = (world.start().await, key(1, 2));
        process.put(block, 14).await.unwrap();
        read(&process, block, 4).await;
        assert_eq!(reports(&world).await, 0);
        world.data.flip_bit(FIRST);
        read(&process, block, 2).await;
        assert_eq!(reports(&world).await, 1);
        let report = world.home.reports.borrow()[0];
        assert_eq!((report.pg.into(), report.index, report.device), (block.pg, 2, DEVICE.0));
        read(&process, block, 100).await;
        assert!(reports(&world).await <= 3, "reports are limited");
        assert_eq!(process.store.status().corrupt_blocks, 1);
    });
}

#[test]
fn media_error_is_reported_when_home_replies_again() {
    formatted(2, 8, |world| async move {
        let (process, block) = (world.start().await, key(1, 0));
        process.put(block, 14).await.unwrap();
        world.data.break_block(FIRST);
        world.home.unresponsive.set(true);
        read(&process, block, 1).await;
        assert_eq!(reports(&world).await, 0);
        world.home.unresponsive.set(false);
        assert_eq!(reports(&world).await, 1);
    });
}

#[test]
fn suspect_that_is_freed_meanwhile_is_not_reported() {
    formatted(3, 8, |world| async move {
        let (process, block) = (world.start().await, key(1, 0));
        process.put(block, 14).await.unwrap();
        world.data.flip_bit(FIRST);
        world.home.unresponsive.set(true);
        read(&process, block, 2).await;
        process.free(block).await.unwrap();
        world.home.unresponsive.set(false);
        assert_eq!(reports(&world).await, 0);
    });
}

#[test]
fn verify_names_each_defect() {
    formatted(4, 8, |world| async move {
        let (process, block) = (world.start().await, key(1, 0));
        let chunk_crcs = put_of(block, 14, 12).chunk_crcs;
        let crc = bb_erasure::crc32c(&GetBlockReply { chunk_crcs }.encode());
        let pg = block.pg.into();
        let good =
            VerifyBlock { pg, index: 0, crc, block_log2: 14, chunk_log2: 12, wants_payload: true };
        let verdict = async |verify: VerifyBlock| {
            let reply =
                send(&process, Role::Server, Kind::VerifyBlock, encode(&verify)).await.unwrap();
            let verdict: VerifyBlockReply = decode(&reply.body).unwrap();
            assert_eq!(reply.payload.is_empty(), verdict.defect.is_some());
            verdict.defect.map(|_| verdict.defect())
        };
        assert_eq!(verdict(good).await, Some(Defect::Absent));
        process.put(block, 14).await.unwrap();
        assert_eq!(verdict(good).await, None);
        assert_eq!(verdict(VerifyBlock { crc: !crc, ..good }).await, Some(Defect::Mismatch));
        world.data.flip_bit(FIRST + 9000);
        assert_eq!(verdict(good).await, Some(Defect::Checksum));
        world.data.break_block(FIRST);
        assert_eq!(verdict(good).await, Some(Defect::Unreadable));
    });
}

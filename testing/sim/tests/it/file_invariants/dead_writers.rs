//! The size of a file whose writer has died without reporting it.

use std::time::Duration;

use bb_proto::meta::{
    FileHandle, FileRegions, FileStat, FileState, FileTruncate, SessionRenew, decode, encode,
};
use bb_proto::{Fid, Kind, RegionIndex};
use futures_util::future::join;

use super::NEW;
use super::world::{Client, LEASE, home, simulate};

/// Some of these regions are in the file's partition, and some in others.
const REGIONS: u32 = 8;
const LEN: u32 = 700;

fn end_of(region: u32) -> u64 {
    (u64::from(region) << 20) + u64::from(LEN)
}

async fn write_unreported(writer: &Client<'_>, region: u32) -> (Fid, FileHandle) {
    let (fid, handle) = writer.open(&format!("/f{region}"), NEW).await.expect("create");
    let regions = FileRegions { capability: handle.capability.clone(), run: 0, regions: REGIONS };
    writer.world.call(Kind::FileRegions, home(fid), encode(&regions)).await.expect("registered");
    writer.commit_in(fid, &handle, RegionIndex(region), LEN).await.expect("committed");
    (fid, handle)
}

async fn end_opens(writer: &Client<'_>, fid: Fid) {
    let end = encode(&SessionRenew { session: writer.session.0, ..SessionRenew::default() });
    writer.world.call_as_server(Kind::SessionClose, home(fid), end).await.expect("ended");
}

/// Truncates a file to 10 bytes, and calls `during` with the new epoch once the intent is logged.
async fn truncate(
    client: &Client<'_>,
    fid: Fid,
    handle: &FileHandle,
    during: impl AsyncFnOnce(u64),
) {
    let (world, capability) = (client.world, handle.capability.clone());
    let (session, sequence) = (client.session.0, client.next_sequence());
    let request = encode(&FileTruncate { capability, size: 10, session, sequence });
    let stat = encode(&FileStat { fid: fid.into(), ..FileStat::default() });
    let watch = async {
        loop {
            let reply = world.call(Kind::FileStat, home(fid), stat.clone()).await.expect("stat");
            let state: FileState = decode(&reply).expect("state");
            if state.epoch > handle.epoch {
                assert!(state.truncating);
                return during(state.epoch).await;
            }
            world.rt.sleep(Duration::from_micros(1)).await;
        }
    };
    // After an error, the server completes the truncate by itself.
    let _ = join(world.call(Kind::FileTruncate, home(fid), request), watch).await;
    world.rt.sleep(Duration::from_secs(5)).await;
}

#[test]
fn invariant_7_session_end_during_a_truncate_does_not_restore_the_size() {
    for region in 0..REGIONS {
        simulate(region.into(), |world| async move {
            let writer = world.session(1).await;
            let (fid, handle) = write_unreported(&writer, region).await;
            truncate(&writer, fid, &handle, async |_| end_opens(&writer, fid).await).await;
            assert_eq!(world.file(fid).await.size, 10, "region {region}");
        });
    }
}

#[test]
fn invariant_8_size_covers_data_that_a_dead_writer_committed_during_a_truncate() {
    simulate(1, |world| async move {
        let writer = world.session(1).await;
        let (fid, handle) = write_unreported(&writer, 5).await;
        let write_and_die = async |epoch| {
            world.bfs.set_mounted(false);
            world.rt.sleep(Duration::from_secs(1)).await;
            let handle = FileHandle { epoch, ..handle.clone() };
            writer.commit_in(fid, &handle, RegionIndex(2), LEN).await.expect("committed");
            end_opens(&writer, fid).await;
            assert!(world.file(fid).await.truncating);
            world.bfs.set_mounted(true);
        };
        truncate(&writer, fid, &handle, write_and_die).await;
        assert_eq!(world.file(fid).await.size, end_of(2));
    });
}

#[test]
fn invariant_8_new_primary_extends_the_size_to_a_dead_writers_data() {
    simulate(2, |world| async move {
        let (writer, mut files) = (world.session(1).await, Vec::new());
        for region in 0..REGIONS {
            files.push((write_unreported(&writer, region).await.0, end_of(region)));
        }
        world.kill();
        world.grace.set(LEASE);
        world.start().await;
        world.rt.sleep(LEASE * 2).await;
        for (fid, end) in files {
            assert_eq!(world.file(fid).await.size, end);
        }
    });
}

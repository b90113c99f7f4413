//! Requests that race with the eviction of a file's record, or arrive after it.

use std::rc::Rc;
use std::time::Duration;

use bb_proto::meta::{
    BfsStamp, ByteCounts, FileHandle, FileOpen, FileRegions, Lookup, NamespaceOp, RegionName,
    RegionTruncate, decode, encode,
};
use bb_proto::{Code, Fid, Kind, LookupReply, RegionIndex, Rights, partition_of};
use futures_util::future::join;

use super::NEW;
use super::world::{PARTITIONS, TICK, World, at, home, simulate};

/// A region of the file in another partition than its record.
fn remote_region(fid: Fid) -> RegionIndex {
    let is_remote = |region: &RegionIndex| partition_of(fid, *region, PARTITIONS) != home(fid);
    (1..).map(RegionIndex).find(is_remote).expect("there are several partitions")
}

/// A client whose open the server does not know, for example after its session expired.
#[test]
fn invariant_16_commit_that_races_with_an_eviction_is_kept_or_rejected() {
    let (mut kept, mut rejected) = (0, 0);
    for seed in 0..400 {
        let is_kept = simulate(seed, |world: Rc<World>| async move {
            let client = world.session(1).await;
            let (fid, handle) = client.open("/f", NEW).await.expect("create");
            let region = if seed % 2 == 0 { remote_region(fid) } else { RegionIndex(0) };
            let regions = region.0 + 1;
            let register = FileRegions { capability: handle.capability.clone(), run: 0, regions };
            world.call(Kind::FileRegions, home(fid), encode(&register)).await.expect("registers");
            let soon = || world.rt.sleep(Duration::from_micros(world.rt.random_below(150)));
            let close = async {
                soon().await;
                client.update_size(fid, &handle, 0, Kind::FileClose).await.expect("closes");
            };
            let commit = async {
                soon().await;
                client.commit_in(fid, &handle, region, 100).await
            };
            let ((), committed) = join(close, commit).await;
            world.rt.sleep(Duration::from_secs(1)).await;
            let dirty = world.file(fid).await.bytes.map(|bytes| bytes.dirty);
            match committed {
                Ok(()) => assert_eq!(dirty, Some(100), "seed {seed}"),
                Err(ref failure) => assert_eq!(failure.kind(), Code::StaleFile, "seed {seed}"),
            }
            committed.is_ok()
        });
        *(if is_kept { &mut kept } else { &mut rejected }) += 1;
    }
    assert!(kept > 0 && rejected > 0, "{kept} kept, {rejected} rejected");
}

#[test]
fn invariant_7_delayed_region_truncate_does_not_hide_data_after_an_eviction() {
    simulate(1, |world: Rc<World>| async move {
        world.bfs.external_write(b"/f", &vec![7; 8 << 20]).expect("writes");
        let client = world.session(1).await;
        let (fid, handle) = client.open("/f", libc::O_RDONLY).await.expect("opens");
        let region = remote_region(fid);
        let to = partition_of(fid, region, PARTITIONS);
        let of_earlier_record = RegionTruncate {
            fid: fid.into(),
            region: region.0,
            epoch: handle.epoch - 1,
            size: 0,
            done: false,
            region_log2: 20,
        };
        world
            .call_as_server(Kind::RegionTruncate, to, encode(&of_earlier_record))
            .await
            .expect("ignored");
        let offset = u64::from(region.0) << 20;
        let lookup = Lookup {
            capability: handle.capability,
            offset,
            len: 10,
            readahead: 0,
            rest_of_group: None,
            records: None,
        };
        let reply = world.call(Kind::Lookup, to, encode(&lookup)).await.expect("looks up");
        assert_eq!(LookupReply::decode(&reply).expect("decodes").zeros_from, u64::MAX);
    });
}

#[test]
fn delayed_open_does_not_bring_back_the_size_from_before_an_eviction() {
    simulate(1, |world: Rc<World>| async move {
        world.bfs.external_write(b"/f", &[7; 1_000]).expect("writes");
        let client = world.session(1).await;
        let (fid, handle) = client.open("/f", libc::O_RDONLY).await.expect("opens");
        // A prestage registers regions in the same way.
        let capability = (&bb_proto::Capability::server(fid)).into();
        let register = FileRegions { capability, run: 0, regions: 1 };
        world
            .call_as_server(Kind::FileRegions, home(fid), encode(&register))
            .await
            .expect("registers");
        client.update_size(fid, &handle, 0, Kind::FileClose).await.expect("closes");
        world.rt.sleep(Duration::from_secs(1)).await;
        assert!(!world.file(fid).await.known);
        let before_the_sync = FileOpen {
            fid: fid.into(),
            bfs_handle: handle.bfs_handle.expect("an open has one"),
            session: client.session.0,
            rights: Rights::READ.0,
            stamp: BfsStamp { size: 0, mtime_ns: 1 },
            open_id: 99,
            tick: TICK,
            ..FileOpen::default()
        };
        let reply = world.call_as_server(Kind::FileOpen, home(fid), encode(&before_the_sync)).await;
        assert_eq!(decode::<FileHandle>(&reply.expect("opens")).expect("decodes").size, 1_000);
    });
}

/// The commit opens a region that the record does not list when the drop begins.
#[test]
fn invariant_15_commit_that_races_with_a_drop_leaves_no_data() {
    let is_committed = |seed: &u64| {
        simulate(*seed, |world: Rc<World>| async move {
            let client = world.session(1).await;
            let (fid, handle) = client.open("/f", NEW).await.expect("create");
            client.update_size(fid, &handle, 1, Kind::FileClose).await.expect("closes");
            client.op(NamespaceOp::Unlink(at("/f"))).await.expect("unlinks");
            world.rt.sleep(Duration::from_micros(seed * 2)).await;
            let committed = client.commit(fid, &handle, 100).await;
            world.rt.sleep(Duration::from_secs(1)).await;
            let region = encode(&RegionName { fid: fid.into(), region: 0 });
            let reply = world.call_as_server(Kind::RegionStat, home(fid), region).await;
            let counts: ByteCounts = decode(&reply.expect("counts")).expect("decodes");
            assert_eq!((counts.dirty, world.file(fid).await.known), (0, false), "seed {seed}");
            committed.is_ok()
        })
    };
    let committed = (0..200).filter(is_committed).count();
    assert!((1..200).contains(&committed), "{committed} commits preceded the drop");
}

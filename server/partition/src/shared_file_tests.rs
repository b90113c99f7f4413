//! Tests of what a large shared file needs: sparse lookups, combined commits, and snapshots in
//! pieces.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bb_proto::meta::{CancelCommit, Lookup, decode, encode};
use bb_proto::{
    Code, Commit, Fid, Fragment, Kind, LookupReply, PartitionId, PgBody, PgId, Records, SessionId,
};
use bb_transport::Role;
use futures_util::future::{join, join_all};

use super::pieces::{PieceLimits, Pieces};
use super::replay::Replica;
use super::test_world::{
    EPOCH, REGION_LOG2, TestNode, World, commit_of, far_region, pg_at, simulate,
};

const START: u64 = 1 << REGION_LOG2;
const RANKS: u32 = 4;
/// Groups per rank, and records per group. Each record is one byte.
const GROUPS: u32 = 3;
const RECORDS: u32 = 50;
const SMALL_PIECES: PieceLimits = PieceLimits { items: 16, pause: Duration::from_millis(10) };

/// Writes interleaved records into one region. The session of each rank is its number plus one.
async fn shared_file(world: &World) -> (TestNode, Fid, PartitionId) {
    let (fid, _, at) = far_region(1);
    world.add_file(fid, EPOCH);
    let node = world.start().await;
    for (rank, group) in (0..RANKS).flat_map(|rank| (0..GROUPS).map(move |group| (rank, group))) {
        let session = SessionId((rank + 1).into());
        // Every other group has its home elsewhere, and a stub here.
        let home = PartitionId(at.0 ^ (group % 2));
        let mut commit = commit_of(fid, PgId { session, ..pg_at(home, 990, group) }, 0, 1);
        commit.capability.session = session;
        let offset = |record| START + u64::from((group * RECORDS + record) * RANKS + rank);
        let fragment = |record| Fragment { offset: offset(record), pg_offset: record, len: 1 };
        commit.fragments = (0..RECORDS).map(fragment).collect();
        node.commit(at, &commit).await.unwrap();
    }
    (node, fid, at)
}

#[test]
fn lookup_adds_the_writers_later_fragments_only_on_request() {
    simulate(1, |world| async move {
        let (node, fid, at) = shared_file(&world).await;
        let beyond_the_end = async |from: u64, rest_of_group: Option<u64>| {
            let capability = (&commit_of(fid, pg_at(at, 1, 1), 0, 1).capability).into();
            let rest_of_group = rest_of_group.map(|at| START + at);
            let lookup = Lookup {
                capability,
                offset: START + from,
                len: 4,
                readahead: 0,
                rest_of_group,
                records: None,
            };
            let reply = node.send(Role::Client, Kind::Lookup, at, encode(&lookup), None).await;
            let reply = LookupReply::decode(&reply.unwrap().body).unwrap();
            assert_eq!(reply.end, START + from + 4);
            Vec::from_iter(reply.fragments[4..].iter().map(|(fragment, _)| fragment.offset - START))
        };
        assert_eq!(beyond_the_end(0, None).await, [0_u64; 0]);
        // The limit of 64 reaches into the rank's next group.
        assert_eq!(beyond_the_end(0, Some(1)).await, Vec::from_iter((1..=64).map(|n| 4 * n + 1)));
        assert_eq!(beyond_the_end(588, Some(590)).await, [594, 598]);
        assert_eq!(beyond_the_end(0, Some(5_000)).await, [0_u64; 0], "no group is at that offset");
    });
}

#[test]
fn lookup_of_records_describes_only_those_and_stays_in_its_region() {
    simulate(1, |world| async move {
        let (node, fid, at) = shared_file(&world).await;
        let look_up = async |stride, end| {
            let lookup = Lookup {
                capability: (&commit_of(fid, pg_at(at, 1, 1), 0, 1).capability).into(),
                offset: START + 1,
                len: 1,
                records: Some(Records { first: START + 1, len: 1, stride, end }),
                ..Lookup::default()
            };
            let reply = node.send(Role::Client, Kind::Lookup, at, encode(&lookup), None).await;
            let reply = LookupReply::decode(&reply.unwrap().body).unwrap();
            let offsets = reply.fragments.iter().map(|(fragment, _)| fragment.offset - START);
            (Vec::from_iter(offsets), reply.end - START)
        };
        assert_eq!(look_up(250, START + 900).await, (vec![1, 251, 501], 900));
        assert_eq!(look_up(START / 2, u64::MAX).await, (vec![1], START));
        let of_one_rank = Vec::from_iter((1..600).step_by(4));
        assert_eq!(look_up(4, u64::MAX).await, (of_one_rank, 4 * 1024 + 2), "1,024 more records");
    });
}

/// One record of a full group.
fn thin_commit(fid: Fid, at: PartitionId, session: u64, number: u32) -> Commit {
    let pg = PgId { session: SessionId(session), ..pg_at(at, 990, 100 + number) };
    let mut commit = commit_of(fid, pg, 1_000 + u64::from(number), 1);
    commit.capability.session = pg.session;
    if let PgBody::Blocks { block_log2, .. } = &mut commit.descriptor.body {
        *block_log2 = 20;
    }
    commit
}

#[test]
fn thin_commits_share_mutations_only_between_writers() {
    // The first commit goes alone, and the others overflow one batch.
    for (writers, mutations) in [(200, 3), (1, 200)] {
        simulate(1, |world| async move {
            let (node, fid, at) = shared_file(&world).await;
            let commit = |n: u32| thin_commit(fid, at, 1 + u64::from(n % writers), n);
            let commits: Vec<_> = (0..200).map(commit).collect();
            let partition = node.host.partition(at).unwrap();
            let before = partition.state().applied();
            let replies = join_all(commits.iter().map(|commit| node.commit(at, commit))).await;
            assert!(replies.iter().all(Result::is_ok));
            assert_eq!(partition.state().applied() - before, mutations);
            assert_eq!(partition.state().regions.totals().dirty, 800);
            let expected = partition.state_bytes();
            drop(partition);
            world.power_cut(node);
            assert_eq!(world.start().await.host.partition(at).unwrap().state_bytes(), expected);
        });
    }
}

#[test]
fn combined_commits_keep_their_own_outcomes() {
    simulate(1, |world| async move {
        let (node, fid, at) = shared_file(&world).await;
        let [first, cancelled, repeated] = [1, 2, 3].map(|n| thin_commit(fid, at, n.into(), n));
        node.commit(at, &first).await.unwrap();
        let cancel = async {
            world.rt.sleep(Duration::from_millis(1)).await;
            let (pg, capability) = (cancelled.descriptor.pg.into(), (&cancelled.capability).into());
            let body = encode(&CancelCommit { pg, capability });
            node.send(Role::Client, Kind::CancelCommit, at, body, None).await.unwrap();
        };
        let commits = [&repeated, &cancelled, &repeated].map(|commit| node.commit(at, commit));
        let replies = join(join_all(commits), cancel).await.0;
        let codes = Vec::from_iter(replies.into_iter().map(|reply| Some(reply.err()?.kind())));
        assert_eq!(codes, [None, Some(Code::CommitCancelled), None]);
        assert_eq!(node.host.partition(at).unwrap().state().regions.totals().dirty, 602);
    });
}

#[test]
fn checkpoint_in_pieces_serves_reads_and_includes_the_commits_that_arrive_meanwhile() {
    simulate(1, |world| async move {
        let (node, fid, at) = shared_file(&world).await;
        let (partition, is_done) = (node.host.partition(at).unwrap(), Rc::new(Cell::new(false)));
        let frozen = partition.state_bytes();
        let checkpoint = async {
            partition.checkpoint(SMALL_PIECES).await.unwrap();
            is_done.set(true);
        };
        let late = pg_at(at, 990, 77);
        let meanwhile = async {
            let commit = commit_of(fid, late, 1_000, 100);
            let read = async {
                world.rt.sleep(3 * SMALL_PIECES.pause).await;
                let waiting = partition.tail.borrow().end() - partition.state().applied();
                assert_eq!((is_done.get(), waiting), (false, 1));
                assert_eq!(partition.state_bytes(), frozen);
                let name = encode(&bb_proto::meta::RegionName { fid: fid.into(), region: 1 });
                let counts = node.send(Role::Server, Kind::RegionStat, at, name, None).await;
                assert_eq!(
                    decode::<bb_proto::meta::ByteCounts>(&counts.unwrap().body).unwrap().dirty,
                    600
                );
            };
            join(node.commit(at, &commit), read).await.0.unwrap();
        };
        join(checkpoint, meanwhile).await;
        let expected = partition.state_bytes();
        assert!(partition.state().pgs.find(late).is_some());
        drop(partition);
        world.power_cut(node);
        assert_eq!(world.start().await.host.partition(at).unwrap().state_bytes(), expected);
    });
}

#[test]
fn snapshot_is_the_same_in_pieces_and_is_abandoned_with_its_replica() {
    simulate(1, |world| async move {
        let (node, _, at) = shared_file(&world).await;
        let partition = node.host.partition(at).unwrap();
        let take = async |limits| partition.with_snapshot(limits, |bytes| bytes).await;
        let whole = take(PieceLimits::default()).await.unwrap();
        assert_eq!(take(SMALL_PIECES).await.unwrap(), whole);

        let (began, pieces) = (world.rt.now(), Pieces::new(&world.rt, SMALL_PIECES));
        let decoded = Replica::decode_in_pieces(at, &whole, &pieces).await.unwrap();
        assert_eq!(decoded.snapshot(), whole);
        assert!(
            world.rt.now().since(began) > 100 * SMALL_PIECES.pause,
            "600 fragments, three times"
        );

        let discard = async {
            world.rt.sleep(2 * SMALL_PIECES.pause).await;
            partition.discard();
        };
        assert!(join(take(SMALL_PIECES), discard).await.0.is_err());
    });
}

#[test]
fn state_is_freed_in_pieces() {
    simulate(1, |world| async move {
        let (node, _, at) = shared_file(&world).await;
        let state = node.host.partition(at).unwrap().state.replace(Replica::empty(at).state);
        let (began, limits) = (world.rt.now(), PieceLimits { items: 1, ..SMALL_PIECES });
        state.drop_in_pieces(Pieces::new(&world.rt, limits)).await;
        assert_eq!(world.rt.now().since(began), 9 * limits.pause, "eight records and a region");
    });
}

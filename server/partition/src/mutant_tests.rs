//! Each mutant causes the harm that its invariant prevents, so the simulator has something to find.

use bb_bfs::process_id::ProcessId;
use bb_mutants::Mutant;
use bb_proto::meta::{FragmentState, PgStatus, PgStatusReply, decode, encode};
use bb_proto::{Fragment, Incarnation, Kind, NodeId, OpId, TruncateEpoch};
use bb_transport::Role;

use super::mutation::Mutation;
use super::region::fragment_map::ExtentLocation;
use super::region::mutation::{Range, RegionId, RegionMutation, Written};
use super::state::PartitionState;
use super::test_world::{EPOCH, REGION_LOG2, commit_of, far_region, pg_at, simulate};

const START: u64 = 1 << REGION_LOG2;

struct Subject {
    state: PartitionState,
    fid: bb_proto::Fid,
    id: RegionId,
}

fn subject() -> Subject {
    let (fid, region, at) = far_region(1);
    let mut subject = Subject { state: PartitionState::new(at), fid, id: RegionId { fid, region } };
    subject.truncate(EPOCH, u64::MAX);
    subject
}

impl Subject {
    fn truncate(&mut self, epoch: TruncateEpoch, size: u64) {
        let id = self.id;
        self.region(RegionMutation::Truncate {
            id,
            region_log2: REGION_LOG2,
            epoch,
            size,
            done: true,
        });
    }

    fn region(&mut self, mutation: RegionMutation) {
        self.state.apply(&Mutation::Region(mutation)).region().unwrap();
    }

    fn commit(&mut self, sequence: u32, stage: u64) {
        self.commit_bytes(sequence, stage, 10);
    }

    fn commit_bytes(&mut self, sequence: u32, stage: u64, len: u32) {
        let mut commit = commit_of(self.fid, pg_at(self.state.id(), 1, sequence), 0, len);
        commit.stage = OpId(stage);
        let record = super::pg::mutation::CommitRecord {
            commit,
            absent_members: 0,
            inline: Default::default(),
        };
        let mutation = super::pg::mutation::PgMutation::Commit(Box::new(record));
        self.state.apply(&Mutation::Pg(mutation)).pg().unwrap();
    }

    /// The sequence of the group that stores the first byte, and that byte's state.
    fn first(&self) -> Option<(u32, FragmentState)> {
        let region = self.state.regions.get(self.id)?;
        match region.fragments().extents(START, START + 1).next()?.location {
            ExtentLocation::Pg { pg, state, .. } => Some((self.state.pgs.id(pg).sequence, state)),
            ExtentLocation::Placeholder(_) => None,
        }
    }
}

#[test]
fn forget_truncate_epoch_brings_back_what_was_cut() {
    let run = || {
        let mut subject = subject();
        subject.truncate(TruncateEpoch(EPOCH.0 + 1), 0);
        subject.commit(1, 0);
        subject.first()
    };
    assert_eq!(run(), None);
    let _injection = Mutant::ForgetTruncateEpoch.inject();
    assert_eq!(run(), Some((1, FragmentState::Dirty)));
}

#[test]
fn forget_commit_ids_brings_back_what_was_overwritten() {
    let run = || {
        let mut subject = subject();
        // The first group keeps some bytes, because a reference to a dead group aborts.
        subject.commit_bytes(1, 0, 20);
        subject.commit(2, 0);
        subject.commit_bytes(1, 0, 20);
        subject.first()
    };
    assert_eq!(run(), Some((2, FragmentState::Dirty)));
    let _injection = Mutant::ForgetCommitIds.inject();
    assert_eq!(run(), Some((1, FragmentState::Dirty)));
}

#[test]
fn mark_clean_changed_lets_a_newer_write_be_purged() {
    let run = || {
        let mut subject = subject();
        let (id, op) = (subject.id, OpId(1));
        subject.commit(1, 0);
        let process = ProcessId { node: NodeId(1), incarnation: Incarnation(1) };
        let range = Range { start: START, end: 2 * START };
        subject.region(RegionMutation::SyncBegin { id, op, process, range });
        subject.commit(2, 0);
        let fragment = Fragment { offset: START, pg_offset: 0, len: 10 };
        let written = vec![Written { pg: pg_at(subject.state.id(), 1, 1), fragment }];
        subject.region(RegionMutation::SyncEnd { id, op, written });
        subject.first()
    };
    assert_eq!(run(), Some((2, FragmentState::Dirty)));
    let _injection = Mutant::MarkCleanChanged.inject();
    assert_eq!(run(), Some((2, FragmentState::Clean)));
}

#[test]
fn prestage_overwrites_loses_a_newer_write() {
    let run = || {
        let mut subject = subject();
        subject.commit(1, 0);
        subject.commit(2, 7);
        subject.first()
    };
    assert_eq!(run(), Some((1, FragmentState::Dirty)));
    let _injection = Mutant::PrestageOverwrites.inject();
    assert_eq!(run(), Some((2, FragmentState::Clean)));
}

#[test]
fn skip_horizon_lets_a_commit_follow_an_unknown_reply() {
    let run = || {
        simulate(1, |world| async move {
            let (fid, _, at) = far_region(1);
            world.add_file(fid, EPOCH);
            let node = world.start().await;
            let pg = pg_at(at, 900, 1);
            let body = encode(&PgStatus { pgs: vec![pg.into()], resolve: true, epoch: 0 });
            let response = node.send(Role::Server, Kind::PgStatus, at, body, None).await.unwrap();
            let reply: PgStatusReply = decode(&response.body).unwrap();
            assert_eq!(reply.entries[0].state, 0);
            node.commit(at, &commit_of(fid, pg, 0, 10)).await.is_ok()
        })
    };
    assert!(!run());
    let _injection = Mutant::SkipHorizon.inject();
    assert!(run());
}

#[test]
fn free_before_commit_frees_what_a_power_cut_brings_back() {
    let run = || {
        simulate(1, |world| async move {
            let (fid, _, at) = far_region(1);
            world.add_file(fid, EPOCH);
            let node = world.start().await;
            let (first, second) = (pg_at(at, 990, 1), pg_at(at, 990, 2));
            node.commit(at, &commit_of(fid, first, 0, 10)).await.unwrap();
            world.disk.stall();
            let sender = super::test_world::TestNode::clone_for_test(&node);
            world.rt.spawn(async move {
                let _ = sender.commit(at, &commit_of(fid, second, 0, 10)).await;
            });
            world.wait_s(1).await;
            world.disk.release();
            world.power_cut(node);
            let node = world.start().await;
            let lives = node.host.partition(at).unwrap().state().pgs.find(first).is_some();
            lives && world.freed(first, 0) > 0
        })
    };
    assert!(!run());
    let _injection = Mutant::FreeBeforeCommit.inject();
    assert!(run());
}

//! Tests of the session table, including replay from the log and from snapshots.

use bb_bfs::process_id::ProcessId;
use bb_proto::meta::{BfsHandle, Credentials, Namespace, SessionOpen};
use bb_proto::{
    ClientSequence, Code, Failure, Fid, Incarnation, NodeId, PartitionId, Reader, SessionId, Writer,
};
use proptest::prelude::*;

use super::*;
use crate::table::{ApplyContext, Encoded, PartitionTable};

fn context() -> ApplyContext {
    ApplyContext { partition: PartitionId(0), sequence: 1 }
}

fn open(byte: u8) -> SessionChange {
    SessionChange::Open(SessionOpen {
        key: vec![byte; 16],
        host: "h".into(),
        pid: 1,
        job: 2,
        owner: None,
    })
}

fn bfs_handle(byte: u8) -> BfsHandle {
    BfsHandle { bfs: vec![1; 16], handle_type: 1, handle: vec![byte; 8], birth_ns: 0 }
}

fn intent() -> NamespaceIntent {
    let credentials = Credentials { uid: 1, gid: 2, groups: vec![3], umask: 0 };
    let process = ProcessId { node: NodeId(1), incarnation: Incarnation(2) };
    let request =
        Namespace { session: 1, sequence: 1, acknowledged: 0, credentials, ..Namespace::default() };
    NamespaceIntent {
        request,
        process,
        at_ns: 5,
        source: Some(bfs_handle(1)),
        victim: None,
        links: Some(LinkCount { inode: 7, links: 1 }),
    }
}

fn begin(sequence: u64, acknowledged: u64) -> SessionChange {
    SessionChange::Begin {
        sequence: ClientSequence(sequence),
        acknowledged: ClientSequence(acknowledged),
        intent: Box::new(intent()),
    }
}

fn end(sequence: u64, ok: bool, removals: Vec<(Fid, BfsHandle)>) -> SessionChange {
    let reply = if ok {
        StoredReply::Done(Box::default())
    } else {
        StoredReply::Failed(Failure::new(Code::Denied, "no"))
    };
    // Removals by operations with an even number have evidence.
    let last_link = sequence.is_multiple_of(2).then(|| b"/a".to_vec());
    let removal = |(fid, bfs_handle)| (fid, Removal { bfs_handle, last_link: last_link.clone() });
    let removals = removals.into_iter().map(removal).collect();
    SessionChange::End { sequence: ClientSequence(sequence), reply, removals }
}

fn apply(table: &mut SessionTable, change: SessionChange) -> SessionOutcome {
    table.apply(&context(), &SessionMutation { session: SessionId(1), change })
}

#[test]
fn invariant_8_reply_is_stored_until_acknowledged() {
    let mut table = SessionTable::default();
    assert_eq!(apply(&mut table, begin(1, 0)), SessionOutcome::NoSession);
    apply(&mut table, open(1));
    assert_eq!(apply(&mut table, begin(1, 0)), SessionOutcome::Done);
    assert_eq!(apply(&mut table, begin(1, 0)), SessionOutcome::Duplicate);
    apply(&mut table, end(1, true, vec![]));
    assert_eq!(apply(&mut table, begin(1, 0)), SessionOutcome::Duplicate);
    let session = table.get(SessionId(1)).expect("open");
    let stored = session.operation(ClientSequence(1));
    assert!(matches!(stored, Some(OperationRecord::Ended(StoredReply::Done(_)))));
    assert_eq!(apply(&mut table, begin(2, 1)), SessionOutcome::Done);
    assert!(table.get(SessionId(1)).expect("open").operation(ClientSequence(1)).is_none());
    assert_eq!(apply(&mut table, begin(1, 1)), SessionOutcome::Duplicate, "not a second time");
}

#[test]
fn invariant_8_rename_intent_may_only_gain_a_victim() {
    let mut table = SessionTable::default();
    apply(&mut table, open(1));
    let begin_with = |intent: NamespaceIntent| SessionChange::Begin {
        sequence: ClientSequence(1),
        acknowledged: ClientSequence(0),
        intent: Box::new(intent),
    };
    let with_victim = NamespaceIntent { victim: Some(bfs_handle(2)), ..intent() };
    let other = NamespaceIntent { source: Some(bfs_handle(3)), ..with_victim.clone() };
    assert_eq!(apply(&mut table, begin_with(intent())), SessionOutcome::Done);
    assert_eq!(apply(&mut table, begin_with(other)), SessionOutcome::Duplicate);
    assert_eq!(apply(&mut table, begin_with(with_victim.clone())), SessionOutcome::Done);
    assert_eq!(apply(&mut table, begin_with(with_victim.clone())), SessionOutcome::Duplicate);
    let stored = table.get(SessionId(1)).and_then(|s| s.operation(ClientSequence(1)).cloned());
    assert_eq!(stored, Some(OperationRecord::Begun(Box::new(with_victim))));
}

#[test]
fn invariant_8_in_doubt_operation_outlives_ack_and_session() {
    let mut table = SessionTable::default();
    apply(&mut table, open(1));
    apply(&mut table, begin(1, 0));
    apply(&mut table, begin(2, 1));
    apply(&mut table, SessionChange::Close);
    assert!(table.get(SessionId(1)).is_none(), "closed for its client");
    assert_eq!(table.iter().next().map(|(_, s)| s.operations().count()), Some(2));
    apply(&mut table, end(1, true, vec![(Fid(9), bfs_handle(9))]));
    apply(&mut table, end(2, true, vec![]));
    assert_eq!(table.iter().count(), 0);
    assert_eq!(table.pending_removals().count(), 1, "kept until the file's partition is notified");
    apply(&mut table, SessionChange::RemovalNotified { fid: Fid(9), had_evidence: false });
    assert_eq!(table.memory_bytes(), 0);
}

#[test]
fn removal_of_the_last_link_outlasts_other_removals_of_the_file() {
    let mut table = SessionTable::default();
    for sequence in 1..=3 {
        apply(&mut table, end(sequence, true, vec![(Fid(9), bfs_handle(9))]));
    }
    apply(&mut table, SessionChange::RemovalNotified { fid: Fid(9), had_evidence: false });
    let evidence: Vec<_> = table.pending_removals().map(|(_, r)| r.last_link.is_some()).collect();
    assert_eq!(evidence, [true]);
    apply(&mut table, SessionChange::RemovalNotified { fid: Fid(9), had_evidence: true });
    assert_eq!(table.memory_bytes(), 0);
}

#[test]
fn session_open_is_idempotent_and_rejects_another_key() {
    let mut table = SessionTable::default();
    assert_eq!(apply(&mut table, open(1)), SessionOutcome::Done);
    assert_eq!(apply(&mut table, open(1)), SessionOutcome::Done);
    assert_eq!(apply(&mut table, open(2)), SessionOutcome::OtherKey);
    assert_eq!(table.iter().count(), 1);
}

fn changes() -> impl Strategy<Value = SessionChange> {
    let process = ProcessId { node: NodeId(1), incarnation: Incarnation(4) };
    prop_oneof![
        (0..2_u8).prop_map(open),
        (1..8_u64, 0..6_u64).prop_map(|(sequence, acknowledged)| begin(sequence, acknowledged)),
        (1..8_u64, any::<bool>(), prop::collection::vec(0..3_u8, 0..2)).prop_map(
            |(sequence, ok, removals)| {
                let removals =
                    removals.iter().map(|b| (Fid(u128::from(*b)), bfs_handle(*b))).collect();
                end(sequence, ok, removals)
            }
        ),
        (1..8_u64).prop_map(move |sequence| SessionChange::Resume {
            sequence: ClientSequence(sequence),
            process
        }),
        (0..3_u128, any::<bool>()).prop_map(|(fid, had_evidence)| SessionChange::RemovalNotified {
            fid: Fid(fid),
            had_evidence
        }),
        (0..9_u64).prop_map(|n| SessionChange::Abort { sequence: ClientSequence(n) }),
        Just(SessionChange::Close),
    ]
}

fn bytes<T: Encoded>(value: &T) -> Vec<u8> {
    let mut out = Writer::default();
    value.encode(&mut out);
    out.finish()
}

proptest! {
    #[test]
    fn replay_from_log_and_from_any_snapshot_gives_the_same_sessions(
        changes in prop::collection::vec((1..3_u64, changes()), 1..100),
        at in any::<prop::sample::Index>(),
    ) {
        let at = at.index(changes.len());
        let (mut live, mut restored) = (SessionTable::default(), SessionTable::default());
        for (index, (session, change)) in changes.into_iter().enumerate() {
            let mutation = SessionMutation { session: SessionId(session), change };
            if index == at {
                let snapshot = bytes(&live);
                let mut reader = Reader::new(&snapshot);
                restored = SessionTable::decode(&mut reader).expect("snapshot");
                reader.finish().expect("no trailing bytes");
            }
            let logged = bytes(&mutation);
            let mut reader = Reader::new(&logged);
            let again = SessionMutation::decode(&mut reader).expect("record");
            reader.finish().expect("no trailing bytes");
            prop_assert_eq!(&again, &mutation);
            let outcome = live.apply(&context(), &mutation);
            if index >= at {
                prop_assert_eq!(restored.apply(&context(), &again), outcome);
            }
        }
        prop_assert_eq!(bytes(&live), bytes(&restored));
        prop_assert_eq!(live.memory_bytes(), restored.memory_bytes());
    }

    #[test]
    fn decoding_random_bytes_never_panics(noise in prop::collection::vec(any::<u8>(), 0..300)) {
        let _ = SessionMutation::decode(&mut Reader::new(&noise));
        let _ = SessionTable::decode(&mut Reader::new(&noise));
    }
}

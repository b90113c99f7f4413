//! Tests of the file table, including replay from the log and from snapshots.

use bb_bfs::process_id::ProcessId;
use bb_proto::meta::BfsStamp;
use bb_proto::{
    ClientSequence, Fid, Incarnation, NodeId, OpId, PartitionId, Reader, RegionIndex, SessionId,
    Tick, TruncateEpoch, Writer,
};
use proptest::prelude::*;

use super::record::HandleKey;
use super::*;
use crate::file::queued::{Force, QueuedOperation};
use crate::region::mutation::Range;
use crate::table::{ApplyContext, Encoded, FileRecords, PartitionTable};

const PROCESS: ProcessId = ProcessId { node: NodeId(1), incarnation: Incarnation(3) };

fn context() -> ApplyContext {
    ApplyContext { partition: PartitionId(0), sequence: 1 }
}

fn key(byte: u8) -> HandleKey {
    HandleKey { handle_type: 1, handle: vec![byte; 8].into(), birth_ns: 0 }
}

fn create(byte: u8, tick: u64) -> FileChange {
    let stamp = BfsStamp { size: 100, mtime_ns: 5 };
    FileChange::Create {
        owner: None,
        key: key(byte),
        region_log2: 26,
        epoch: TruncateEpoch(tick),
        stamp,
        path: None,
    }
}

fn apply(table: &mut FileTable, change: FileChange) -> FileOutcome {
    table.apply(&context(), &FileMutation { fid: Fid(7), change })
}

fn truncate(size: u64, sequence: u64) -> FileChange {
    FileChange::TruncateBegin {
        size,
        session: SessionId(1),
        sequence: ClientSequence(sequence),
        process: PROCESS,
    }
}

fn done(epoch: TruncateEpoch) -> FileChange {
    FileChange::TruncateDone { epoch, stamp: None }
}

fn raise(epoch: u64, size: u64) -> FileChange {
    FileChange::RaiseSize { epoch: TruncateEpoch(epoch), size, mtime_ns: 0 }
}

#[test]
fn invariant_7_size_raise_with_an_old_epoch_is_ignored() {
    let mut table = FileTable::default();
    apply(&mut table, create(1, 40));
    apply(&mut table, raise(40, 500));
    assert_eq!(table.get(Fid(7)).map(|r| r.size), Some(500));
    let begun = FileOutcome::Truncating { epoch: TruncateEpoch(41), is_retry: false };
    assert_eq!(apply(&mut table, truncate(10, 1)), begun);
    apply(&mut table, raise(40, 500));
    table.raise(Fid(7), TruncateEpoch(40), 600, 0);
    assert_eq!(table.get(Fid(7)).map(|r| r.size), Some(10));
    table.raise(Fid(7), TruncateEpoch(41), 20, 0);
    assert_eq!(table.get(Fid(7)).map(|r| r.size), Some(20));
}

#[test]
fn invariant_7_truncates_are_idempotent_and_never_overlap() {
    let mut table = FileTable::default();
    apply(&mut table, create(1, 40));
    apply(&mut table, truncate(10, 1));
    let busy = FileOutcome::Rejected(FileRejection::Truncating);
    assert_eq!(apply(&mut table, truncate(5, 2)), busy);
    apply(&mut table, done(TruncateEpoch(41)));
    apply(&mut table, raise(41, 700));
    let again = FileOutcome::Truncating { epoch: TruncateEpoch(41), is_retry: true };
    assert_eq!(apply(&mut table, truncate(10, 1)), again);
    assert_eq!(table.get(Fid(7)).map(|r| r.size), Some(700), "written since");
}

#[test]
fn invariant_7_lagging_region_gets_the_smallest_missed_size() {
    let mut table = FileTable::default();
    apply(&mut table, create(1, 40));
    for (sequence, size) in [(1, 300), (2, 50), (3, 900)] {
        apply(&mut table, truncate(size, sequence));
        apply(&mut table, done(TruncateEpoch(40 + sequence)));
    }
    let size = |after| table.truncate_state(Fid(7), TruncateEpoch(after)).map(|terms| terms.size);
    assert_eq!(
        [size(39), size(41), size(42), size(43)],
        [Some(50), Some(50), Some(900), Some(u64::MAX)]
    );
    assert_eq!(table.truncate_state(Fid(8), TruncateEpoch(0)), None);
}

#[test]
fn invariant_7_smallest_missed_size_is_exact_after_many_truncates() {
    let mut table = FileTable::default();
    apply(&mut table, create(1, 40));
    let sizes: Vec<u64> = [0, 700, 50].into_iter().chain([900; 100]).collect();
    for (sequence, size) in (1..).zip(&sizes) {
        apply(&mut table, truncate(*size, sequence));
        apply(&mut table, done(TruncateEpoch(40 + sequence)));
    }
    for applied in 0..sizes.len() {
        let state = table.truncate_state(Fid(7), TruncateEpoch(40 + applied as u64));
        assert_eq!(state.map(|state| state.size), sizes[applied..].iter().copied().min());
    }
    assert_eq!(table.get(Fid(7)).map(|record| record.rare().truncates.len()), Some(18));
}

#[test]
fn invariant_7_recreated_record_starts_above_all_earlier_epochs() {
    let mut table = FileTable::default();
    apply(&mut table, create(1, 40));
    for sequence in 1..=100 {
        apply(&mut table, truncate(100, sequence));
        apply(&mut table, done(TruncateEpoch(40 + sequence)));
    }
    assert_eq!(
        apply(&mut table, FileChange::DropEnd),
        FileOutcome::Rejected(FileRejection::Needed)
    );
    apply(&mut table, FileChange::DropBegin);
    apply(&mut table, FileChange::DropEnd);
    assert!(table.get(Fid(7)).is_none());
    let epoch = table.first_epoch(Tick(41));
    apply(&mut table, create(1, epoch.0));
    assert_eq!(table.get(Fid(7)).map(|r| r.epoch), Some(TruncateEpoch(141)));
}

#[test]
fn create_rejects_a_different_handle_for_the_same_id() {
    let mut table = FileTable::default();
    apply(&mut table, create(1, 40));
    assert_eq!(apply(&mut table, create(1, 41)), FileOutcome::Done);
    assert_eq!(apply(&mut table, create(2, 41)), FileOutcome::Rejected(FileRejection::OtherFile));
}

#[test]
fn record_is_evicted_only_when_redundant() {
    let mut table = FileTable::default();
    apply(&mut table, create(1, 40));
    apply(&mut table, FileChange::Register { run: 0, regions: 1 });
    let needed = FileOutcome::Rejected(FileRejection::Needed);
    assert_eq!(apply(&mut table, FileChange::Evict), needed);
    assert!(table.get(Fid(7)).unwrap().is_registered(RegionIndex(0)));
    assert!(!table.get(Fid(7)).unwrap().is_registered(RegionIndex(1)));
    let mut table = FileTable::default();
    apply(&mut table, create(1, 40));
    apply(&mut table, FileChange::Evict);
    assert!(table.is_empty());
    assert_eq!(table.memory_bytes(), 0);
}

#[test]
fn append_reserves_at_the_end_up_to_the_maximum_size() {
    let mut table = FileTable::default();
    apply(&mut table, create(1, 40));
    assert_eq!(
        apply(&mut table, FileChange::Append { len: 10 }),
        FileOutcome::Reserved { at: 100 }
    );
    assert_eq!(
        apply(&mut table, FileChange::Append { len: 10 }),
        FileOutcome::Reserved { at: 110 }
    );
    let large = FileChange::Append { len: FILE_BYTES_MAX };
    assert_eq!(apply(&mut table, large), FileOutcome::Rejected(FileRejection::TooLarge));
}

#[test]
fn typical_record_takes_at_most_296_bytes() {
    let mut table = FileTable::default();
    apply(&mut table, create(1, 40));
    apply(&mut table, FileChange::Register { run: 0, regions: 1024 });
    let bytes = table.memory_bytes();
    assert!((64..=296).contains(&bytes), "{bytes}");
}

fn changes() -> impl Strategy<Value = FileChange> {
    let stamp = || (0..1000_u64, 0..5_i64).prop_map(|(size, mtime_ns)| BfsStamp { size, mtime_ns });
    prop_oneof![
        (0..2_u8, 0..100_u64).prop_map(|(byte, tick)| create(byte, tick)),
        (0..4_u32, 1..=1024_u32).prop_map(|(run, regions)| FileChange::Register { run, regions }),
        (0..120_u64, 0..2000_u64).prop_map(|(epoch, size)| raise(epoch, size)),
        (0..2000_u64).prop_map(|len| FileChange::Append { len }),
        Just(FileChange::SetLocked),
        (0..3_u64, any::<bool>(), any::<Option<u32>>()).prop_map(|(op, is_prestage, owner)| {
            let (op, range, force) = (OpId(op), Range::ALL, Force::Stop);
            FileChange::Enqueue(QueuedOperation {
                op,
                range,
                is_prestage,
                refresh: is_prestage,
                force,
                owner,
                payer: owner.map(|uid| bb_proto::qos::Payer { uid, job: 1, node: 2, path: 3 }),
            })
        }),
        (0..3_u64).prop_map(|op| FileChange::Dequeue { op: OpId(op) }),
        (0..2000_u64).prop_map(|len| FileChange::AppendUpTo { len, size_max: 3000 }),
        (0..2000_u64, 0..40_u64).prop_map(|(size, sequence)| truncate(size, sequence)),
        Just(FileChange::Fence { process: PROCESS }),
        Just(FileChange::TruncateResume { process: PROCESS }),
        (0..120_u64).prop_map(|epoch| done(TruncateEpoch(epoch))),
        stamp().prop_map(|stamp| FileChange::SetStamp { stamp }),
        (1..9_i64, 1..9_i64, 0..3_u32).prop_map(|(ctime_ns, mtime_ns, digest)| {
            FileChange::KeepTimes { ctime_ns, mtime_ns, digest }
        }),
        stamp().prop_map(|stamp| FileChange::Rebase { stamp }),
        (0..3_u64).prop_map(|op| FileChange::SyncBegin { op: OpId(op), process: PROCESS }),
        (0..3_u64).prop_map(|op| FileChange::SyncEnd { op: OpId(op), stamp: None }),
        any::<bool>().prop_map(|conflict| FileChange::SetConflict { conflict }),
        any::<bool>().prop_map(|pinned| FileChange::SetPinned { pinned }),
        (1..4_u64, any::<bool>()).prop_map(|(keep, is_kept)| FileChange::SetKept { keep, is_kept }),
        any::<bool>().prop_map(|hidden| FileChange::SetHidden { hidden }),
        Just(FileChange::DropBegin),
        Just(FileChange::DropEnd),
        Just(FileChange::Evict),
    ]
}

fn bytes<T: Encoded>(value: &T) -> Vec<u8> {
    let mut out = Writer::default();
    value.encode(&mut out);
    out.finish()
}

#[test]
fn only_records_and_snapshots_with_a_keep_have_the_versions_of_format_23() {
    use crate::record::{RecordNumbers, number_record};

    let mut state = crate::PartitionState::new(PartitionId(0));
    let mut versions_after = |change| {
        let mutation = crate::Mutation::File(FileMutation { fid: Fid(7), change });
        let mut record = mutation.encode_unnumbered();
        let config = bb_proto::ConfigNumber(1);
        number_record(&mut record, RecordNumbers { config, sequence: 1, committed: 0 }, &mutation);
        state.apply(&mutation);
        [record[4], crate::snapshot::encode_snapshot(&state, std::iter::empty())[4]]
    };
    assert_eq!(versions_after(create(1, 5)), [12, 10]);
    assert_eq!(versions_after(FileChange::SetKept { keep: 3, is_kept: true }), [13, 11]);
    assert_eq!(versions_after(FileChange::SetKept { keep: 3, is_kept: false }), [13, 10]);
}

proptest! {
    #[test]
    fn replay_from_log_and_from_any_snapshot_gives_the_same_table(
        changes in prop::collection::vec((0..3_u128, changes()), 1..200),
        at in any::<prop::sample::Index>(),
    ) {
        let mutations: Vec<FileMutation> = changes
            .into_iter()
            .map(|(fid, change)| FileMutation { fid: Fid(fid), change })
            .collect();
        let at = at.index(mutations.len());
        let (mut live, mut restored) = (FileTable::default(), FileTable::default());
        for (index, mutation) in mutations.iter().enumerate() {
            if index == at {
                let snapshot = bytes(&live);
                let mut reader = Reader::new(&snapshot);
                restored = FileTable::decode(&mut reader).expect("snapshot");
                reader.finish().expect("no trailing bytes");
            }
            let logged = bytes(mutation);
            let mut reader = Reader::new(&logged);
            let again = FileMutation::decode(&mut reader).expect("record");
            reader.finish().expect("no trailing bytes");
            prop_assert_eq!(&again, mutation);
            let before: Vec<(Fid, TruncateEpoch)> =
                live.iter().map(|(fid, record)| (fid, record.epoch)).collect();
            let outcome = live.apply(&context(), mutation);
            if index >= at {
                prop_assert_eq!(restored.apply(&context(), &again), outcome);
            }
            for (fid, epoch) in before {
                let after = live.get(fid).map_or(epoch, |record| record.epoch);
                prop_assert!(after >= epoch, "an epoch never decreases");
            }
            let counted: u64 = live.iter().map(|(_, record)| record.memory_bytes()).sum();
            prop_assert_eq!(live.memory_bytes(), counted);
            prop_assert!(live.kept_after(None).eq(live.iter().filter(|(_, record)| record.is_kept())));
        }
        prop_assert_eq!(bytes(&live), bytes(&restored));
    }

    #[test]
    fn decoding_random_bytes_never_panics(noise in prop::collection::vec(any::<u8>(), 0..300)) {
        let _ = FileMutation::decode(&mut Reader::new(&noise));
        let _ = FileTable::decode(&mut Reader::new(&noise));
    }
}

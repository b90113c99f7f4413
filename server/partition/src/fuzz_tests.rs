//! Fuzzes the decoders of partition records and snapshots.
//! Checksums are repaired after mutation, so that the code behind them is reached.

use bb_bfs::process_id::ProcessId;
use bb_erasure::{crc32c, crc32c_append};
use bb_fuzz::{Counting, Target};
use bb_proto::meta::{self, BfsStamp};
use bb_proto::{
    Capability, ClientSequence, Commit, ConfigNumber, DeviceId, Fid, Fragment, Incarnation, Member,
    NodeId, OpId, PartitionId, PgBody, PgDescriptor, PgId, Reader, RegionIndex, Rights, SessionId,
    Tick, TruncateEpoch, Writer,
};

use crate::file::record::{FileRecord, HandleKey, Run, Truncate};
use crate::file::{FileChange, FileMutation};
use crate::pg::mutation::{CommitRecord, FreedMembers, InlineBytes, PgMutation};
use crate::pg::repair::{BlockPlace, Notified, RepairMutation};
use crate::record::{RECORD_HEADER_BYTES, Record, RecordNumbers, number_record};
use crate::region::mutation::{LostAction, PurgeMode, Range, RegionId, RegionMutation, Written};
use crate::session::{
    LinkCount, NamespaceIntent, Removal, SessionChange, SessionMutation, StoredReply,
};
use crate::snapshot::{decode_snapshot, encode_snapshot};
use crate::table::Encoded;
use crate::{Mutation, PartitionReplay, PartitionState};

#[global_allocator]
static ALLOCATOR: Counting = Counting;

const DIR: &str = env!("CARGO_MANIFEST_DIR");
const HOME: PartitionId = PartitionId(4);
const FID: Fid = Fid(77);
const REGION: RegionId = RegionId { fid: FID, region: RegionIndex(0) };
const EPOCH: TruncateEpoch = TruncateEpoch(5);
const PROCESS: ProcessId = ProcessId { node: NodeId(1), incarnation: Incarnation(3) };
const OWNER: meta::FileOwner = meta::FileOwner::new(1000, 0o644);
const RETENTION: crate::file::record::Retention =
    crate::file::record::Retention { until: Tick(600), bytes: 9 };
const GUARD: BfsStamp = BfsStamp { size: 9000, mtime_ns: 1_700_000_000 };
const SESSION: SessionId = SessionId(1);

fn pg(sequence: u32) -> PgId {
    PgId { slot: Tick(9), session: SESSION, sequence, home: HOME }
}

fn commit(sequence: u32, body: PgBody, fragments: &[(u64, u32, u32)]) -> PgMutation {
    let capability =
        Capability { session: SESSION, fid: FID, rights: Rights::WRITE, signature: [0; 16] };
    let inline = matches!(body, PgBody::Inline { .. });
    let fragment =
        |&(offset, pg_offset, len): &(u64, u32, u32)| Fragment { offset, pg_offset, len };
    PgMutation::Commit(Box::new(CommitRecord {
        commit: Commit {
            capability,
            epoch: EPOCH,
            size_raise: 0,
            mtime_ns: 0,
            closes: 0,
            stage: OpId(0),
            packed: Vec::new(),
            descriptor: PgDescriptor { pg: pg(sequence), body },
            participants: Vec::new(),
            fragments: fragments.iter().map(fragment).collect(),
        },
        absent_members: 0,
        inline: if inline { [7; 100].as_slice().into() } else { InlineBytes::default() },
    }))
}

fn combined() -> PgMutation {
    let record = |sequence| match commit(sequence, blocks(), &[(20_000, 0, 10)]) {
        PgMutation::Commit(record) => Some(*record),
        _ => None,
    };
    PgMutation::Commits((20..22).filter_map(record).collect())
}

fn blocks() -> PgBody {
    let members = (0..3).map(|d| Member { device: DeviceId(d), crc: 0 }).collect();
    PgBody::Blocks { data: 2, parity: 1, codec: 1, block_log2: 16, chunk_log2: 14, members }
}

fn repairs() -> [RepairMutation; 5] {
    let place = |device| BlockPlace { index: 1, device: DeviceId(device) };
    let notified = Notified { pg: pg(1), version: 0, retired: vec![place(1)], stubs: true };
    [
        RepairMutation::Corrupt { pg: pg(1), place: place(1), wrong_parity: false },
        RepairMutation::Assign { pg: pg(1), spare: Some(place(5)) },
        RepairMutation::Replace { pg: pg(1), spare: place(5), crc: 0, retire: true },
        RepairMutation::Notified(vec![notified]),
        RepairMutation::Stubs(vec![PgDescriptor { pg: pg(1), body: blocks() }]),
    ]
}

fn regions() -> Vec<RegionMutation> {
    let range = Range { start: 0, end: 1 << 20 };
    let op = OpId(7);
    let fragment = Fragment { offset: 0, pg_offset: 0, len: 4096 };
    vec![
        RegionMutation::Truncate {
            id: REGION,
            region_log2: 26,
            epoch: EPOCH,
            size: u64::MAX,
            done: true,
        },
        RegionMutation::Open { id: REGION },
        RegionMutation::SyncBegin { id: REGION, op, process: PROCESS, range },
        RegionMutation::SyncEnd { id: REGION, op, written: vec![Written { pg: pg(1), fragment }] },
        RegionMutation::StageBegin { id: REGION, op, process: PROCESS, range, epoch: EPOCH },
        RegionMutation::StageEnd { id: REGION, op },
        RegionMutation::Purge { id: REGION, range, mode: PurgeMode::Clean },
        RegionMutation::TruncateDone { id: REGION, epoch: EPOCH },
        RegionMutation::ProcessFenced { process: PROCESS },
        RegionMutation::MarkUnknown { id: REGION, region_log2: 26, epoch: EPOCH, end: 1 << 21 },
        RegionMutation::DropLost {
            id: REGION,
            range,
            pgs: vec![pg(2)],
            action: LostAction::DropAll,
        },
        RegionMutation::Mark { id: REGION, dirty: true },
        RegionMutation::Drop { id: REGION, tick: Tick(9) },
    ]
}

fn key() -> HandleKey {
    HandleKey { handle_type: 1, handle: vec![5; 8].into(), birth_ns: 0 }
}

fn files() -> Vec<FileMutation> {
    let of = |change| FileMutation { fid: FID, change };
    let begin = FileChange::TruncateBegin {
        size: 100,
        session: SESSION,
        sequence: ClientSequence(2),
        process: PROCESS,
    };
    let (op, guard) = (OpId(8), Some(GUARD));
    vec![
        of(FileChange::Create {
            key: key(),
            region_log2: 26,
            epoch: TruncateEpoch(5),
            stamp: GUARD,
            path: None,
            owner: None,
        }),
        of(FileChange::Register { run: 0, regions: 64 }),
        of(FileChange::Append { len: 1000 }),
        of(FileChange::RaiseSize { epoch: EPOCH, size: 20_000, mtime_ns: 6 }),
        of(begin),
        of(FileChange::Fence { process: PROCESS }),
        of(FileChange::TruncateResume { process: PROCESS }),
        of(FileChange::TruncateDone { epoch: TruncateEpoch(6), stamp: guard }),
        of(FileChange::SetStamp { stamp: GUARD }),
        of(FileChange::SyncBegin { op, process: PROCESS }),
        of(FileChange::SyncEnd { op, stamp: None }),
        of(FileChange::Rebase { stamp: GUARD }),
        of(FileChange::SetConflict { conflict: true }),
        of(FileChange::SetPinned { pinned: true }),
        of(FileChange::SetKept { keep: 9, is_kept: true }),
        of(FileChange::SetHidden { hidden: true }),
        of(FileChange::Create {
            key: key(),
            region_log2: 26,
            epoch: TruncateEpoch(5),
            stamp: GUARD,
            path: Some(b"/a".as_slice().into()),
            owner: Some(OWNER),
        }),
        of(FileChange::Create {
            key: key(),
            region_log2: 26,
            epoch: TruncateEpoch(5),
            stamp: GUARD,
            path: Some(b"/a".as_slice().into()),
            owner: None,
        }),
        of(FileChange::Create {
            key: key(),
            region_log2: 26,
            epoch: TruncateEpoch(5),
            stamp: GUARD,
            path: None,
            owner: Some(OWNER),
        }),
        of(FileChange::SetCleanCtime { ctime_ns: 7 }),
        of(FileChange::SetPath { path: b"/run/out".as_slice().into() }),
        of(FileChange::AppendUpTo { len: 1000, size_max: 1 << 40 }),
        of(FileChange::SetLocked),
        of(FileChange::SetOwner(OWNER)),
        of(FileChange::SetEmptied),
        of(FileChange::Retain {
            retention: RETENTION,
            owner: Some(OWNER),
            path: b"/b".as_slice().into(),
        }),
        of(FileChange::Release),
        of(FileChange::SetDeleted),
        of(FileChange::EvictWithRegions),
        of(FileChange::DropBegin),
        of(FileChange::DropEnd),
        of(FileChange::Evict),
        of(FileChange::Restore { region_log2: 26, epoch: EPOCH, end: 1 << 27 }),
        of(FileChange::Identify { key: key(), stamp: GUARD, mtime_ns: 6 }),
        of(FileChange::SetSynced { epoch: EPOCH, mtime_ns: 6 }),
        of(FileChange::Enqueue(crate::file::queued::QueuedOperation {
            op,
            range: Range::ALL,
            is_prestage: true,
            refresh: true,
            force: crate::file::queued::Force::Buffer,
            owner: Some(1000),
            payer: Some(bb_proto::qos::Payer { uid: 1000, job: 1, node: 2, path: 3 }),
        })),
        of(FileChange::Dequeue { op: OpId(9) }),
        of(FileChange::KeepTimes { ctime_ns: 8, mtime_ns: 6, digest: 3 }),
    ]
}

fn sessions() -> Vec<SessionMutation> {
    let of = |change| SessionMutation { session: SESSION, change };
    let sequence = ClientSequence(1);
    let intent = NamespaceIntent {
        request: meta::Namespace::default(),
        process: PROCESS,
        at_ns: 5,
        source: Some(meta::BfsHandle::default()),
        victim: None,
        links: Some(LinkCount { inode: 9, links: 1 }),
    };
    let stored_reply = StoredReply::Done(Box::default());
    let gone = vec![(
        FID,
        Removal { bfs_handle: meta::BfsHandle::default(), last_link: Some(b"/a".to_vec()) },
    )];
    vec![
        of(SessionChange::Open(meta::SessionOpen::default())),
        of(SessionChange::Begin {
            sequence,
            acknowledged: ClientSequence(0),
            intent: Box::new(intent),
        }),
        of(SessionChange::Resume { sequence, process: PROCESS }),
        of(SessionChange::End { sequence, reply: stored_reply, removals: gone }),
        of(SessionChange::RemovalNotified { fid: FID, had_evidence: false }),
        of(SessionChange::RemovalNotified { fid: FID, had_evidence: true }),
        of(SessionChange::Abort { sequence: ClientSequence(3) }),
        of(SessionChange::Usage(Box::new(crate::session::UsageRecord {
            number: 1,
            rows_max: 8,
            rows: vec![bb_proto::accounting::Row::default()],
            ..Default::default()
        }))),
        of(SessionChange::Close),
        of(SessionChange::BlanketCreate { process: PROCESS, upto: Tick(9) }),
        of(SessionChange::BlanketCreateEnd { process: ProcessId::new(3, 4) }),
    ]
}

/// A short history of a partition that contains every kind of mutation.
pub(crate) fn sample_history() -> Vec<Mutation> {
    let freed = vec![FreedMembers { pg: pg(1), members: 3 }];
    let mut sample_history: Vec<Mutation> =
        regions().into_iter().take(1).map(Mutation::Region).collect();
    sample_history.extend(files().into_iter().take(3).map(Mutation::File));
    sample_history.extend([
        Mutation::Pg(commit(1, blocks(), &[(0, 0, 4096), (8192, 4096, 4096)])),
        Mutation::Pg(commit(2, PgBody::Inline { len: 100, crc: 0 }, &[(100, 0, 100)])),
        Mutation::Pg(combined()),
        Mutation::Pg(PgMutation::Cancel { pg: pg(3) }),
    ]);
    sample_history.extend(repairs().map(|step| Mutation::Pg(PgMutation::Repair(step))));
    sample_history.extend(regions().into_iter().skip(1).take(3).map(Mutation::Region));
    sample_history.extend(sessions().into_iter().take(4).map(Mutation::Session));
    sample_history.extend(regions().into_iter().skip(4).map(Mutation::Region));
    sample_history.push(Mutation::Region(RegionMutation::Evict {
        id: RegionId { fid: FID, region: bb_proto::RegionIndex(0) },
    }));
    sample_history.extend(files().into_iter().skip(3).map(Mutation::File));
    sample_history.extend([
        Mutation::Pg(PgMutation::Freed { groups: freed }),
        Mutation::Pg(PgMutation::Release { participant: PartitionId(9), pgs: vec![pg(1)] }),
        Mutation::Pg(PgMutation::ReleaseAcked { pgs: vec![pg(2)] }),
        Mutation::Pg(PgMutation::Restore {
            fid: FID,
            descriptor: PgDescriptor { pg: pg(40), body: blocks() },
            participant: PartitionId(9),
        }),
        Mutation::Pg(PgMutation::Horizon { slot: Tick(8) }),
    ]);
    sample_history.extend(sessions().into_iter().skip(4).map(Mutation::Session));
    sample_history
}

fn record(sequence: u64, mutation: &Mutation) -> Vec<u8> {
    let numbers = RecordNumbers { config: ConfigNumber(1), sequence, committed: 0 };
    let mut record = mutation.encode_unnumbered();
    number_record(&mut record, numbers, mutation);
    record
}

/// Concatenates records, each prefixed with its length.
fn joined(records: &[Vec<u8>]) -> Vec<u8> {
    let with_len = |record: &Vec<u8>| {
        let len = u16::try_from(record.len()).expect("short records");
        [&len.to_le_bytes()[..], record].concat()
    };
    records.iter().flat_map(with_len).collect()
}

fn split(mut bytes: &[u8]) -> Vec<Vec<u8>> {
    let mut records = Vec::new();
    while let Some((len, rest)) = bytes.split_first_chunk::<2>() {
        let len = usize::from(u16::from_le_bytes(*len)).min(rest.len());
        records.push(rest[..len].to_vec());
        bytes = &rest[len..];
    }
    records
}

fn repair_record(record: &mut [u8]) {
    let Some(body) = record.len().checked_sub(RECORD_HEADER_BYTES) else { return };
    let body_len = u32::try_from(body).unwrap_or(0).to_le_bytes();
    record[RECORD_HEADER_BYTES - 8..RECORD_HEADER_BYTES - 4].copy_from_slice(&body_len);
    let (head, body) = record.split_at(RECORD_HEADER_BYTES);
    let crc = crc32c_append(crc32c(&head[..RECORD_HEADER_BYTES - 4]), body).to_le_bytes();
    record[RECORD_HEADER_BYTES - 4..RECORD_HEADER_BYTES].copy_from_slice(&crc);
}

/// Decodes and applies a sequence of records, as replay does.
#[test]
fn fuzz_partition_records() {
    let records: Vec<Vec<u8>> = (1..).zip(&sample_history()).map(|(n, m)| record(n, m)).collect();
    let mut corrupt = records[..1].to_vec();
    corrupt[0][50] ^= 1;
    Target {
        name: "partition-records",
        crate_dir: DIR,
        seeds: vec![
            ("good-life", joined(&records)),
            ("good-beginning", joined(&records[..7])),
            ("bad-sum", joined(&corrupt)),
        ],
        repair: Some(&|bytes| {
            let mut records = split(bytes);
            records.iter_mut().for_each(|record| repair_record(record));
            *bytes = joined(&records);
        }),
        memory_bytes_max: (256 << 10, 64),
        run: &|bytes| {
            let mut replay = PartitionReplay::new();
            let records = split(bytes);
            let read = records.iter().filter(|record| Record::decode(record).is_ok()).count();
            let all = records.iter().all(|record| replay.record(HOME, record).is_ok());
            for (id, mut replica) in replay.finish() {
                replica.commit_all();
                let state = replica.state;
                // The replayed state must survive a snapshot round trip.
                let snapshot = encode_snapshot(&state, std::iter::empty());
                let (again, _) = decode_snapshot(id, &snapshot).expect("its own snapshot");
                assert_eq!(again.applied(), state.applied());
            }
            all && read > 0
        },
    }
    .check();
}

/// Decodes single mutations: a table byte, then the body.
#[test]
fn fuzz_mutations() {
    let all = sample_history();
    let bodies: Vec<Vec<u8>> = all
        .iter()
        .map(|mutation| [vec![mutation.table() as u8], mutation.encode_body()].concat())
        .collect();
    let names: Vec<String> = (0..bodies.len()).map(|n| format!("good-{n:02}")).collect();
    let mut seeds: Vec<(&str, Vec<u8>)> = names.iter().map(String::as_str).zip(bodies).collect();
    seeds.push(("bad-table", vec![9, 1, 2, 3]));
    Target {
        name: "mutations",
        crate_dir: DIR,
        seeds,
        // A mutation has no checksum of its own.
        repair: None,
        memory_bytes_max: (16 << 10, 64),
        run: &|bytes| {
            let Some((table, body)) = bytes.split_first() else { return false };
            Mutation::decode_body(*table, body).is_ok_and(|mutation| {
                Mutation::decode_body(*table, &mutation.encode_body()) == Ok(mutation)
            })
        },
    }
    .check();
}

#[test]
fn fuzz_partition_snapshots() {
    let mut state = PartitionState::new(HOME);
    let all = sample_history();
    for mutation in &all[..13] {
        state.apply(mutation);
    }
    let tail = [record(14, &all[13])];
    let whole = encode_snapshot(&state, tail.iter().map(Vec::as_slice));
    let empty = encode_snapshot(&PartitionState::new(HOME), std::iter::empty());
    let other = encode_snapshot(&PartitionState::new(PartitionId(5)), std::iter::empty());
    Target {
        name: "partition-snapshots",
        crate_dir: DIR,
        seeds: vec![("good-full", whole), ("good-empty", empty), ("bad-other", other)],
        repair: Some(&|bytes| {
            // Recompute the trailing checksum.
            let Some(at) = bytes.len().checked_sub(4) else { return };
            let crc = crc32c(&bytes[..at]).to_le_bytes();
            bytes[at..].copy_from_slice(&crc);
        }),
        memory_bytes_max: (256 << 10, 64),
        run: &|bytes| {
            decode_snapshot(HOME, bytes).is_ok_and(|(mut state, _)| {
                for mutation in sample_history() {
                    state.apply(&mutation);
                }
                true
            })
        },
    }
    .check();
}

#[test]
fn fuzz_file_records() {
    let mut record = FileRecord {
        key: key(),
        size: 9000,
        mtime_ns: 5,
        epoch: EPOCH,
        stamp: GUARD,
        clean_ctime_ns: 0,
        kept_ctime_ns: 0,
        kept_digest: 0,
        path: None,
        owner: None,
        region_log2: 26,
        synced: false,
        was_locked: false,
        runs: vec![Run { run: 0, regions: 1024 }, Run { run: 3, regions: 5 }],
        rare: None,
    };
    let encode = |record: &FileRecord| {
        let mut out = Writer::default();
        record.encode(&mut out);
        out.finish()
    };
    let plain = encode(&record);
    (record.clean_ctime_ns, record.path) = (7, Some(b"/run/out".as_slice().into()));
    let sequence = ClientSequence(2);
    record.push_truncate(Truncate { epoch: EPOCH, size: 100, session: SESSION, sequence });
    record.change_rare(|rare| (rare.truncating, rare.pinned) = (Some(PROCESS), true));
    record.owner = Some(OWNER);
    record.change_rare(|rare| (rare.emptied, rare.retention) = (true, Some(RETENTION.into())));
    Target {
        name: "file-records",
        crate_dir: DIR,
        seeds: vec![
            ("good-plain", plain),
            ("good-rare", encode(&record)),
            ("bad-short", vec![0; 30]),
        ],
        repair: None,
        memory_bytes_max: (16 << 10, 64),
        run: &|bytes| {
            let mut reader = Reader::new(bytes);
            FileRecord::decode(&mut reader).is_ok_and(|found| {
                assert_eq!(FileRecord::decode(&mut Reader::new(&encode(&found))), Ok(found));
                reader.finish().is_ok()
            })
        },
    }
    .check();
}

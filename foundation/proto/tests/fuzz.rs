//! Fuzz targets for this crate's decoders of network input.

use bb_fuzz::{Counting, Target};
use bb_proto::meta::{self, decode, encode};
use bb_proto::{
    Capability, Code, Commit, DeviceId, FLAG_REPLY, Failure, Fid, Fragment, GetBlock,
    GetBlockReply, HEADER_BYTES, Header, Kind, LookupReply, Member, OpId, PartitionId, PgBody,
    PgDescriptor, PgId, PutBlock, Reader, Rights, ServiceClass, SessionId, Tick, TruncateEpoch,
    Writer, frame_crc,
};

#[global_allocator]
static ALLOCATOR: Counting = Counting;

const DIR: &str = env!("CARGO_MANIFEST_DIR");

fn checksum(seed: u32, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(seed, bytes)
}

fn frame(kind: Kind, class: ServiceClass, body: &[u8]) -> Vec<u8> {
    let mut header = Header::request(kind, class);
    header.request = 7;
    header.body_len = u32::try_from(body.len()).expect("short");
    [&header.encode(body, &checksum)[..], body].concat()
}

fn run_frame(bytes: &[u8]) -> bool {
    let Some((head, rest)) = bytes.split_first_chunk::<HEADER_BYTES>() else { return false };
    let Ok(header) = Header::decode(head) else { return false };
    let body_len = usize::try_from(header.body_len).expect("at most 1 MiB");
    rest.get(..body_len).is_some_and(|body| {
        let whole = Header::verify(head, body, &checksum).is_ok();
        // A decoded header must encode to the same bytes.
        assert!(!whole || header.encode(body, &checksum) == *head);
        whole
    })
}

fn repair_frame(bytes: &mut [u8]) {
    let Some((head, body)) = bytes.split_first_chunk_mut::<HEADER_BYTES>() else { return };
    let len = u32::from_le_bytes([head[8], head[9], head[10], head[11]]) as usize;
    let body = body.get(..len).unwrap_or(body);
    let crc = frame_crc(head, body, &checksum);
    head[HEADER_BYTES - 4..].copy_from_slice(&crc.to_le_bytes());
}

#[test]
fn fuzz_frames() {
    let good = frame(Kind::PutBlock, ServiceClass::Client, b"a body");
    let mut corrupt = good.clone();
    corrupt[HEADER_BYTES] ^= 1;
    let mut reply = frame(Kind::Ping, ServiceClass::Control, b"");
    reply[6] = FLAG_REPLY;
    repair_frame(&mut reply);
    Target {
        name: "frames",
        crate_dir: DIR,
        seeds: vec![
            ("good-put", good),
            ("good-reply", reply),
            ("bad-sum", corrupt),
            ("bad-http", b"GET / HTTP/1.1\r\nHost: example.org\r\nAccept: */*\r\n\r\n".repeat(2)),
        ],
        repair: Some(&|bytes| repair_frame(bytes)),
        memory_bytes_max: (4096, 1),
        run: &run_frame,
    }
    .check();
}

fn pg() -> PgId {
    PgId { slot: Tick(3), session: SessionId(9), sequence: 4, home: PartitionId(5) }
}

fn capability() -> Capability {
    Capability { session: SessionId(9), fid: Fid(77), rights: Rights::WRITE, signature: [1; 16] }
}

fn commit(body: PgBody) -> Commit {
    Commit {
        capability: capability(),
        epoch: TruncateEpoch(2),
        size_raise: 1 << 20,
        mtime_ns: 1_700_000_000_000_000_000,
        closes: 11,
        stage: OpId(0),
        packed: Vec::new(),
        descriptor: PgDescriptor { pg: pg(), body },
        participants: vec![PartitionId(5), PartitionId(8)],
        fragments: vec![
            Fragment { offset: 0, pg_offset: 0, len: 4096 },
            Fragment { offset: 8192, pg_offset: 4096, len: 100 },
        ],
    }
}

/// Prefixes a body with a tag that selects its decoder.
fn tagged(tag: u8, body: Vec<u8>) -> Vec<u8> {
    [vec![tag], body].concat()
}

fn run_body(bytes: &[u8]) -> bool {
    let Some((tag, body)) = bytes.split_first() else { return false };
    match tag % 6 {
        0 => PutBlock::decode(body).is_ok_and(|put| PutBlock::decode(&put.encode()) == Ok(put)),
        1 => GetBlock::decode(body).is_ok_and(|get| GetBlock::decode(&get.encode()) == Ok(get)),
        2 => GetBlockReply::decode(body)
            .is_ok_and(|reply| GetBlockReply::decode(&reply.encode()) == Ok(reply)),
        3 => Commit::decode(body).is_ok_and(|commit| {
            assert!(commit.fragments.iter().all(|f| f.end() > f.offset));
            let _ = commit.descriptor.data_bytes();
            Commit::decode(&commit.encode()) == Ok(commit)
        }),
        4 => LookupReply::decode(body)
            .is_ok_and(|reply| LookupReply::decode(&reply.encode()) == Ok(reply)),
        _ => PgDescriptor::decode(&mut Reader::new(body)).is_ok_and(|found| {
            let mut out = Writer::default();
            found.encode(&mut out);
            PgDescriptor::decode(&mut Reader::new(&out.finish())) == Ok(found)
        }),
    }
}

#[test]
fn fuzz_bodies() {
    let put = PutBlock {
        pg: pg(),
        capability: capability(),
        index: 2,
        block_log2: 14,
        chunk_log2: 12,
        chunk_crcs: vec![1, 2, 3, 4],
    };
    let blocks = PgBody::Blocks {
        data: 2,
        parity: 1,
        codec: 1,
        block_log2: 16,
        chunk_log2: 14,
        members: (0..3).map(|d| Member { device: DeviceId(d), crc: 5 }).collect(),
    };
    let mut descriptor = Writer::default();
    commit(blocks.clone()).descriptor.encode(&mut descriptor);
    let inline = commit(PgBody::Inline { len: 4200, crc: 9 });
    let fragments = inline.fragments.iter().map(|fragment| (*fragment, 0)).collect();
    let groups = vec![(inline.descriptor.clone(), Some([7; 16]))];
    let lookup = LookupReply { fragments, groups, ..LookupReply::empty(1 << 20) };
    // The count exceeds the fragments that follow. The decoder must not allocate for it.
    let mut claims_many = inline.encode();
    claims_many[88..92].copy_from_slice(&4096_u32.to_le_bytes());
    Target {
        name: "bodies",
        crate_dir: DIR,
        seeds: vec![
            ("good-put", tagged(0, put.encode())),
            ("good-commit", tagged(3, commit(blocks).encode())),
            ("good-commit-inline", tagged(3, inline.encode())),
            ("good-lookup", tagged(4, lookup.encode())),
            ("good-descriptor", tagged(5, descriptor.finish())),
            ("bad-short", tagged(3, vec![0; 20])),
            ("bad-count", tagged(3, claims_many)),
        ],
        // Bodies have no checksum to repair: the frame's checksum covers them.
        repair: None,
        memory_bytes_max: (16 << 10, 16),
        run: &run_body,
    }
    .check();
}

/// True if the body decodes as a message of this type and survives a round trip.
fn round_trips<M: prost::Message + Default + PartialEq>(body: &[u8]) -> bool {
    decode::<M>(body).is_ok_and(|message| decode::<M>(&encode(&message)) == Ok(message))
}

const MESSAGES: &[fn(&[u8]) -> bool] = &[
    round_trips::<Failure>,
    round_trips::<meta::Hello>,
    round_trips::<meta::GetMap>,
    round_trips::<meta::GetMapReply>,
    round_trips::<meta::SessionOpen>,
    round_trips::<meta::SessionOpenReply>,
    round_trips::<meta::SessionRenew>,
    round_trips::<meta::Done>,
    round_trips::<meta::FreeBlocks>,
    round_trips::<meta::CancelCommit>,
    round_trips::<meta::CancelCommitReply>,
    round_trips::<meta::PgStatus>,
    round_trips::<meta::PgStatusReply>,
    round_trips::<meta::PgList>,
    round_trips::<meta::PgHoldsReply>,
    round_trips::<meta::Lookup>,
    round_trips::<meta::GetInline>,
    round_trips::<meta::BfsHandle>,
    round_trips::<meta::Attributes>,
    round_trips::<meta::Namespace>,
    round_trips::<meta::NamespaceReply>,
    round_trips::<meta::Space>,
    round_trips::<meta::FileHandle>,
    round_trips::<meta::FileOpen>,
    round_trips::<meta::FileSize>,
    round_trips::<meta::FileState>,
    round_trips::<meta::FileStat>,
    round_trips::<meta::FileRegions>,
    round_trips::<meta::FileTimes>,
    round_trips::<meta::SetLocks>,
    round_trips::<meta::TestLock>,
    round_trips::<meta::ClaimRequest>,
    round_trips::<meta::ClaimWatch>,
    round_trips::<meta::ClaimHandover>,
    round_trips::<meta::ClaimReply>,
    round_trips::<meta::ReadersWatch>,
    round_trips::<meta::ReadersWatchReply>,
    round_trips::<meta::LockReply>,
    round_trips::<meta::FileTruncate>,
    round_trips::<meta::FileDrop>,
    round_trips::<meta::FileCheck>,
    round_trips::<meta::FileRenamed>,
    round_trips::<meta::FileOperation>,
    round_trips::<meta::OperationStatus>,
    round_trips::<meta::OperationState>,
    round_trips::<meta::RegionTruncate>,
    round_trips::<meta::RegionName>,
    round_trips::<meta::RegionOperation>,
    round_trips::<meta::RegionOperationReply>,
    round_trips::<meta::ReadThrough>,
    round_trips::<meta::ReadThroughReply>,
    round_trips::<meta::NodeStatus>,
    round_trips::<bb_proto::eject::Eject>,
    round_trips::<bb_proto::eject::EjectReply>,
    round_trips::<bb_proto::rebalance::RebalancePoll>,
    round_trips::<bb_proto::rebalance::RebalanceReport>,
    round_trips::<bb_proto::rebalance::MoveBlock>,
    round_trips::<bb_proto::rebuild::RebuildDemand>,
    round_trips::<bb_proto::rebuild::ExpectedBlocks>,
    round_trips::<bb_proto::rebuild::ExpectedBlocksReply>,
    round_trips::<bb_proto::quorum::RestoreQuorum>,
    round_trips::<bb_proto::quorum::QuorumSurvey>,
    round_trips::<bb_proto::stranded::StrandedList>,
    round_trips::<bb_proto::stranded::StrandedListReply>,
    round_trips::<bb_proto::stranded::StrandedDiscard>,
    round_trips::<bb_proto::unmap::Unmap>,
    round_trips::<bb_proto::unmap::UnmapReply>,
    round_trips::<bb_proto::engine::Usage>,
    round_trips::<bb_proto::needs::UsageDetail>,
    round_trips::<bb_proto::needs::PinnedSpace>,
    round_trips::<bb_proto::engine::AutoOperation>,
    round_trips::<bb_proto::engine::AutoReply>,
    round_trips::<bb_proto::engine::OperationList>,
    round_trips::<bb_proto::engine::OperationListReply>,
    round_trips::<bb_proto::engine::Flush>,
    round_trips::<bb_proto::engine::FlushProgress>,
    round_trips::<bb_proto::stranded::RemovalQuery>,
    round_trips::<bb_proto::meta::FileRetain>,
    round_trips::<bb_proto::meta::RegionMark>,
    round_trips::<bb_proto::meta::Rotation>,
    round_trips::<bb_proto::buffered::BufferedList>,
    round_trips::<bb_proto::buffered::BufferedListReply>,
    round_trips::<bb_proto::log_level::SetLogLevel>,
    round_trips::<bb_proto::engine::RefuseWrites>,
    round_trips::<bb_proto::mount_control::Request>,
    round_trips::<bb_proto::mount_control::Reply>,
    round_trips::<bb_proto::lost::LostList>,
    round_trips::<bb_proto::lost::LostListReply>,
    round_trips::<bb_proto::lost::Groups>,
    round_trips::<bb_proto::lost::GroupDamageReply>,
    round_trips::<bb_proto::lost::FilePaths>,
    round_trips::<bb_proto::lost::FilePathsReply>,
    round_trips::<bb_proto::lost::Survey>,
    round_trips::<bb_proto::lost::SurveyReply>,
    round_trips::<bb_proto::accounting::UsageDelta>,
    round_trips::<bb_proto::accounting::AccountingQuery>,
    round_trips::<bb_proto::accounting::AccountingReply>,
    round_trips::<bb_proto::activity::ActivityRequest>,
    round_trips::<bb_proto::activity::NodeActivity>,
    round_trips::<bb_proto::commit_batch::CommitBatch>,
    round_trips::<bb_proto::commit_batch::CommitBatchReply>,
    round_trips::<bb_proto::meta::StatusRequest>,
];

#[test]
fn fuzz_messages() {
    let failure = Failure::new(Code::Invalid, "a sentence");
    let entry = meta::DirEntry { name: b"name".to_vec(), ..Default::default() };
    let reply = meta::NamespaceReply { entries: vec![entry; 3], ..Default::default() };
    let list = meta::PgList { pgs: vec![pg().into(); 4], ..Default::default() };
    Target {
        name: "messages",
        crate_dir: DIR,
        seeds: vec![
            ("good-failure", tagged(0, encode(&failure))),
            ("good-nothing", tagged(7, Vec::new())),
            ("good-list", tagged(13, encode(&list))),
            ("good-reply", tagged(20, encode(&reply))),
            ("bad-varint", tagged(1, vec![0xFF; 12])),
        ],
        repair: None,
        // A list grows by doubling, from four entries on; an empty entry is two bytes on the wire.
        memory_bytes_max: (64 << 10, 512),
        run: &|bytes| {
            let Some((tag, body)) = bytes.split_first() else { return false };
            MESSAGES[usize::from(*tag) % MESSAGES.len()](body)
        },
    }
    .check();
}

bb_fuzz::parser!(
    fuzz_configuration_values,
    ["n[01-03,7]b,c", "1.5 GiB", "1h 30m", "0000:3b:00.0"],
    |text: text| {
        use bb_proto::bb_conf::{PciAddress, hosts, parse_duration_ms, parse_size};
        hosts::expand(text).is_ok()
            | parse_size(text).is_ok()
            | parse_duration_ms(text).is_some()
            | text.parse::<PciAddress>().is_ok()
    }
);

bb_fuzz::parser!(
    fuzz_configuration_text,
    [&b"a = b c # d\r\n"[..], b"\xff\xfea\0=\0b\0"],
    |bytes: bytes| {
        use bb_proto::bb_conf::{decode, decode_lossy, quote_bare_values};
        decode_lossy(bytes).map(|text| quote_bare_values(&text)).is_ok() | decode(bytes).is_ok()
    }
);

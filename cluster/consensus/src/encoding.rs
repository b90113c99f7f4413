//! Encodings that messages and records share: entries, voter sets and snapshots.

use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot};
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::envelope::{BodyReader, BodyWriter, DecodeError};

/// Upper bound on terms and indexes. Counting never reaches it, so a larger value is an error, and
/// adding to a value within the bound cannot overflow.
pub(crate) const COUNT_MAX: u64 = 1 << 62;

/// Upper bound on the size of a voter set. The design allows 7, and a joint configuration has two
/// sets.
pub const VOTERS_MAX: usize = 16;

/// Validates a term or an index.
pub(crate) fn bounded_counter(value: U64, what: &'static str) -> Result<u64, DecodeError> {
    let value = value.get();
    if value > COUNT_MAX { Err(DecodeError::Invalid { what, value }) } else { Ok(value) }
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct EntryHead {
    index: U64,
    term: U64,
    kind: U16,
    reserved: U16,
    data_len: U32,
    context_len: U32,
}

/// Encoded size of an entry, excluding its data.
pub(crate) const ENTRY_HEAD_BYTES: usize = 28;
const _: () = assert!(size_of::<EntryHead>() == ENTRY_HEAD_BYTES);

fn length(bytes: &[u8]) -> U32 {
    u32::try_from(bytes.len()).expect("proposal size is limited to far less than 4 GiB").into()
}

pub(crate) fn put_entries(out: &mut BodyWriter, entries: &[Entry]) {
    out.count(entries.len());
    for entry in entries {
        let kind = match entry.get_entry_type() {
            EntryType::EntryNormal => 0,
            EntryType::EntryConfChange => 1,
            EntryType::EntryConfChangeV2 => 2,
        };
        out.put(&EntryHead {
            index: entry.index.into(),
            term: entry.term.into(),
            kind: U16::new(kind),
            reserved: U16::ZERO,
            data_len: length(&entry.data),
            context_len: length(&entry.context),
        });
        out.raw(&entry.data);
        out.raw(&entry.context);
    }
}

/// Decodes entries. As in any Raft log, indexes must be consecutive and terms must not decrease.
pub(crate) fn take_entries(from: &mut BodyReader<'_>) -> Result<Vec<Entry>, DecodeError> {
    let count = from.count(ENTRY_HEAD_BYTES, "entries")?;
    let mut entries: Vec<Entry> = Vec::with_capacity(count);
    for _ in 0..count {
        let head: &EntryHead = from.take("entry")?;
        let (index, term) = (
            bounded_counter(head.index, "entry index")?,
            bounded_counter(head.term, "entry term")?,
        );
        let mut entry = Entry { index, term, ..Entry::default() };
        entry.set_entry_type(match head.kind.get() {
            0 => EntryType::EntryNormal,
            // Kind 1, the legacy single-voter change, is never written.
            2 => EntryType::EntryConfChangeV2,
            kind => {
                return Err(DecodeError::Invalid { what: "entry kind", value: kind.into() });
            }
        });
        let bytes = |from: &mut BodyReader<'_>, len: U32| {
            let len = usize::try_from(len.get()).expect("a u32 fits");
            Ok(from.raw(len, "entry data")?.to_vec())
        };
        entry.data = bytes(from, head.data_len)?.into();
        entry.context = bytes(from, head.context_len)?.into();
        if entry.get_entry_type() == EntryType::EntryConfChangeV2 && !entry.data.is_empty() {
            // Validate now: an error at apply time could only stop the voter.
            VoterChange::decode(&entry.context)?;
        }
        let follows = entries.last().is_none_or(|e| e.index + 1 == index && e.term <= term);
        if index == 0 || term == 0 || !follows {
            return Err(DecodeError::Invalid { what: "entry order", value: index });
        }
        entries.push(entry);
    }
    Ok(entries)
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct HardStateBytes {
    term: U64,
    vote: U64,
    commit: U64,
}

pub(crate) fn put_hard_state(out: &mut BodyWriter, hard: &HardState) {
    out.put(&HardStateBytes {
        term: hard.term.into(),
        vote: hard.vote.into(),
        commit: hard.commit.into(),
    });
}

pub(crate) fn take_hard_state(from: &mut BodyReader<'_>) -> Result<HardState, DecodeError> {
    let bytes: &HardStateBytes = from.take("hard state")?;
    let (term, commit) =
        (bounded_counter(bytes.term, "term")?, bounded_counter(bytes.commit, "commit")?);
    Ok(HardState { term, vote: bytes.vote.get(), commit, ..HardState::default() })
}

fn put_set(out: &mut BodyWriter, voters: &[u64]) {
    out.count(voters.len());
    for &voter in voters {
        out.put(&U64::new(voter));
    }
}

/// Decodes a voter set. Rejects duplicates, number 0 and more than `VOTERS_MAX` voters.
fn take_set(from: &mut BodyReader<'_>) -> Result<Vec<u64>, DecodeError> {
    let count = from.count(size_of::<U64>(), "voters")?;
    if count > VOTERS_MAX {
        return Err(DecodeError::Invalid { what: "number of voters", value: count as u64 });
    }
    let mut voters = Vec::with_capacity(count);
    for _ in 0..count {
        let voter = from.take::<U64>("voter")?.get();
        if voter == 0 || voters.contains(&voter) {
            return Err(DecodeError::Invalid { what: "voter", value: voter });
        }
        voters.push(voter);
    }
    Ok(voters)
}

pub(crate) fn put_conf_state(out: &mut BodyWriter, conf: &ConfState) {
    // This crate never demotes a voter, and always leaves a joint configuration explicitly.
    debug_assert!(conf.learners_next.is_empty() && !conf.auto_leave);
    put_set(out, &conf.voters);
    put_set(out, &conf.voters_outgoing);
    put_set(out, &conf.learners);
}

pub(crate) fn take_conf_state(from: &mut BodyReader<'_>) -> Result<ConfState, DecodeError> {
    let (voters, voters_outgoing) = (take_set(from)?, take_set(from)?);
    let learners = take_set(from)?;
    if let Some(both) = learners.iter().find(|l| voters.contains(l) || voters_outgoing.contains(l))
    {
        return Err(DecodeError::Invalid { what: "learner (it is also a voter)", value: *both });
    }
    let conf = ConfState { voters, voters_outgoing, learners, ..ConfState::default() };
    if conf.voters.is_empty() {
        return Err(DecodeError::Invalid { what: "number of voters", value: 0 });
    }
    Ok(conf)
}

pub(crate) fn put_snapshot(out: &mut BodyWriter, snapshot: &Snapshot) {
    let meta = snapshot.get_metadata();
    out.put(&[U64::new(meta.index), U64::new(meta.term)]);
    put_conf_state(out, meta.get_conf_state());
    out.blob(&snapshot.data);
}

pub(crate) fn take_snapshot(from: &mut BodyReader<'_>) -> Result<Snapshot, DecodeError> {
    let &[index, term] = from.take::<[U64; 2]>("snapshot")?;
    let mut snapshot = Snapshot::default();
    let meta = snapshot.mut_metadata();
    meta.index = bounded_counter(index, "snapshot index")?;
    meta.term = bounded_counter(term, "snapshot term")?;
    if meta.index == 0 || meta.term == 0 {
        return Err(DecodeError::Invalid { what: "snapshot index", value: meta.index });
    }
    *meta.mut_conf_state() = take_conf_state(from)?;
    snapshot.data = from.blob("snapshot data")?.to_vec().into();
    Ok(snapshot)
}

/// The context of an entry that starts a configuration change, in this crate's own layout. The
/// entry's data holds the protobuf form, which only raft-rs reads, and only on the leader that
/// wrote it. The entry that leaves the joint configuration is empty.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct VoterChange {
    pub(crate) add: Vec<u64>,
    /// Nodes to add as learners: they receive the log but do not vote yet.
    pub(crate) add_learners: Vec<u64>,
    pub(crate) remove: Vec<u64>,
}

const VOTER_CHANGE_VERSION: u32 = 1;

impl VoterChange {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = BodyWriter::default();
        out.put(&U32::new(VOTER_CHANGE_VERSION));
        put_set(&mut out, &self.add);
        put_set(&mut out, &self.add_learners);
        put_set(&mut out, &self.remove);
        out.into_bytes()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut from = BodyReader::new(bytes);
        let version = from.take::<U32>("voter change")?.get();
        if version != VOTER_CHANGE_VERSION {
            let value = u64::from(version);
            return Err(DecodeError::Invalid { what: "voter change version", value });
        }
        let (add, learn) = (take_set(&mut from)?, take_set(&mut from)?);
        let change = Self { add, add_learners: learn, remove: take_set(&mut from)? };
        from.end("voter change")?;
        if change.add.is_empty() && change.add_learners.is_empty() && change.remove.is_empty() {
            return Err(DecodeError::Invalid { what: "voter change size", value: 0 });
        }
        Ok(change)
    }
}

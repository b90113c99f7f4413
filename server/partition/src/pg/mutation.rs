//! Mutations of parity groups and their log encoding.

use std::ops::Deref;
use std::rc::Rc;

use bb_proto::{
    Commit, DecodeError, Fid, PartitionId, PgDescriptor, PgId, Reader, Tick, TruncateEpoch, Writer,
};

use super::repair::RepairMutation;
use crate::table::{
    Encoded, put_bytes, put_list, put_u8, put_u32, put_u64, take_bytes, take_list, take_u8,
    take_u32, take_u64,
};

/// The data of an inline group, shared by the log record and the table. Empty data allocates
/// nothing. The data is allocated separately from its reference count, because a page plus a header
/// falls into a size class that is 25 % larger.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct InlineBytes(Option<Rc<Box<[u8]>>>);

impl From<&[u8]> for InlineBytes {
    fn from(bytes: &[u8]) -> Self {
        Self((!bytes.is_empty()).then(|| Rc::new(Box::from(bytes))))
    }
}

impl Deref for InlineBytes {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        self.0.as_ref().map_or(&[], |bytes| bytes)
    }
}

/// A commit, plus the inputs needed to apply it that are not in the partition's state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CommitRecord {
    /// The commit as the client sent it.
    pub commit: Commit,
    /// Bitmap of the members that were unavailable when the commit was logged. See invariant 5
    /// (member identity).
    pub absent_members: u32,
    /// The data of an inline group at its home; otherwise empty.
    pub inline: InlineBytes,
}

/// Members of one dead group that have freed their blocks or have failed permanently.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FreedMembers {
    /// The group.
    pub pg: PgId,
    /// Bitmap by member index.
    pub members: u32,
}

/// A change of parity groups.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PgMutation {
    /// Inserts a group's record (at its home) or stub (at a participant), and maps its fragments.
    Commit(Box<CommitRecord>),
    /// Several commits, which are checked and applied one after the other. Format version 11.
    Commits(Vec<CommitRecord>),
    /// Cancels a commit that has not been applied. See invariant 3 (idempotent commits).
    Cancel {
        /// The group.
        pg: PgId,
    },
    /// Advances the horizon. New groups up to this slot are rejected, and their tombstones expire.
    Horizon {
        /// The slot.
        slot: Tick,
    },
    /// At the home: a participant no longer holds fragments of these groups. See invariant 2
    /// (partial commits).
    Release {
        /// The participant.
        participant: PartitionId,
        /// The groups.
        pgs: Vec<PgId>,
    },
    /// At a participant: the home has logged the release of these groups.
    ReleaseAcked {
        /// The groups.
        pgs: Vec<PgId>,
    },
    /// At the home: members have freed the blocks of dead groups. See invariant 4 (block identity).
    Freed {
        /// The groups and their freed members.
        groups: Vec<FreedMembers>,
    },
    /// A step of rebuild or repair. See invariant 5 (member identity).
    Repair(RepairMutation),
    /// A recreated home restores a group's record from a participant's stub.
    Restore {
        /// The group's file.
        fid: Fid,
        /// The group, as the stub describes it.
        descriptor: PgDescriptor,
        /// The partition with the stub.
        participant: PartitionId,
    },
}

/// Why a commit was rejected. The state is unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CommitRejection {
    /// The group's slot is at or below the horizon.
    BehindHorizon,
    /// The commit was cancelled.
    Cancelled,
    /// A region is at this newer truncate epoch.
    OldEpoch(TruncateEpoch),
    /// A region is not open here or is at this older epoch. It must first catch up with the file's
    /// truncate state.
    RegionBehind(TruncateEpoch),
    /// The file was dropped.
    FileDropped,
    /// The commit violates the protocol.
    Invalid(&'static str),
}

/// The outcome of a parity group mutation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PgOutcome {
    /// The outcome of each of several commits.
    Each(Vec<Self>),
    /// The commit is applied.
    Committed {
        /// True if it had been applied before.
        duplicate: bool,
    },
    /// The commit was rejected.
    Rejected(CommitRejection),
    /// The outcome of a cancel.
    Cancelled {
        /// True if the commit had been applied before: the cancel has no effect.
        committed: bool,
    },
    /// The mutation has no result.
    Done,
}

impl Encoded for FreedMembers {
    fn encode(&self, out: &mut Writer) {
        self.pg.encode(out);
        put_u32(out, self.members);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self { pg: PgId::decode(reader)?, members: take_u32(reader)? })
    }
}

impl CommitRecord {
    /// An estimate of the encoded size.
    pub(crate) fn encoded_bytes(&self) -> usize {
        let commit = &self.commit;
        let lists = commit.descriptor.members().len() * 8 + commit.participants.len() * 4;
        160 + lists + commit.fragments.len() * 16 + self.inline.len()
    }
}

impl Encoded for CommitRecord {
    fn encode(&self, out: &mut Writer) {
        put_u32(out, self.absent_members);
        // Reuse the wire layout. It is fixed, validated on decoding, and covered by the record's
        // version.
        put_bytes(out, &self.commit.encode());
        put_bytes(out, &self.inline);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            absent_members: take_u32(reader)?,
            commit: Commit::decode(take_bytes(reader)?)?,
            inline: take_bytes(reader)?.into(),
        })
    }
}

impl PgMutation {
    /// An estimate of the encoded size, for preallocation.
    pub(crate) fn encoded_bytes(&self) -> usize {
        match self {
            Self::Commit(record) => record.encoded_bytes(),
            Self::Commits(records) => records.iter().map(CommitRecord::encoded_bytes).sum(),
            _ => 64,
        }
    }
}

impl Encoded for PgMutation {
    fn encode(&self, out: &mut Writer) {
        match self {
            Self::Commit(record) => {
                put_u8(out, 1);
                record.encode(out);
            }
            Self::Commits(records) => {
                put_u8(out, 9);
                put_list(out, records);
            }
            Self::Cancel { pg } => {
                put_u8(out, 2);
                pg.encode(out);
            }
            Self::Horizon { slot } => {
                put_u8(out, 3);
                put_u64(out, slot.0);
            }
            Self::Release { participant, pgs } => {
                put_u8(out, 4);
                put_u32(out, participant.0);
                put_list(out, pgs);
            }
            Self::ReleaseAcked { pgs } => {
                put_u8(out, 5);
                put_list(out, pgs);
            }
            Self::Freed { groups } => {
                put_u8(out, 6);
                put_list(out, groups);
            }
            Self::Restore { fid, descriptor, participant } => {
                put_u8(out, 8);
                fid.encode(out);
                put_u32(out, participant.0);
                descriptor.encode(out);
            }
            Self::Repair(step) => {
                put_u8(out, 7);
                step.encode(out);
            }
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(match take_u8(reader)? {
            1 => Self::Commit(Box::new(CommitRecord::decode(reader)?)),
            2 => Self::Cancel { pg: PgId::decode(reader)? },
            3 => Self::Horizon { slot: Tick(take_u64(reader)?) },
            4 => Self::Release {
                participant: PartitionId(take_u32(reader)?),
                pgs: take_list(reader)?,
            },
            5 => Self::ReleaseAcked { pgs: take_list(reader)? },
            6 => Self::Freed { groups: take_list(reader)? },
            7 => Self::Repair(RepairMutation::decode(reader)?),
            8 => Self::Restore {
                fid: Fid::decode(reader)?,
                participant: PartitionId(take_u32(reader)?),
                descriptor: PgDescriptor::decode(reader)?,
            },
            9 => Self::Commits(take_list(reader)?),
            _ => return Err(DecodeError::Field("pg mutation")),
        })
    }
}

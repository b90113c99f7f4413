//! A requested sync or prestage. It stays in the file's record until it ends, so that a new primary
//! can run it.

use bb_proto::qos::Payer;
use bb_proto::{DecodeError, OpId, Reader, Writer};

use crate::region::mutation::Range;
use crate::table::{Encoded, put_u8, put_u32, put_u64, take_u8, take_u32, take_u64};

/// The maximum number of queued operations of one file.
pub const QUEUE_MAX: usize = 256;

/// How to resolve a conflict between dirty data and an out-of-band change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Force {
    /// Report the conflict and stop.
    Stop = 0,
    /// The dirty data in the buffer wins.
    Buffer = 1,
    /// The file on the BFS wins. All buffered data is discarded.
    Backing = 2,
}

impl Force {
    /// Decodes the value that requests and records use.
    pub const fn from_number(number: u32) -> Option<Self> {
        match number {
            0 => Some(Self::Stop),
            1 => Some(Self::Buffer),
            2 => Some(Self::Backing),
            _ => None,
        }
    }
}

/// A queued operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QueuedOperation {
    /// Its id, which a new primary keeps.
    pub op: OpId,
    /// The bytes of the file that it covers.
    pub range: Range,
    /// A prestage, as opposed to a sync.
    pub is_prestage: bool,
    /// Whether a prestage first drops the clean data in its range.
    pub refresh: bool,
    /// How it resolves a conflict.
    pub force: Force,
    /// The user who requested it, if authentication is on.
    pub owner: Option<u32>,
    /// Selects its QoS rules. From format version 12 on.
    pub payer: Option<Payer>,
}

impl QueuedOperation {
    /// The note that a sync of the file has failed, and that no client has seen the failure.
    ///
    /// It is a sync of no bytes, which no client can request.
    pub const fn failure_note(op: OpId, owner: Option<u32>) -> Self {
        let range = Range { start: 0, end: 0 };
        Self {
            op,
            range,
            is_prestage: false,
            refresh: false,
            force: Force::Stop,
            owner,
            payer: None,
        }
    }

    /// True for a [`Self::failure_note`].
    pub fn is_failure_note(&self) -> bool {
        *self == Self::failure_note(self.op, self.owner)
    }
}

const PRESTAGE: u8 = 1;
const REFRESH: u8 = 2;
const HAS_OWNER: u8 = 4;
const HAS_PAYER: u8 = 8;

impl Encoded for QueuedOperation {
    fn encode(&self, out: &mut Writer) {
        let bit = |set: bool, bit: u8| if set { bit } else { 0 };
        put_u64(out, self.op.0);
        put_u64(out, self.range.start);
        put_u64(out, self.range.end);
        let kind = bit(self.is_prestage, PRESTAGE) | bit(self.refresh, REFRESH);
        put_u8(
            out,
            kind | bit(self.owner.is_some(), HAS_OWNER) | bit(self.payer.is_some(), HAS_PAYER),
        );
        put_u8(out, self.force as u8);
        if let Some(owner) = self.owner {
            put_u32(out, owner);
        }
        if let Some(Payer { uid, job, node, path }) = self.payer {
            put_u32(out, uid);
            put_u64(out, job);
            put_u64(out, node);
            put_u32(out, path);
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let op = OpId(take_u64(reader)?);
        let range = Range { start: take_u64(reader)?, end: take_u64(reader)? };
        let flags = take_u8(reader)?;
        if flags & !(PRESTAGE | REFRESH | HAS_OWNER | HAS_PAYER) != 0 {
            return Err(DecodeError::Field("operation flags"));
        }
        Ok(Self {
            op,
            range,
            is_prestage: flags & PRESTAGE != 0,
            refresh: flags & REFRESH != 0,
            force: Force::from_number(take_u8(reader)?.into())
                .ok_or(DecodeError::Field("force"))?,
            owner: (flags & HAS_OWNER != 0).then(|| take_u32(reader)).transpose()?,
            payer: match flags & HAS_PAYER {
                0 => None,
                _ => Some(Payer {
                    uid: take_u32(reader)?,
                    job: take_u64(reader)?,
                    node: take_u64(reader)?,
                    path: take_u32(reader)?,
                }),
            },
        })
    }
}

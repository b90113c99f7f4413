//! Logged mutations of transfer queues, and their encoding.

use bb_proto::meta::{decode, encode};
use bb_proto::transfer::{Change, Grant, Outcome, Policy, Progress, Transfer};
use bb_proto::{DecodeError, Failure, Reader, Writer};
use prost::{Message, Oneof};

use crate::table::{Encoded, put_bytes, take_bytes};

/// A record of the commit log holds 256 KiB, which is less than the largest transfer.
const PIECE_BYTES: usize = 128 << 10;

/// A mutation of one user's queue. The primary chooses the time and the bound, so that all replicas
/// agree.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct TransferMutation {
    /// The owner of the queue.
    #[prost(uint32, tag = "1")]
    pub uid: u32,
    /// The Unix time.
    #[prost(uint64, tag = "2")]
    pub now_ms: u64,
    /// The memory for the unfinished transfers of the whole partition. Results get half as much.
    #[prost(uint64, tag = "3")]
    pub bytes_max: u64,
    /// The change.
    #[prost(oneof = "Step", tags = "4, 5, 6, 7, 8, 9, 10, 11")]
    pub step: Option<Step>,
}

/// A change of a queue.
#[derive(Clone, PartialEq, Eq, Oneof)]
pub enum Step {
    /// Adds a transfer, unless its id is known.
    #[prost(message, boxed, tag = "4")]
    Submit(Box<Transfer>),
    /// Changes a transfer, unless the token is known.
    #[prost(message, boxed, tag = "5")]
    Change(Box<Change>),
    /// Sets the policy.
    #[prost(enumeration = "Policy", tag = "6")]
    SetPolicy(i32),
    /// Starts an attempt.
    #[prost(message, tag = "7")]
    Claim(Claimed),
    /// Ends an attempt.
    #[prost(message, boxed, tag = "8")]
    Finish(Box<Finished>),
    /// Gives up cleanup parts.
    #[prost(message, tag = "9")]
    Skip(Skipped),
    /// Drops old results and leftover pieces, and cancels transfers that have been held for too long.
    #[prost(message, tag = "10")]
    Sweep(()),
    /// A piece of a large mutation.
    #[prost(message, tag = "11")]
    Piece(Piece),
}

/// A mover gets a part, if the part is ready and the mover has no claim.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Claimed {
    /// The transfer.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// The index of the part.
    #[prost(uint32, tag = "2")]
    pub part: u32,
    /// The mover.
    #[prost(fixed64, tag = "3")]
    pub mover: u64,
}

/// The end of an attempt, if the mover still has the claim.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Finished {
    /// The claim.
    #[prost(message, required, tag = "1")]
    pub grant: Grant,
    /// Its holder.
    #[prost(fixed64, tag = "2")]
    pub mover: u64,
    /// The mover's last word. It is [`Outcome::Running`] if the claim has expired.
    #[prost(enumeration = "Outcome", tag = "3")]
    pub outcome: i32,
    /// The final counters.
    #[prost(message, required, tag = "4")]
    pub progress: Progress,
    /// The error or remark.
    #[prost(string, tag = "5")]
    pub message: String,
}

/// The cleanup parts of a failed or cancelled transfer that no mover can claim.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Skipped {
    /// The transfer.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// The indexes of the parts.
    #[prost(uint32, repeated, tag = "2")]
    pub parts: Vec<u32>,
}

/// A range of an encoded [`TransferMutation`], which takes effect with its last piece.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Piece {
    /// The position. A piece at 0 discards the pieces that a failover has left behind.
    #[prost(uint64, tag = "1")]
    pub offset: u64,
    /// The bytes.
    #[prost(bytes = "vec", tag = "2")]
    pub bytes: Vec<u8>,
    /// No piece follows.
    #[prost(bool, tag = "3")]
    pub is_last: bool,
}

/// The result of a mutation. A refused one changes nothing.
pub type TransferOutcome = Result<(), Failure>;

impl TransferMutation {
    /// The records to log, in order. The pieces of two mutations of one user must not interleave.
    pub fn into_records(self) -> Vec<Self> {
        if self.encoded_len() <= PIECE_BYTES {
            return vec![self];
        }
        let whole = encode(&self);
        let record = |(index, bytes): (usize, &[u8])| {
            let offset = index * PIECE_BYTES;
            let is_last = offset + bytes.len() == whole.len();
            let piece = Piece { offset: offset as u64, bytes: bytes.to_vec(), is_last };
            Self { step: Some(Step::Piece(piece)), ..self }
        };
        whole.chunks(PIECE_BYTES).enumerate().map(record).collect()
    }
}

impl Encoded for TransferMutation {
    fn encode(&self, out: &mut Writer) {
        put_bytes(out, &encode(self));
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mutation = decode::<Self>(take_bytes(reader)?).ok();
        mutation.filter(|known| known.step.is_some()).ok_or(DecodeError::Field("transfer step"))
    }
}

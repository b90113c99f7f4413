//! Wire format of the messages between voters: Raft messages, and chunks of messages that may
//! exceed one frame.

use raft::eraftpb::{Message, MessageType};
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::VoterNumber;
use crate::encoding::{bounded_counter, put_entries, put_snapshot, take_entries, take_snapshot};
use crate::envelope::{BodyWriter, DecodeError, EnvelopeType, HEADER_BYTES, open, seal};

const KIND_RAFT: u16 = 1;
const KIND_CHUNK: u16 = 2;
const KIND_CHUNK_ACK: u16 = 3;

/// A decoded message.
#[derive(Debug)]
pub(crate) enum DecodedMessage {
    Raft(Box<Message>),
    Chunk(Chunk),
    ChunkAck(ChunkAck),
}

/// A chunk of an encoded message.
#[derive(Debug)]
pub(crate) struct Chunk {
    pub(crate) transfer: u64,
    pub(crate) total_bytes: u64,
    pub(crate) offset: u64,
    pub(crate) data: Vec<u8>,
}

/// Acknowledges all bytes of a transfer up to `offset`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ChunkAck {
    pub(crate) transfer: u64,
    pub(crate) offset: u64,
}

/// Encoded size of a chunk, excluding its data.
pub(crate) const CHUNK_OVERHEAD_BYTES: usize = HEADER_BYTES + 24;
/// Encoded size of an append message, excluding its entries.
pub(crate) const APPEND_OVERHEAD_BYTES: usize = HEADER_BYTES + size_of::<Body>() + 64;

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Body {
    to: U64,
    term: U64,
    log_term: U64,
    index: U64,
    commit: U64,
    commit_term: U64,
    reject_hint: U64,
    kind: U16,
    /// 0 or 1.
    reject: U16,
    /// A snapshot follows the context: 0 or 1.
    snapshot: U32,
}
const _: () = assert!(size_of::<Body>() == 64);

/// Wire numbers of the message types that voters exchange. All other types are local and are
/// rejected if a peer sends them: proposals and reads are never forwarded.
pub(crate) const KINDS: [(u16, MessageType); 10] = [
    (1, MessageType::MsgAppend),
    (2, MessageType::MsgAppendResponse),
    (3, MessageType::MsgRequestVote),
    (4, MessageType::MsgRequestVoteResponse),
    (5, MessageType::MsgSnapshot),
    (6, MessageType::MsgHeartbeat),
    (7, MessageType::MsgHeartbeatResponse),
    (8, MessageType::MsgTimeoutNow),
    (9, MessageType::MsgRequestPreVote),
    (10, MessageType::MsgRequestPreVoteResponse),
];

/// Returns `None` for a local-only message type.
pub(crate) fn encode(message: &Message) -> Option<Vec<u8>> {
    let (kind, _) = KINDS.iter().find(|(_, kind)| *kind == message.get_msg_type())?;
    let snapshot = message.get_msg_type() == MessageType::MsgSnapshot;
    let mut out = BodyWriter::default();
    out.put(&Body {
        to: message.to.into(),
        term: message.term.into(),
        log_term: message.log_term.into(),
        index: message.index.into(),
        commit: message.commit.into(),
        commit_term: message.commit_term.into(),
        reject_hint: message.reject_hint.into(),
        kind: U16::new(*kind),
        reject: U16::new(message.reject.into()),
        snapshot: U32::new(snapshot.into()),
    });
    put_entries(&mut out, &message.entries);
    out.blob(&message.context);
    if snapshot {
        put_snapshot(&mut out, message.get_snapshot());
    }
    Some(seal(EnvelopeType::Message, KIND_RAFT, VoterNumber(message.from), &out))
}

pub(crate) fn encode_chunk(from: VoterNumber, chunk: &Chunk) -> Vec<u8> {
    let mut out = BodyWriter::default();
    out.put(&[chunk.transfer, chunk.total_bytes, chunk.offset].map(U64::new));
    out.raw(&chunk.data);
    seal(EnvelopeType::Message, KIND_CHUNK, from, &out)
}

pub(crate) fn encode_chunk_ack(from: VoterNumber, taken: ChunkAck) -> Vec<u8> {
    let mut out = BodyWriter::default();
    out.put(&[taken.transfer, taken.offset].map(U64::new));
    seal(EnvelopeType::Message, KIND_CHUNK_ACK, from, &out)
}

/// Decodes a message and its sender. Runs all checks that need no voter state; `validate.rs` has
/// the others.
pub(crate) fn decode(bytes: &[u8]) -> Result<(VoterNumber, DecodedMessage), DecodeError> {
    let (kind, from, mut body) = open(EnvelopeType::Message, bytes)?;
    let incoming = match kind {
        KIND_RAFT => DecodedMessage::Raft(Box::new(decode_raft(from, body)?)),
        KIND_CHUNK => {
            let &[transfer, total_bytes, offset] = body.take::<[U64; 3]>("chunk")?;
            let chunk = Chunk {
                transfer: transfer.get(),
                total_bytes: total_bytes.get(),
                offset: offset.get(),
                data: body.rest().to_vec(),
            };
            let end = chunk.offset.checked_add(chunk.data.len() as u64);
            if chunk.data.is_empty() || end.is_none_or(|end| end > chunk.total_bytes) {
                return Err(DecodeError::Invalid { what: "chunk", value: chunk.offset });
            }
            DecodedMessage::Chunk(chunk)
        }
        KIND_CHUNK_ACK => {
            let &[transfer, offset] = body.take::<[U64; 2]>("chunk acknowledgement")?;
            body.end("chunk acknowledgement")?;
            DecodedMessage::ChunkAck(ChunkAck { transfer: transfer.get(), offset: offset.get() })
        }
        kind => return Err(DecodeError::Invalid { what: "message", value: kind.into() }),
    };
    Ok((from, incoming))
}

fn decode_raft(
    from: VoterNumber,
    mut bytes: crate::envelope::BodyReader<'_>,
) -> Result<Message, DecodeError> {
    let body: &Body = bytes.take("message")?;
    let kind = KINDS.iter().find(|(number, _)| *number == body.kind.get());
    let Some((_, kind)) = kind else {
        let value = body.kind.get().into();
        return Err(DecodeError::Invalid { what: "message kind", value });
    };
    let mut message = Message::default();
    message.set_msg_type(*kind);
    message.from = from.0;
    message.to = body.to.get();
    message.term = bounded_counter(body.term, "term")?;
    message.log_term = bounded_counter(body.log_term, "log term")?;
    message.index = bounded_counter(body.index, "index")?;
    message.commit = bounded_counter(body.commit, "commit")?;
    message.commit_term = bounded_counter(body.commit_term, "commit term")?;
    message.reject_hint = bounded_counter(body.reject_hint, "hint")?;
    message.reject = body.reject.get() != 0;
    message.set_entries(take_entries(&mut bytes)?.into());
    message.context = bytes.blob("context")?.to_vec().into();
    let has_snapshot = body.snapshot.get() != 0;
    if has_snapshot != (*kind == MessageType::MsgSnapshot) {
        return Err(DecodeError::Invalid { what: "snapshot", value: body.snapshot.get().into() });
    }
    if has_snapshot {
        message.set_snapshot(take_snapshot(&mut bytes)?);
    }
    bytes.end("message")?;
    check_consistency(&message)?;
    Ok(message)
}

/// Checks the invariants that raft-rs maintains in the messages it sends and assumes in those it
/// receives.
fn check_consistency(message: &Message) -> Result<(), DecodeError> {
    let invalid = |what, value| Err(DecodeError::Invalid { what, value });
    // raft-rs treats term 0 as a local message and would skip its term checks.
    if message.term == 0 {
        return invalid("term", 0);
    }
    // A vote request may carry a term that its sender has not started yet. Its log cannot be ahead
    // of that term.
    if message.log_term > message.term && message.get_msg_type() != MessageType::MsgAppendResponse {
        return invalid("log term", message.log_term);
    }
    match message.get_msg_type() {
        MessageType::MsgAppend => {
            // (index, term 0) would match every index past the end of the log.
            if (message.index == 0) != (message.log_term == 0) {
                return invalid("log term", message.log_term);
            }
            let mut last = (message.index, message.log_term);
            for entry in message.entries.iter() {
                let next = (entry.index, entry.term);
                if next.0 != last.0 + 1 || next.1 < last.1 || next.1 > message.term {
                    return invalid("entry index", entry.index);
                }
                last = next;
            }
            Ok(())
        }
        _ if !message.entries.is_empty() => {
            invalid("number of entries", message.entries.len() as u64)
        }
        MessageType::MsgSnapshot if message.get_snapshot().get_metadata().term > message.term => {
            invalid("snapshot term", message.get_snapshot().get_metadata().term)
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod fuzz_tests {
    use super::*;

    #[global_allocator]
    static ALLOCATOR: bb_fuzz::Counting = bb_fuzz::Counting;

    /// The kind of a message, and its body.
    fn seed() -> Vec<u8> {
        let mut message = Message { from: 1, to: 2, term: 3, ..Message::default() };
        message.set_msg_type(MessageType::MsgHeartbeat);
        let sealed = encode(&message).expect("a kind of the wire");
        [&KIND_RAFT.to_le_bytes()[..1], &sealed[crate::envelope::HEADER_BYTES..]].concat()
    }

    bb_fuzz::parser!(fuzz_raft_messages, [seed()], |bytes: bytes| {
        let Some((kind, rest)) = bytes.split_first() else { return false };
        let mut body = BodyWriter::default();
        body.raw(rest);
        let sealed = seal(EnvelopeType::Message, (*kind).into(), VoterNumber(1), &body);
        decode(&sealed).is_ok()
            | decode(bytes).is_ok()
            | crate::encoding::VoterChange::decode(rest).is_ok()
    });
}

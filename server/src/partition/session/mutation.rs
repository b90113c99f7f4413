//! Logged mutations of sessions, and their encoding.

use bb_proto::meta::{Binding, Namespace, NamespaceReply, SessionOpen, decode, encode};
use bb_proto::{ClientSequence, DecodeError, Failure, Fid, Reader, SessionId, Tick, Writer};

use crate::partition::table::{
    Encoded, put_bytes, put_len, put_u8, put_u64, take_bool, take_bytes, take_len, take_u8,
    take_u64,
};
use crate::process_id::ProcessId;

/// A mutation of one session.
#[derive(Clone, PartialEq, Debug)]
pub struct SessionMutation {
    /// The session.
    pub session: SessionId,
    /// The change.
    pub change: SessionChange,
}

// Requests and replies contain no floats, so equality is total.
impl Eq for SessionMutation {}

/// A change to the session table.
#[derive(Clone, PartialEq, Debug)]
pub enum SessionChange {
    /// Opens the session. Opening it again with the same key has no effect.
    Open(SessionOpen),
    /// The intent of a namespace operation, logged before the BFS call.
    Begin {
        /// The operation's sequence number.
        sequence: ClientSequence,
        /// The client has received all replies up to this sequence number.
        acknowledged: ClientSequence,
        /// The information needed to resolve the operation after a crash.
        intent: Box<Intent>,
    },
    /// The result of an operation.
    End {
        /// The operation's sequence number.
        sequence: ClientSequence,
        /// The reply, stored for retries.
        answer: Answer,
        /// Files that may have lost their last link. Their partitions must be notified.
        gone: Vec<(Fid, Binding)>,
    },
    /// Transfers an intent to another process after its owner was fenced.
    Resume {
        /// The operation's sequence number.
        sequence: ClientSequence,
        /// The new process.
        process: ProcessId,
    },
    /// Discards an intent that had no effect and whose client has not retried.
    Undone {
        /// The operation's sequence number.
        sequence: ClientSequence,
    },
    /// A blanket create intent. The process may create files without logging each one, for requests
    /// first sent at or before the given tick.
    Standing {
        /// The process.
        process: ProcessId,
        /// The last tick covered.
        upto: Tick,
    },
    /// Ends the blanket create intent of a process that has given it up or was fenced.
    StandingEnd {
        /// The process.
        process: ProcessId,
    },
    /// A file's partition was notified that the file may have lost its last link.
    GoneTold {
        /// The file.
        fid: Fid,
    },
    /// Closes the session. In-doubt operations stay until they are resolved.
    Close,
}

/// The record of an operation that is logged before the operation runs on the BFS.
#[derive(Clone, PartialEq, Debug)]
pub struct Intent {
    /// The original request, with the caller's credentials.
    pub request: Namespace,
    /// The process that executes it. See invariant 10 (fencing).
    pub process: ProcessId,
    /// Wall-clock time of the intent, in nanoseconds since 1970.
    pub at_ns: i64,
    /// Identity of the file or directory whose name is removed or moved away.
    pub source: Option<Binding>,
    /// Identity of a file that a rename replaces.
    pub victim: Option<Binding>,
}

impl Intent {
    /// True if `later` is the same rename with a victim added, because a file has turned up at a
    /// target that seemed absent.
    pub fn may_become(&self, later: &Self) -> bool {
        let met = self.victim.is_none() && later.victim.is_some();
        met && self.source == later.source && self.request == later.request
    }
}

/// The result of an operation, stored for retries.
#[derive(Clone, PartialEq, Debug)]
pub enum Answer {
    /// The operation succeeded.
    Done(Box<NamespaceReply>),
    /// The operation failed.
    Failed(Failure),
}

/// The result of applying a session change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SessionOutcome {
    /// The change was applied.
    Done,
    /// No such session.
    NoSession,
    /// The session id is in use with another key or owner.
    OtherKey,
    /// An operation with this sequence number already exists or was acknowledged.
    Known,
}

impl Encoded for SessionMutation {
    fn encode(&self, out: &mut Writer) {
        put_u64(out, self.session.0);
        match &self.change {
            SessionChange::Open(open) => {
                put_u8(out, 1);
                put_bytes(out, &encode(open));
            }
            SessionChange::Begin { sequence, acknowledged, intent } => {
                put_u8(out, 2);
                put_u64(out, sequence.0);
                put_u64(out, acknowledged.0);
                intent.encode(out);
            }
            SessionChange::End { sequence, answer, gone } => {
                put_u8(out, 3);
                put_u64(out, sequence.0);
                answer.encode(out);
                put_len(out, gone.len());
                for (fid, binding) in gone {
                    fid.encode(out);
                    put_bytes(out, &encode(binding));
                }
            }
            SessionChange::Resume { sequence, process } => {
                put_u8(out, 4);
                put_u64(out, sequence.0);
                process.encode(out);
            }
            SessionChange::Undone { sequence } => {
                put_u8(out, 7);
                put_u64(out, sequence.0);
            }
            SessionChange::GoneTold { fid } => {
                put_u8(out, 5);
                fid.encode(out);
            }
            SessionChange::Close => put_u8(out, 6),
            SessionChange::Standing { process, upto } => {
                put_u8(out, 8);
                process.encode(out);
                put_u64(out, upto.0);
            }
            SessionChange::StandingEnd { process } => {
                put_u8(out, 9);
                process.encode(out);
            }
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let session = SessionId(take_u64(reader)?);
        let change = match take_u8(reader)? {
            1 => SessionChange::Open(take_message(reader)?),
            2 => SessionChange::Begin {
                sequence: ClientSequence(take_u64(reader)?),
                acknowledged: ClientSequence(take_u64(reader)?),
                intent: Box::new(Intent::decode(reader)?),
            },
            3 => {
                let sequence = ClientSequence(take_u64(reader)?);
                let answer = Answer::decode(reader)?;
                let mut gone = Vec::new();
                for _ in 0..take_len(reader)? {
                    gone.push((Fid::decode(reader)?, take_message(reader)?));
                }
                SessionChange::End { sequence, answer, gone }
            }
            4 => SessionChange::Resume {
                sequence: ClientSequence(take_u64(reader)?),
                process: ProcessId::decode(reader)?,
            },
            5 => SessionChange::GoneTold { fid: Fid::decode(reader)? },
            6 => SessionChange::Close,
            7 => SessionChange::Undone { sequence: ClientSequence(take_u64(reader)?) },
            8 => SessionChange::Standing {
                process: ProcessId::decode(reader)?,
                upto: Tick(take_u64(reader)?),
            },
            9 => SessionChange::StandingEnd { process: ProcessId::decode(reader)? },
            _ => return Err(DecodeError::Field("session change")),
        };
        Ok(Self { session, change })
    }
}

/// Decodes a protobuf message embedded in a record. The record's checksum covers it.
pub(crate) fn take_message<M: prost::Message + Default>(
    reader: &mut Reader<'_>,
) -> Result<M, DecodeError> {
    decode(take_bytes(reader)?).map_err(|_| DecodeError::Field("message"))
}

fn put_maybe(out: &mut Writer, binding: Option<&Binding>) {
    put_u8(out, u8::from(binding.is_some()));
    if let Some(binding) = binding {
        put_bytes(out, &encode(binding));
    }
}

fn take_maybe(reader: &mut Reader<'_>) -> Result<Option<Binding>, DecodeError> {
    Ok(if take_bool(reader)? { Some(take_message(reader)?) } else { None })
}

impl Encoded for Intent {
    fn encode(&self, out: &mut Writer) {
        put_bytes(out, &encode(&self.request));
        self.process.encode(out);
        put_u64(out, self.at_ns.cast_unsigned());
        put_maybe(out, self.source.as_ref());
        put_maybe(out, self.victim.as_ref());
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            request: take_message(reader)?,
            process: ProcessId::decode(reader)?,
            at_ns: take_u64(reader)?.cast_signed(),
            source: take_maybe(reader)?,
            victim: take_maybe(reader)?,
        })
    }
}

impl Encoded for Answer {
    fn encode(&self, out: &mut Writer) {
        match self {
            Self::Done(reply) => {
                put_u8(out, 1);
                put_bytes(out, &encode(&**reply));
            }
            Self::Failed(failure) => {
                put_u8(out, 0);
                put_bytes(out, &encode(failure));
            }
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(if take_bool(reader)? {
            Self::Done(Box::new(take_message(reader)?))
        } else {
            Self::Failed(take_message(reader)?)
        })
    }
}

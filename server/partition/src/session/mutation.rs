//! Logged mutations of sessions, and their encoding.

use bb_bfs::process_id::ProcessId;
use bb_proto::meta::{BfsHandle, Namespace, NamespaceReply, SessionOpen, decode, encode};
use bb_proto::{ClientSequence, DecodeError, Failure, Fid, Reader, SessionId, Tick, Writer};

use super::usage::UsageRecord;
use crate::table::{
    Encoded, put_bytes, put_len, put_u8, put_u32, put_u64, take_bool, take_bytes, take_len,
    take_u8, take_u32, take_u64,
};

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
        intent: Box<NamespaceIntent>,
    },
    /// The result of an operation.
    End {
        /// The operation's sequence number.
        sequence: ClientSequence,
        /// The reply, stored for retries.
        reply: StoredReply,
        /// Files that may have lost their last link. Their partitions must be notified.
        removals: Vec<(Fid, Removal)>,
    },
    /// Transfers an intent to another process after its owner was fenced.
    Resume {
        /// The operation's sequence number.
        sequence: ClientSequence,
        /// The new process.
        process: ProcessId,
    },
    /// Discards an intent that had no effect and whose client has not retried.
    Abort {
        /// The operation's sequence number.
        sequence: ClientSequence,
    },
    /// A blanket create intent. The process may create files without logging each one, for requests
    /// first sent at or before the given tick.
    BlanketCreate {
        /// The process.
        process: ProcessId,
        /// The last tick covered.
        upto: Tick,
    },
    /// Ends the blanket create intent of a process that has given it up or was fenced.
    BlanketCreateEnd {
        /// The process.
        process: ProcessId,
    },
    /// A file's partition was notified that the file may have lost its last link.
    RemovalNotified {
        /// The file.
        fid: Fid,
        /// True if the notification was for a removal of the last link.
        had_evidence: bool,
    },
    /// Closes the session. In-doubt operations stay until they are resolved.
    Close,
    /// Adds to the job statistics. A record without calls belongs to no session.
    Usage(Box<UsageRecord>),
}

/// The record of an operation that is logged before the operation runs on the BFS.
#[derive(Clone, PartialEq, Debug)]
pub struct NamespaceIntent {
    /// The original request, with the caller's credentials.
    pub request: Namespace,
    /// The process that executes it. See invariant 10 (fencing).
    pub process: ProcessId,
    /// Wall-clock time of the intent, in nanoseconds since 1970.
    pub at_ns: i64,
    /// Identity of the file or directory whose name is removed or moved away.
    pub source: Option<BfsHandle>,
    /// Identity of a file that a rename replaces.
    pub victim: Option<BfsHandle>,
    /// The file that loses a link, as seen before the operation. Version 1 intents have none.
    pub links: Option<LinkCount>,
}

/// A file's inode number and link count.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LinkCount {
    /// The inode number.
    pub inode: u64,
    /// The number of hard links.
    pub links: u32,
}

/// A file that may have lost a link.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Removal {
    /// The file's identity.
    pub bfs_handle: BfsHandle,
    /// The path that was removed, if there is evidence that it was the file's last link.
    pub last_link: Option<Vec<u8>>,
}

/// The field that a stored removal adds to the fields of its `BfsHandle`. Version 1 stored only the
/// handle.
#[derive(Clone, PartialEq, prost::Message)]
struct RemovalEvidence {
    #[prost(bytes = "vec", optional, tag = "15")]
    last_link: Option<Vec<u8>>,
}

impl Encoded for Removal {
    fn encode(&self, out: &mut Writer) {
        let evidence = RemovalEvidence { last_link: self.last_link.clone() };
        put_bytes(out, &[encode(&self.bfs_handle), encode(&evidence)].concat());
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let bytes = take_bytes(reader)?;
        let invalid = |_| DecodeError::Field("removal");
        let evidence: RemovalEvidence = decode(bytes).map_err(invalid)?;
        Ok(Self { bfs_handle: decode(bytes).map_err(invalid)?, last_link: evidence.last_link })
    }
}

impl NamespaceIntent {
    /// True if `later` is the same rename with a victim added, because a file has turned up at a
    /// target that seemed absent.
    pub fn may_become(&self, later: &Self) -> bool {
        let adds_victim = self.victim.is_none() && later.victim.is_some();
        adds_victim && self.source == later.source && self.request == later.request
    }
}

/// The result of an operation, stored for retries.
#[derive(Clone, PartialEq, Debug)]
pub enum StoredReply {
    /// The operation succeeded.
    Done(Box<NamespaceReply>),
    /// The operation failed.
    Failed(Failure),
}

impl From<StoredReply> for Result<NamespaceReply, Failure> {
    fn from(stored_reply: StoredReply) -> Self {
        match stored_reply {
            StoredReply::Done(reply) => Ok(*reply),
            StoredReply::Failed(failure) => Err(failure),
        }
    }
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
    Duplicate,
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
            SessionChange::End { sequence, reply, removals } => {
                put_u8(out, 3);
                put_u64(out, sequence.0);
                reply.encode(out);
                put_len(out, removals.len());
                for (fid, removal) in removals {
                    fid.encode(out);
                    removal.encode(out);
                }
            }
            SessionChange::Resume { sequence, process } => {
                put_u8(out, 4);
                put_u64(out, sequence.0);
                process.encode(out);
            }
            SessionChange::Abort { sequence } => {
                put_u8(out, 7);
                put_u64(out, sequence.0);
            }
            SessionChange::RemovalNotified { fid, had_evidence } => {
                put_u8(out, if *had_evidence { 10 } else { 5 });
                fid.encode(out);
            }
            SessionChange::Close => put_u8(out, 6),
            SessionChange::Usage(record) => {
                put_u8(out, 11);
                put_bytes(out, &encode(&**record));
            }
            SessionChange::BlanketCreate { process, upto } => {
                put_u8(out, 8);
                process.encode(out);
                put_u64(out, upto.0);
            }
            SessionChange::BlanketCreateEnd { process } => {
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
                intent: Box::new(NamespaceIntent::decode(reader)?),
            },
            3 => {
                let sequence = ClientSequence(take_u64(reader)?);
                let reply = StoredReply::decode(reader)?;
                let mut removals = Vec::new();
                for _ in 0..take_len(reader)? {
                    removals.push((Fid::decode(reader)?, Removal::decode(reader)?));
                }
                SessionChange::End { sequence, reply, removals }
            }
            4 => SessionChange::Resume {
                sequence: ClientSequence(take_u64(reader)?),
                process: ProcessId::decode(reader)?,
            },
            kind @ (5 | 10) => SessionChange::RemovalNotified {
                fid: Fid::decode(reader)?,
                had_evidence: kind == 10,
            },
            6 => SessionChange::Close,
            7 => SessionChange::Abort { sequence: ClientSequence(take_u64(reader)?) },
            8 => SessionChange::BlanketCreate {
                process: ProcessId::decode(reader)?,
                upto: Tick(take_u64(reader)?),
            },
            9 => SessionChange::BlanketCreateEnd { process: ProcessId::decode(reader)? },
            11 => SessionChange::Usage(take_message(reader)?),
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

fn put_optional_handle(out: &mut Writer, bfs_handle: Option<&BfsHandle>) {
    put_u8(out, u8::from(bfs_handle.is_some()));
    if let Some(bfs_handle) = bfs_handle {
        put_bytes(out, &encode(bfs_handle));
    }
}

fn take_optional_handle(reader: &mut Reader<'_>) -> Result<Option<BfsHandle>, DecodeError> {
    Ok(if take_bool(reader)? { Some(take_message(reader)?) } else { None })
}

const HAS_VICTIM: u8 = 1;
const HAS_LINKS: u8 = 2;

impl Encoded for NamespaceIntent {
    fn encode(&self, out: &mut Writer) {
        put_bytes(out, &encode(&self.request));
        self.process.encode(out);
        put_u64(out, self.at_ns.cast_unsigned());
        put_optional_handle(out, self.source.as_ref());
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        put_u8(
            out,
            flag(self.victim.is_some(), HAS_VICTIM) | flag(self.links.is_some(), HAS_LINKS),
        );
        if let Some(victim) = &self.victim {
            put_bytes(out, &encode(victim));
        }
        if let Some(LinkCount { inode, links }) = self.links {
            put_u64(out, inode);
            put_u32(out, links);
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut intent = Self {
            request: take_message(reader)?,
            process: ProcessId::decode(reader)?,
            at_ns: take_u64(reader)?.cast_signed(),
            source: take_optional_handle(reader)?,
            victim: None,
            links: None,
        };
        let flags = take_u8(reader)?;
        if flags & !(HAS_VICTIM | HAS_LINKS) != 0 {
            return Err(DecodeError::Field("intent flags"));
        }
        if flags & HAS_VICTIM != 0 {
            intent.victim = Some(take_message(reader)?);
        }
        if flags & HAS_LINKS != 0 {
            intent.links = Some(LinkCount { inode: take_u64(reader)?, links: take_u32(reader)? });
        }
        Ok(intent)
    }
}

impl Encoded for StoredReply {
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

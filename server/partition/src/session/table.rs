//! A partition's session table: sessions, their in-doubt operations and stored replies, pending
//! removals and blanket create intents.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bb_bfs::process_id::ProcessId;
use bb_proto::meta::{BfsHandle, SessionOpen, encode};
use bb_proto::{ClientSequence, DecodeError, Fid, Reader, SessionId, Tick, Writer};

use super::mutation::{
    NamespaceIntent, Removal, SessionChange, SessionMutation, SessionOutcome, StoredReply,
    take_message,
};
use super::usage::JobUsage;
use crate::table::{
    ApplyContext, Encoded, PartitionTable, put_bytes, put_len, put_u8, put_u64, take_bool,
    take_len, take_u8, take_u64,
};

/// A session. It takes about 200 bytes, plus its unacknowledged operations.
#[derive(Clone, PartialEq, Debug)]
pub struct SessionRecord {
    /// The client's identity.
    pub open: SessionOpen,
    /// The client has received all replies up to this sequence number, so they are discarded.
    pub acknowledged: ClientSequence,
    /// True once the session has ended. It is then kept only for its in-doubt operations.
    pub closed: bool,
    operations: BTreeMap<ClientSequence, OperationRecord>,
}

/// An operation whose reply the client has not acknowledged.
#[derive(Clone, PartialEq, Debug)]
pub enum OperationRecord {
    /// The operation is running or in doubt.
    Begun(Box<NamespaceIntent>),
    /// The operation has completed.
    Ended(StoredReply),
}

impl SessionRecord {
    /// Looks up an operation.
    pub fn operation(&self, sequence: ClientSequence) -> Option<&OperationRecord> {
        self.operations.get(&sequence)
    }

    /// All operations that are not acknowledged.
    pub fn operations(&self) -> impl Iterator<Item = (ClientSequence, &OperationRecord)> {
        self.operations.iter().map(|(sequence, operation)| (*sequence, operation))
    }

    /// True if any operation has an intent of `process`, but no result.
    pub fn has_intent_of(&self, process: ProcessId) -> bool {
        let mut all = self.operations.values();
        all.any(|it| matches!(it, OperationRecord::Begun(intent) if intent.process == process))
    }

    fn acknowledge(&mut self, upto: ClientSequence) {
        self.acknowledged = self.acknowledged.max(upto);
        // An in-doubt operation is kept even if the client acknowledges it.
        let old = self.operations.range(..=self.acknowledged);
        let ended = old.filter(|(_, operation)| matches!(operation, OperationRecord::Ended(_)));
        for sequence in ended.map(|(sequence, _)| *sequence).collect::<Vec<_>>() {
            self.operations.remove(&sequence);
        }
    }

    fn memory_bytes(&self) -> u64 {
        let names = self.open.key.len() + self.open.host.len();
        let operations: usize = self.operations.values().map(OperationRecord::memory_bytes).sum();
        ((size_of::<Self>() + size_of::<u64>()) * 3 / 2 + names + operations) as u64
    }

    /// The memory of the operations that `change` can affect. While one operation waits for fencing,
    /// the client acknowledges no later reply, so a change must not visit them all.
    fn affected_bytes(&self, change: &SessionChange) -> u64 {
        let (own, upto) = match change {
            SessionChange::Begin { sequence, acknowledged, .. } => {
                (*sequence, self.acknowledged.max(*acknowledged))
            }
            SessionChange::End { sequence, .. }
            | SessionChange::Resume { sequence, .. }
            | SessionChange::Abort { sequence } => (*sequence, self.acknowledged),
            _ => return 0,
        };
        let old = self.operations.range(..=upto).map(|(_, operation)| operation);
        let own = self.operations.get(&own).filter(|_| own > upto);
        old.chain(own).map(|operation| operation.memory_bytes() as u64).sum()
    }
}

impl OperationRecord {
    fn memory_bytes(&self) -> usize {
        use prost::Message;
        // The encoded length approximates the heap memory of the strings.
        let inner = match self {
            Self::Begun(intent) => intent.request.encoded_len() + 2 * size_of::<BfsHandle>(),
            Self::Ended(StoredReply::Done(reply)) => reply.encoded_len(),
            Self::Ended(StoredReply::Failed(failure)) => failure.encoded_len(),
        };
        (size_of::<Self>() + size_of::<u64>()) * 3 / 2 + inner
    }
}

/// The sessions of a partition.
#[derive(Default, Debug, PartialEq)]
pub struct SessionTable {
    sessions: BTreeMap<SessionId, SessionRecord>,
    /// Files that may have lost their last link and whose partitions are not yet notified.
    pending_removals: BTreeMap<Fid, Removal>,
    /// Blanket create intents: for each process, the last request tick that its intent covers.
    blanket_creates: BTreeMap<ProcessId, Tick>,
    /// The durable statistics of jobs.
    pub jobs: JobUsage,
    memory_bytes: u64,
}

/// Memory of a pending removal.
fn removal_bytes(removal: &Removal) -> u64 {
    200 + removal.last_link.as_ref().map_or(0, |path| path.len() as u64)
}

/// Memory per blanket create intent.
const BLANKET_CREATE_BYTES: u64 = 36;

impl SessionTable {
    /// Looks up a session that has not ended.
    pub fn get(&self, session: SessionId) -> Option<&SessionRecord> {
        self.sessions.get(&session).filter(|session| !session.closed)
    }

    /// All sessions, including ended ones that still have in-doubt operations.
    pub fn iter(&self) -> impl Iterator<Item = (SessionId, &SessionRecord)> {
        self.sessions.iter().map(|(id, session)| (*id, session))
    }

    /// Files that may have lost their last link.
    pub fn pending_removals(&self) -> impl Iterator<Item = (Fid, &Removal)> {
        self.pending_removals.iter().map(|(fid, removal)| (*fid, removal))
    }

    /// True if `process` has a blanket create intent that covers a request first sent at tick
    /// `sent`.
    pub fn may_create(&self, process: ProcessId, sent: Tick) -> bool {
        self.blanket_creates.get(&process).is_some_and(|upto| sent <= *upto)
    }

    /// The processes that have a blanket create intent.
    pub fn creators(&self) -> impl Iterator<Item = ProcessId> {
        self.blanket_creates.keys().copied()
    }

    fn open(&mut self, id: SessionId, open: &SessionOpen) -> SessionOutcome {
        match self.sessions.get(&id) {
            Some(session) if session.open.key != open.key || session.open.owner != open.owner => {
                SessionOutcome::OtherKey
            }
            // A closed session that is kept for its in-doubt operations cannot be reopened.
            Some(session) if session.closed => SessionOutcome::NoSession,
            Some(_) => SessionOutcome::Done,
            None => {
                let session = SessionRecord {
                    open: open.clone(),
                    acknowledged: ClientSequence(0),
                    closed: false,
                    operations: BTreeMap::new(),
                };
                self.memory_bytes += session.memory_bytes();
                self.sessions.insert(id, session);
                SessionOutcome::Done
            }
        }
    }

    fn change(&mut self, id: SessionId, change: &SessionChange) -> SessionOutcome {
        let Some(session) = self.sessions.get_mut(&id) else { return SessionOutcome::NoSession };
        self.memory_bytes -= session.affected_bytes(change);
        let outcome = apply_to(session, change);
        self.memory_bytes += session.affected_bytes(change);
        let over = session.closed
            && !session.operations.values().any(|op| matches!(op, OperationRecord::Begun(_)));
        if over {
            self.memory_bytes -= session.memory_bytes();
            self.sessions.remove(&id);
        }
        outcome
    }
}

fn apply_to(session: &mut SessionRecord, change: &SessionChange) -> SessionOutcome {
    match change {
        SessionChange::Begin { sequence, acknowledged, intent } => {
            if let Some(OperationRecord::Begun(begun)) = session.operations.get_mut(sequence)
                && begun.may_become(intent)
            {
                begun.victim.clone_from(&intent.victim);
                return SessionOutcome::Done;
            }
            if session.closed {
                return SessionOutcome::NoSession;
            }
            session.acknowledge(*acknowledged);
            if *sequence <= session.acknowledged || session.operations.contains_key(sequence) {
                return SessionOutcome::Duplicate;
            }
            session.operations.insert(*sequence, OperationRecord::Begun(intent.clone()));
        }
        SessionChange::End { sequence, reply, .. } => {
            if let Some(operation) = session.operations.get_mut(sequence) {
                *operation = OperationRecord::Ended(reply.clone());
            }
        }
        SessionChange::Resume { sequence, process } => {
            if let Some(OperationRecord::Begun(intent)) = session.operations.get_mut(sequence) {
                intent.process = *process;
            }
        }
        SessionChange::Abort { sequence } => {
            if let Some(OperationRecord::Begun(_)) = session.operations.get(sequence) {
                session.operations.remove(sequence);
            }
        }
        SessionChange::Close => session.closed = true,
        SessionChange::Open(_)
        | SessionChange::Usage(_)
        | SessionChange::RemovalNotified { .. }
        | SessionChange::BlanketCreate { .. }
        | SessionChange::BlanketCreateEnd { .. } => {}
    }
    SessionOutcome::Done
}

impl PartitionTable for SessionTable {
    type Mutation = SessionMutation;
    type Outcome = SessionOutcome;

    fn apply(&mut self, _context: &ApplyContext, mutation: &SessionMutation) -> SessionOutcome {
        match &mutation.change {
            SessionChange::Open(open) => return self.open(mutation.session, open),
            SessionChange::RemovalNotified { fid, had_evidence } => {
                // Keep a later removal whose evidence the file's partition has not received.
                if let Entry::Occupied(pending) = self.pending_removals.entry(*fid)
                    && (*had_evidence || pending.get().last_link.is_none())
                {
                    self.memory_bytes -= removal_bytes(&pending.remove());
                }
                return SessionOutcome::Done;
            }
            SessionChange::BlanketCreate { process, upto } => {
                let known = self.blanket_creates.entry(*process).or_insert_with(|| {
                    self.memory_bytes += BLANKET_CREATE_BYTES;
                    *upto
                });
                *known = (*known).max(*upto);
                return SessionOutcome::Done;
            }
            SessionChange::BlanketCreateEnd { process } => {
                if self.blanket_creates.remove(process).is_some() {
                    self.memory_bytes -= BLANKET_CREATE_BYTES;
                }
                return SessionOutcome::Done;
            }
            SessionChange::Usage(record) => {
                let session = self.get(mutation.session).map(|_| mutation.session);
                if session.is_none() && !record.rows.is_empty() {
                    return SessionOutcome::NoSession;
                }
                self.jobs.apply(session, record);
                return SessionOutcome::Done;
            }
            SessionChange::Close => self.jobs.session_ended(mutation.session),
            SessionChange::End { removals, .. } => {
                for (fid, removal) in removals {
                    let before = self.pending_removals.get(fid);
                    if before.is_none_or(|before| before.last_link.is_none()) {
                        self.memory_bytes -= before.map_or(0, removal_bytes);
                        self.memory_bytes += removal_bytes(removal);
                        self.pending_removals.insert(*fid, removal.clone());
                    }
                }
            }
            _ => {}
        }
        self.change(mutation.session, &mutation.change)
    }

    fn memory_bytes(&self) -> u64 {
        self.memory_bytes + self.jobs.memory_bytes()
    }
}

impl Encoded for SessionTable {
    fn encode(&self, out: &mut Writer) {
        put_len(out, self.sessions.len());
        for (id, session) in &self.sessions {
            put_u64(out, id.0);
            session.encode(out);
        }
        put_len(out, self.pending_removals.len());
        for (fid, removal) in &self.pending_removals {
            fid.encode(out);
            removal.encode(out);
        }
        put_len(out, self.blanket_creates.len());
        for (process, upto) in &self.blanket_creates {
            process.encode(out);
            put_u64(out, upto.0);
        }
        if !self.jobs.is_empty() {
            self.jobs.encode(out);
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut table = Self::default();
        for _ in 0..take_len(reader)? {
            let id = SessionId(take_u64(reader)?);
            let session = SessionRecord::decode(reader)?;
            table.memory_bytes += session.memory_bytes();
            if table.sessions.insert(id, session).is_some() {
                return Err(DecodeError::Field("duplicate session"));
            }
        }
        for _ in 0..take_len(reader)? {
            let fid = Fid::decode(reader)?;
            let removal = Removal::decode(reader)?;
            table.memory_bytes += removal_bytes(&removal);
            if table.pending_removals.insert(fid, removal).is_some() {
                return Err(DecodeError::Field("duplicate file"));
            }
        }
        // Older snapshots end here. They have no blanket create intents (decision 22).
        let blanket_creates = if reader.is_empty() { 0 } else { take_len(reader)? };
        for _ in 0..blanket_creates {
            let process = ProcessId::decode(reader)?;
            table.memory_bytes += BLANKET_CREATE_BYTES;
            if table.blanket_creates.insert(process, Tick(take_u64(reader)?)).is_some() {
                return Err(DecodeError::Field("duplicate process"));
            }
        }
        if !reader.is_empty() {
            table.jobs = JobUsage::decode(reader)?;
        }
        Ok(table)
    }
}

impl Encoded for SessionRecord {
    fn encode(&self, out: &mut Writer) {
        put_bytes(out, &encode(&self.open));
        put_u64(out, self.acknowledged.0);
        put_u8(out, u8::from(self.closed));
        put_len(out, self.operations.len());
        for (sequence, operation) in &self.operations {
            put_u64(out, sequence.0);
            match operation {
                OperationRecord::Begun(intent) => {
                    put_u8(out, 1);
                    intent.encode(out);
                }
                OperationRecord::Ended(reply) => {
                    put_u8(out, 2);
                    reply.encode(out);
                }
            }
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut session = Self {
            open: take_message(reader)?,
            acknowledged: ClientSequence(take_u64(reader)?),
            closed: take_bool(reader)?,
            operations: BTreeMap::new(),
        };
        for _ in 0..take_len(reader)? {
            let sequence = ClientSequence(take_u64(reader)?);
            let operation = match take_u8(reader)? {
                1 => OperationRecord::Begun(Box::new(NamespaceIntent::decode(reader)?)),
                2 => OperationRecord::Ended(StoredReply::decode(reader)?),
                _ => return Err(DecodeError::Field("operation")),
            };
            session.operations.insert(sequence, operation);
        }
        Ok(session)
    }
}

//! The queues of all users of a partition, their common bounds, and their snapshot.

use std::collections::{BTreeMap, BTreeSet};

use bb_proto::meta::{decode, encode};
use bb_proto::transfer::{Policy, State};
use bb_proto::{BODY_BYTES_MAX, Code, DecodeError, Failure, Reader, Writer};
use prost::Message;

use super::entry::Entry;
use super::mutation::{Piece, Step, TransferMutation, TransferOutcome};
use super::queue::{QUEUE_BYTES, Queue};
use crate::pieces::{Pieces, at_once, items_of};
use crate::table::{ApplyContext, Encoded, PartitionTable, put_bytes, take_bytes};

/// The transfer queues of a partition.
#[derive(Default, Debug)]
pub struct TransferTable {
    /// No queue is empty.
    queues: BTreeMap<u32, Queue>,
    /// The memory of everything but the results.
    open_bytes: u64,
    result_bytes: u64,
}

/// The start of a queue in a snapshot. Its entries follow in the order of their ids.
#[derive(Clone, PartialEq, Eq, Message)]
struct QueueHead {
    #[prost(uint32, tag = "1")]
    uid: u32,
    #[prost(enumeration = "Policy", tag = "2")]
    policy: i32,
    #[prost(uint64, tag = "3")]
    entries: u64,
    #[prost(fixed64, repeated, tag = "4")]
    order: Vec<u64>,
    #[prost(fixed64, repeated, tag = "5")]
    results: Vec<u64>,
    #[prost(bytes = "vec", tag = "6")]
    pieces: Vec<u8>,
}

/// The user and the id of the item that was encoded last. A queue's head has the id 0.
pub(crate) type Cursor = (u32, u64);

fn open_bytes(queue: &Queue) -> u64 {
    QUEUE_BYTES + queue.unfinished_bytes() + queue.pieces.len() as u64
}

impl TransferTable {
    /// Whether no user has anything stored.
    pub fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    /// The queue of a user.
    pub fn get(&self, uid: u32) -> Option<&Queue> {
        self.queues.get(&uid)
    }

    /// All queues with their owners.
    pub fn iter(&self) -> impl Iterator<Item = (u32, &Queue)> {
        self.queues.iter().map(|(uid, queue)| (*uid, queue))
    }

    /// Returns whether the mutation would change anything.
    ///
    /// # Errors
    /// The outcome that it would have.
    pub fn check(&self, mutation: &TransferMutation) -> Result<bool, Failure> {
        let Some(step) = &mutation.step else { return Ok(false) };
        let free_bytes = mutation.bytes_max.saturating_sub(self.open_bytes);
        self.get(mutation.uid).unwrap_or(&Queue::default()).check(step, free_bytes)
    }

    fn insert(&mut self, uid: u32, queue: Queue) {
        if !queue.is_empty() {
            self.open_bytes += open_bytes(&queue);
            self.result_bytes += queue.result_bytes();
            self.queues.insert(uid, queue);
        }
    }

    fn edit<T>(&mut self, uid: u32, version: u64, change: impl FnOnce(&mut Queue) -> T) -> T {
        let mut queue = self.queues.remove(&uid).map_or_else(Queue::default, |queue| {
            self.open_bytes -= open_bytes(&queue);
            self.result_bytes -= queue.result_bytes();
            queue
        });
        queue.version = version;
        let result = change(&mut queue);
        self.insert(uid, queue);
        result
    }

    fn apply_whole(&mut self, version: u64, mutation: &TransferMutation) -> TransferOutcome {
        let (true, Some(step)) = (self.check(mutation)?, &mutation.step) else { return Ok(()) };
        // The time 0 means "not yet".
        self.edit(mutation.uid, version, |queue| queue.apply(step, mutation.now_ms.max(1)));
        while self.result_bytes > mutation.bytes_max / 2 {
            let largest = self.iter().max_by_key(|(_, queue)| queue.result_bytes());
            let (uid, _) = largest.expect("the results' bytes are counted");
            self.edit(uid, version, Queue::drop_oldest_result);
        }
        Ok(())
    }

    /// Encodes the item after `cursor`, and returns its position.
    pub(crate) fn encode_next(&self, cursor: Option<Cursor>, out: &mut Writer) -> Option<Cursor> {
        let mut first_uid = 0;
        if let Some((uid, id)) = cursor {
            if let Some(entry) = self.get(uid)?.after(id).next() {
                put_bytes(out, &encode(entry));
                return Some((uid, entry.transfer.id));
            }
            first_uid = uid.checked_add(1)?;
        }
        let (uid, queue) = self.queues.range(first_uid..).next()?;
        let head = QueueHead {
            uid: *uid,
            policy: queue.policy.into(),
            entries: queue.entries.len() as u64,
            order: queue.order.clone(),
            results: queue.results.iter().copied().collect(),
            pieces: queue.pieces.clone(),
        };
        put_bytes(out, &encode(&head));
        Some((*uid, 0))
    }

    pub(crate) async fn decode_in_pieces(
        reader: &mut Reader<'_>,
        pieces: &Pieces,
    ) -> Result<Self, DecodeError> {
        let (mut table, invalid) = (Self::default(), || DecodeError::Field("transfer queue"));
        while !reader.is_empty() {
            let head: QueueHead = decode(take_bytes(reader)?).map_err(|_| invalid())?;
            let mut queue = Queue::default();
            queue.policy = Policy::try_from(head.policy).map_err(|_| invalid())?;
            (queue.order, queue.results) = (head.order, head.results.into());
            queue.pieces = head.pieces;
            for _ in 0..head.entries {
                let bytes = take_bytes(reader)?;
                let entry: Entry = decode(bytes).map_err(|_| invalid())?;
                if entry.transfer.id == 0 || queue.get(entry.transfer.id).is_some() {
                    return Err(invalid());
                }
                queue.insert(entry);
                pieces.count(items_of(bytes.len())).await;
            }
            if !is_consistent(&queue) || table.get(head.uid).is_some() {
                return Err(invalid());
            }
            table.insert(head.uid, queue);
        }
        Ok(table)
    }
}

/// Whether a decoded queue meets the invariants on which its steps rely.
fn is_consistent(queue: &Queue) -> bool {
    let lists_exactly = |mut ids: Vec<u64>, is_listed: fn(&Entry) -> bool| {
        ids.sort_unstable();
        queue.after(0).filter(|entry| is_listed(entry)).map(|entry| entry.transfer.id).eq(ids)
    };
    let is_valid = |entry: &Entry| {
        let waits: BTreeSet<&u64> = entry.waits.iter().collect();
        entry.records.len() == entry.transfer.parts.len()
            && entry.has_ended() == entry.stage().is_none()
            && (entry.has_started() || entry.records.iter().all(|of| of.state() != State::Running))
            && !(entry.has_started() && entry.transfer.is_held)
            && (waits.is_empty() || !entry.has_ended())
            && waits.len() == entry.waits.len()
            && waits.iter().all(|id| queue.get(**id).is_some_and(|other| !other.has_ended()))
    };
    lists_exactly(queue.order.clone(), |entry| !entry.has_ended() && !entry.transfer.is_held)
        && lists_exactly(queue.results.iter().copied().collect(), Entry::has_ended)
        && queue.after(0).all(is_valid)
        && queue.after(0).map(Entry::running).sum::<usize>() == queue.claims().count()
}

/// Adds a piece, and returns the mutation if it is complete.
fn add_piece(queue: &mut Queue, piece: &Piece) -> Result<Option<TransferMutation>, Failure> {
    let mut bytes = std::mem::take(&mut queue.pieces);
    if piece.offset == 0 {
        bytes.clear();
    }
    if bytes.len() as u64 != piece.offset || piece.offset > BODY_BYTES_MAX.into() {
        return Err(Failure::new(Code::Busy, "another request has interrupted this one"));
    }
    bytes.extend(&piece.bytes);
    if piece.is_last {
        return decode(&bytes).map(Some);
    }
    queue.pieces = bytes;
    Ok(None)
}

impl PartitionTable for TransferTable {
    type Mutation = TransferMutation;
    type Outcome = TransferOutcome;

    fn apply(&mut self, context: &ApplyContext, mutation: &TransferMutation) -> TransferOutcome {
        let Some(Step::Piece(piece)) = &mutation.step else {
            return self.apply_whole(context.sequence, mutation);
        };
        match self.edit(mutation.uid, context.sequence, |queue| add_piece(queue, piece))? {
            Some(whole) => self.apply_whole(context.sequence, &whole),
            None => Ok(()),
        }
    }

    fn memory_bytes(&self) -> u64 {
        self.open_bytes + self.result_bytes
    }
}

impl Encoded for TransferTable {
    fn encode(&self, out: &mut Writer) {
        let mut cursor = self.encode_next(None, out);
        while cursor.is_some() {
            cursor = self.encode_next(cursor, out);
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        at_once(Self::decode_in_pieces(reader, &Pieces::whole()))
    }
}

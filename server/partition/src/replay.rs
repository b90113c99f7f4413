//! Rebuilds partition replicas from the commit log.

use std::collections::BTreeMap;
use std::rc::Rc;

use bb_proto::{ConfigNumber, PartitionId};

use super::pieces::{Pieces, at_once};
use super::record::{Record, RecordError};
use super::replication::tail::{Tail, TailRecord};
use super::snapshot::{decode_in_pieces, encode_snapshot};
use super::state::PartitionState;

/// A recovered replica. Records known to be committed are applied, and the rest form its tail.
pub struct Replica {
    /// The committed state.
    pub state: PartitionState,
    /// The logged records that are not known to be committed.
    pub tail: Tail,
}

impl Replica {
    /// Creates an empty replica.
    pub fn empty(partition: PartitionId) -> Self {
        Self::from_state(PartitionState::new(partition))
    }

    /// Creates an empty replica of an abandoned partition, as of configuration `born`.
    pub fn recreated(partition: PartitionId, born: ConfigNumber) -> Self {
        Self::from_state(PartitionState::recreated(partition, born))
    }

    /// Encodes the state and tail as a snapshot.
    pub fn snapshot(&self) -> Vec<u8> {
        encode_snapshot(&self.state, self.tail.records().map(|logged| logged.record.as_slice()))
    }

    /// A replica with a state and no tail.
    pub fn from_state(state: PartitionState) -> Self {
        let tail = Tail::new(state.applied(), state.applied_config());
        Self { state, tail }
    }

    /// Decodes a snapshot.
    ///
    /// # Errors
    /// [`RecordError`].
    pub fn decode(partition: PartitionId, bytes: &[u8]) -> Result<Self, RecordError> {
        at_once(Self::decode_in_pieces(partition, bytes, &Pieces::whole()))
    }

    pub(crate) async fn decode_in_pieces(
        partition: PartitionId,
        bytes: &[u8],
        pieces: &Pieces,
    ) -> Result<Self, RecordError> {
        let (state, records) = decode_in_pieces(partition, bytes, pieces).await?;
        let mut replica = Self::from_state(state);
        records.iter().try_for_each(|record| replica.replay_record(partition, record))?;
        Ok(replica)
    }

    /// Replays a record. It extends the tail, or replaces a record of an older configuration.
    ///
    /// # Errors
    /// [`RecordError`].
    pub fn replay_record(
        &mut self,
        partition: PartitionId,
        bytes: &[u8],
    ) -> Result<(), RecordError> {
        let record = Record::decode(bytes)?;
        let (applied, found) = (self.tail.applied(), record.sequence);
        if found <= applied {
            // The snapshot already covers this record. No other record is ever logged at that
            // sequence.
            return Ok(());
        }
        if found > self.tail.end() + 1 {
            return Err(RecordError::Gap { partition, applied: self.tail.end(), found });
        }
        if self.tail.config_at(found).is_some_and(|held| held > record.config) {
            return Err(RecordError::Corrupt("a record replaces one of a newer configuration"));
        }
        self.tail.truncate(found);
        self.tail.push(
            found,
            TailRecord {
                record: Rc::new(bytes.to_vec()),
                config: record.config,
                mutation: record.mutation,
                waiter: None,
            },
        );
        self.tail.mark_durable(found, record.config);
        while self.tail.applied() < record.committed && self.apply_next() {}
        Ok(())
    }

    fn apply_next(&mut self) -> bool {
        let Some(next) = self.tail.pop() else { return false };
        self.state.apply_numbered(next.config, &next.mutation);
        assert_eq!(self.state.applied(), self.tail.applied(), "the state left its log");
        true
    }

    /// Applies the whole tail. Without backups, every logged record is committed.
    pub fn commit_all(&mut self) {
        while self.apply_next() {}
    }
}

/// Collects the replicas from the partition streams, in log order.
#[derive(Default)]
pub struct PartitionReplay {
    replicas: BTreeMap<PartitionId, Replica>,
}

impl PartitionReplay {
    /// Creates an empty collector.
    pub fn new() -> Self {
        Self::default()
    }

    /// Replaces the partition's replica with a snapshot.
    ///
    /// # Errors
    /// [`RecordError`].
    pub fn snapshot(&mut self, partition: PartitionId, bytes: &[u8]) -> Result<(), RecordError> {
        self.replicas.insert(partition, Replica::decode(partition, bytes)?);
        Ok(())
    }

    /// Replays a record.
    ///
    /// # Errors
    /// [`RecordError`].
    pub fn record(&mut self, partition: PartitionId, bytes: &[u8]) -> Result<(), RecordError> {
        let replica = self.replicas.entry(partition).or_insert_with(|| Replica::empty(partition));
        replica.replay_record(partition, bytes)
    }

    /// Removes a partition whose stream was retired.
    pub fn retired(&mut self, partition: PartitionId) {
        self.replicas.remove(&partition);
    }

    /// Returns the recovered replicas.
    pub fn finish(self) -> BTreeMap<PartitionId, Replica> {
        self.replicas
    }
}

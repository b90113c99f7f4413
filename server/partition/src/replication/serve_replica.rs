//! Handlers for replication requests from other servers.

use std::collections::BTreeMap;
use std::rc::Rc;

use bb_mutants::Mutant;
use bb_proto::cluster::{
    FetchTail, FetchTailReply, InstallSnapshot, InstallSnapshotReply, ReplicaStatus,
    ReplicaStatusReply, ReplicateAck, ReplicateEntry, ReplicateReply, ReplicateVerdict,
    take_replicate,
};
use bb_proto::meta::{decode, encode};
use bb_proto::{Code, ConfigNumber, Failure, Kind, PartitionId, ServiceClass};
use bb_runtime::boxed;
use bb_transport::{Incoming, Response};
use futures_util::future::LocalBoxFuture;

use super::engine::Partition;
use crate::host::PartitionHost;
use crate::pieces::Pieces;
use crate::record::Record;
use crate::replay::Replica;

/// Approximate maximum bytes of records in a `FetchTail` reply.
const FETCH_BYTES: usize = 512 << 10;

/// The result of one partition's entries in a frame.
struct EntryResult {
    verdict: ReplicateVerdict,
    config: ConfigNumber,
    end: u64,
}

impl PartitionHost {
    /// Handles a replication request.
    ///
    /// # Errors
    /// The handler's failure.
    #[inline(never)]
    pub fn handle_replica(
        self: Rc<Self>,
        request: Incoming,
    ) -> LocalBoxFuture<'static, Result<Response, Failure>> {
        boxed(|| async move {
            // The fence is the addressed node. This one may have taken over its address, and must not
            // acknowledge records in its name.
            let me = self.env.shared.node.0;
            if ![0, me.into()].contains(&request.header.fence) {
                return Err(Failure::new(Code::Fenced, format!("this is node {me}")));
            }
            let body = request.body.as_slice();
            let reply = match request.header.kind {
                Kind::Replicate => encode(&self.handle_frame(body).await?),
                Kind::ReplicaStatus => encode(&self.replica_status(decode(body)?).await?),
                Kind::FetchTail => encode(&self.fetch_tail(decode(body)?)?),
                Kind::InstallSnapshot => encode(&self.handle_snapshot_chunk(decode(body)?).await?),
                kind => return Err(Failure::unhandled(kind)),
            };
            Ok(Response::body(reply))
        })
    }

    async fn handle_frame(self: &Rc<Self>, body: &[u8]) -> Result<ReplicateReply, Failure> {
        let invalid =
            |error: &dyn std::fmt::Display| Failure::new(Code::Invalid, error.to_string());
        let entries = take_replicate(body).map_err(|error| invalid(&error))?;
        let mut records = Vec::with_capacity(entries.len());
        for entry in &entries {
            records.push(match entry.record {
                [] => None,
                bytes => {
                    let record = Record::decode(bytes).map_err(|error| invalid(&error))?;
                    if record.sequence != entry.sequence {
                        return Err(invalid(&"an entry and its record have different sequences"));
                    }
                    Some(record)
                }
            });
        }
        let map = self.env.shared.map();
        if entries.iter().any(|entry| entry.config > map.config(entry.partition)) {
            // The sender has a newer map. It resends the entries that are rejected meanwhile.
            self.membership().refresh_map(None);
        }
        let sizes = entries.iter().map(|entry| entry.record.len()).filter(|len| *len > 0).collect();
        let mut reservation = self.journal.admit_frame(ServiceClass::Replication, sizes).await?;
        let mut results: BTreeMap<PartitionId, EntryResult> = BTreeMap::new();
        for (entry, record) in entries.iter().zip(records) {
            // After a rejected entry, skip the partition's remaining entries.
            if results.get(&entry.partition).is_some_and(|t| t.verdict != ReplicateVerdict::Logged)
            {
                continue;
            }
            results.insert(entry.partition, self.dispatch_entry(entry, record, &mut *reservation));
        }
        drop(reservation);
        self.acknowledge(results).await
    }

    fn dispatch_entry(
        &self,
        entry: &ReplicateEntry<'_>,
        record: Option<Record>,
        reservation: &mut dyn super::journal::FrameTicket,
    ) -> EntryResult {
        let config = entry.config;
        let Some(partition) = self.replica(entry.partition) else {
            return EntryResult { verdict: ReplicateVerdict::Absent, config, end: 0 };
        };
        let verdict = partition.handle_entry(entry, record, reservation);
        EntryResult { verdict, config, end: partition.tail.borrow().end() }
    }

    /// Waits until the records are durable, then builds the acknowledgements. A configuration older
    /// than one promised meanwhile gets none.
    async fn acknowledge(
        &self,
        results: BTreeMap<PartitionId, EntryResult>,
    ) -> Result<ReplicateReply, Failure> {
        let mut acks = Vec::with_capacity(results.len());
        for (id, results) in results {
            let ack = |verdict: ReplicateVerdict, matched, config: ConfigNumber| ReplicateAck {
                partition: id.0,
                verdict: verdict.into(),
                matched,
                config: config.0,
            };
            let Some(partition) = self.replica(id) else {
                acks.push(ack(ReplicateVerdict::Absent, 0, results.config));
                continue;
            };
            if results.verdict == ReplicateVerdict::Logged && !Mutant::BackupAcksEarly.is_active() {
                partition.durable_through(results.end).await?;
            }
            acks.push(match (results.verdict, partition.acknowledgement(results.config)) {
                (ReplicateVerdict::Fenced, _) | (ReplicateVerdict::Logged, None) => {
                    ack(ReplicateVerdict::Fenced, 0, partition.min_config())
                }
                (ReplicateVerdict::Gap, None) => {
                    let applied = partition.tail.borrow().applied();
                    ack(ReplicateVerdict::Gap, applied, results.config)
                }
                (verdict, matched) => ack(verdict, matched.unwrap_or(0), results.config),
            });
            partition.advance();
        }
        Ok(ReplicateReply { acks })
    }

    async fn replica_status(&self, request: ReplicaStatus) -> Result<ReplicaStatusReply, Failure> {
        match self.replica(PartitionId(request.partition)) {
            Some(partition) => partition.promise(ConfigNumber(request.config)).await,
            None => Ok(ReplicaStatusReply {
                unusable: "there is no replica".to_owned(),
                ..ReplicaStatusReply::default()
            }),
        }
    }

    fn fetch_tail(&self, request: FetchTail) -> Result<FetchTailReply, Failure> {
        let partition = self
            .replica(PartitionId(request.partition))
            .ok_or_else(|| Failure::new(Code::Fenced, "there is no replica"))?;
        let records =
            partition.fetch_tail(ConfigNumber(request.config), request.from, FETCH_BYTES)?;
        Ok(FetchTailReply { records })
    }

    async fn handle_snapshot_chunk(
        self: &Rc<Self>,
        chunk: InstallSnapshot,
    ) -> Result<InstallSnapshotReply, Failure> {
        let id = PartitionId(chunk.partition);
        if !self.is_backfill_target(id, chunk.since) {
            if self.env.shared.map().config(id).0 < chunk.config {
                self.membership().refresh_map(None);
            }
            return Err(stale(id));
        }
        check_snapshot_size(chunk.total, self.config.metadata_bytes_max)?;
        let have = self.incoming.borrow_mut().add_chunk(&chunk)?;
        if have < chunk.total {
            return Ok(InstallSnapshotReply { received: have });
        }
        // A retry of the last chunk gets the same reply, but only once the snapshot is installed.
        let whole = self.incoming.borrow_mut().finish(&chunk)?;
        let Some(snapshot) = whole else { return Ok(InstallSnapshotReply { received: have }) };
        let result = self.install(&chunk, snapshot).await;
        match &result {
            Ok(()) => self.incoming.borrow_mut().installed(&chunk),
            Err(_) if self.incoming.borrow().is_newest(&chunk) => {
                self.incoming.borrow_mut().discard(id);
            }
            Err(_) => {}
        }
        result.map(|()| InstallSnapshotReply { received: have })
    }

    /// Whether this node is a backfill target of the primary with tenure `since`.
    fn is_backfill_target(&self, id: PartitionId, since: u64) -> bool {
        let map = self.env.shared.map();
        map.partition(id).is_some_and(|entry| {
            let same = entry.since == since || Mutant::InstallStaleSnapshot.is_active();
            entry.filling.contains(&self.env.shared.node.0) && same
        })
    }

    /// Installs a received snapshot as this node's backfilling replica.
    async fn install(
        self: &Rc<Self>,
        last: &InstallSnapshot,
        snapshot: Vec<u8>,
    ) -> Result<(), Failure> {
        let id = PartitionId(last.partition);
        let pieces = Pieces::new(&self.env.rt, self.config.snapshot_pieces);
        let replica = Replica::decode_in_pieces(id, &snapshot, &pieces).await;
        let replica = replica.map_err(|error| Failure::new(Code::Corrupt, error.to_string()))?;
        let sizes = snapshot.chunks(RESERVATION_UNIT_BYTES).map(<[u8]>::len).collect();
        let reservation = self.journal.admit_frame(ServiceClass::Background, sizes).await?;
        drop(reservation);
        // A newer snapshot may have arrived meanwhile, and may already be installed.
        if !self.is_backfill_target(id, last.since) || !self.incoming.borrow().is_newest(last) {
            return Err(stale(id));
        }
        let written = self.journal.checkpoint(id, snapshot)?;
        let partition = self.adopt_replica(replica);
        self.installing.borrow_mut().insert(id);
        let result = written.await;
        self.installing.borrow_mut().remove(&id);
        result?;
        partition.installed();
        let map = self.env.shared.map();
        if map.partition(id).is_some_and(|entry| entry.primary == self.env.shared.node.0) {
            self.follow_map(false);
        }
        tracing::debug!(partition = id.0, "installed a backfill snapshot");
        Ok(())
    }
}

fn stale(id: PartitionId) -> Failure {
    Failure::new(
        Code::Fenced,
        format!("this node is not a backfill target of that primary for partition {id}"),
    )
}

/// Snapshots being received.
#[derive(Default)]
pub(crate) struct IncomingSnapshots {
    snapshots: BTreeMap<PartitionId, PartialSnapshot>,
}

struct PartialSnapshot {
    since: u64,
    snapshot: u64,
    bytes: Vec<u8>,
    progress: Progress,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Receiving,
    /// All bytes have arrived, but are not yet durable.
    Installing,
    Installed,
}

/// Log space for a snapshot is reserved in units of this size.
const RESERVATION_UNIT_BYTES: usize = 32 << 10;

/// Bounds the memory of an incoming snapshot. A partition can grow to a shard's whole budget.
fn check_snapshot_size(bytes: u64, budget_bytes: u64) -> Result<(), Failure> {
    if bytes > budget_bytes.max(4 << 30) {
        let detail = format!("a snapshot of {bytes} bytes exceeds the shard's metadata budget");
        return Err(Failure::new(Code::Invalid, detail));
    }
    Ok(())
}

impl IncomingSnapshots {
    /// Adds a chunk, and returns the number of bytes received so far.
    fn add_chunk(&mut self, chunk: &InstallSnapshot) -> Result<u64, Failure> {
        let id = PartitionId(chunk.partition);
        let named = (chunk.since, chunk.snapshot);
        let known = self.snapshots.get(&id).map(|partial| (partial.since, partial.snapshot));
        if known.is_some_and(|known| known > named) && !Mutant::InstallStaleSnapshot.is_active() {
            return Err(stale(id));
        }
        if known != Some(named) {
            let (since, snapshot) = named;
            let empty = PartialSnapshot {
                since,
                snapshot,
                bytes: Vec::new(),
                progress: Progress::Receiving,
            };
            self.snapshots.insert(id, empty);
        }
        let partial = self.snapshots.get_mut(&id).expect("inserted above");
        if partial.progress != Progress::Receiving {
            return Ok(chunk.total);
        }
        if partial.bytes.len() as u64 == chunk.offset
            && chunk.offset + chunk.bytes.len() as u64 <= chunk.total
        {
            partial.bytes.extend_from_slice(&chunk.bytes);
        }
        Ok(partial.bytes.len() as u64)
    }

    /// Returns the complete snapshot the first time, and `None` once it is installed.
    fn finish(&mut self, chunk: &InstallSnapshot) -> Result<Option<Vec<u8>>, Failure> {
        let id = PartitionId(chunk.partition);
        let partial = self.snapshots.get_mut(&id).ok_or_else(|| stale(id))?;
        let before = std::mem::replace(&mut partial.progress, Progress::Installing);
        if Mutant::InstallStaleSnapshot.is_active() {
            return Ok(Some(partial.bytes.clone()));
        }
        match before {
            Progress::Receiving => Ok(Some(std::mem::take(&mut partial.bytes))),
            Progress::Installing => {
                Err(Failure::new(Code::Busy, "the snapshot is being installed"))
            }
            Progress::Installed => {
                partial.progress = before;
                Ok(None)
            }
        }
    }

    fn is_newest(&self, chunk: &InstallSnapshot) -> bool {
        let partial = self.snapshots.get(&PartitionId(chunk.partition));
        partial.is_some_and(|p| (p.since, p.snapshot) == (chunk.since, chunk.snapshot))
    }

    fn installed(&mut self, chunk: &InstallSnapshot) {
        let partial = self.snapshots.get_mut(&PartitionId(chunk.partition));
        if let Some(partial) =
            partial.filter(|p| (p.since, p.snapshot) == (chunk.since, chunk.snapshot))
        {
            partial.progress = Progress::Installed;
        }
    }

    /// Discards the partition's incoming snapshot.
    pub(crate) fn discard(&mut self, id: PartitionId) {
        self.snapshots.remove(&id);
    }
}

impl Partition {
    /// Starts accepting records, once the backfill snapshot is durable.
    fn installed(&self) {
        self.set_role(super::role::ReplicaRole::Backfilling(
            super::role::MatchedPosition::default(),
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_above_4_gib_needs_a_budget_of_its_size() {
        assert!(check_snapshot_size(4 << 30, 1 << 20).is_ok());
        assert!(check_snapshot_size(5 << 30, 1 << 20).is_err());
        assert!(check_snapshot_size(5 << 30, 6 << 30).is_ok());
    }

    #[test]
    fn retried_last_chunk_is_acknowledged_only_after_install() {
        let mut incoming = IncomingSnapshots::default();
        let chunk = InstallSnapshot {
            partition: 3,
            since: 7,
            snapshot: 1,
            total: 4,
            bytes: vec![1, 2, 3, 4],
            ..InstallSnapshot::default()
        };
        assert_eq!(incoming.add_chunk(&chunk).unwrap(), 4);
        assert_eq!(incoming.finish(&chunk).unwrap(), Some(vec![1, 2, 3, 4]));
        // A duplicate arrives while the log write is in progress.
        assert_eq!(incoming.add_chunk(&chunk).unwrap(), 4);
        assert_eq!(incoming.finish(&chunk).unwrap_err().kind(), Code::Busy);
        incoming.installed(&chunk);
        assert_eq!(incoming.add_chunk(&chunk).unwrap(), 4);
        assert_eq!(incoming.finish(&chunk).unwrap(), None);
        // A snapshot that did not become durable must be resent.
        incoming.discard(PartitionId(3));
        assert_eq!(incoming.finish(&chunk).unwrap_err().kind(), Code::Fenced);
    }
}

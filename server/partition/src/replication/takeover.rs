//! Takeover: a new primary reconciles the replicas' logs before it serves the partition.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_commitlog::Pace;
use bb_mutants::Mutant;
use bb_proto::cluster::{FetchTail, FetchTailReply, ReplicaStatus, ReplicaStatusReply};
use bb_proto::meta::{decode, encode};
use bb_proto::{ConfigNumber, Failure, Kind, NodeId, ServiceClass};
use bb_transport::Outgoing;
use futures_util::future::join_all;

use super::engine::{Partition, ReplicationOutbox};
use super::role::{Follower, Phase};
use crate::host::PartitionHost;
use crate::record::Record;

/// Timeout of one request.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before a retry.
const RETRY_DELAY: Duration = Duration::from_millis(50);

type Statuses = BTreeMap<NodeId, ReplicaStatusReply>;

impl PartitionHost {
    /// Runs the takeover until the partition is served or its configuration changes.
    pub(crate) async fn take_over(self: Rc<Self>, partition: Rc<Partition>, config: ConfigNumber) {
        if let Err(failure) = self.try_take_over(&partition, config).await {
            // This fails only if the local log has failed, which stops the node.
            tracing::error!(partition = partition.id().0, %failure, "failed to take over the partition");
        }
    }

    async fn try_take_over(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        config: ConfigNumber,
    ) -> Result<(), Failure> {
        let (statuses, committed) = loop {
            let Some(statuses) = self.query_replicas(partition, config).await else {
                return Ok(());
            };
            partition.all_durable().await?;
            if !is_current(partition, config) {
                return Ok(());
            }
            let point = partition.commit_point();
            let committed = statuses.values().map(|s| s.committed).max().unwrap_or(0).max(point);
            if self.report_short_logs(partition, &statuses, committed) {
                // Wait for the map to remove the corrupt replica.
                return Ok(());
            }
            partition.reported_commit.set(committed);
            partition.advance();
            let adopted = self.adopt_best_tail(partition, config, &statuses, committed).await?;
            partition.all_durable().await?;
            if !is_current(partition, config) {
                return Ok(());
            }
            if adopted {
                break (statuses, committed);
            }
        };
        #[cfg(feature = "mutants")]
        if Mutant::DropHorizonAtTakeOver.is_active() {
            partition.drop_horizon();
        }
        partition.with_primary(|primary| {
            let have = |node: &NodeId| (*node, Follower::backup(committed));
            primary.followers = statuses.keys().map(have).collect();
        });
        partition.set_phase(Phase::ReplicatingTail);
        partition.wake_replicators(Pace::AtOnce);
        let end = partition.tail.borrow().end();
        while partition.tail.borrow().applied() < end {
            let progress = partition.progress.notified();
            if let Some(failure) = partition.failure() {
                return Err(failure);
            }
            if partition.phase() != Some(Phase::ReplicatingTail) || partition.config() != config {
                return Ok(());
            }
            if partition.tail.borrow().applied() < end {
                progress.await;
            }
        }
        self.start_serving(partition, config);
        Ok(())
    }

    /// Queries the other replicas until all have replied. Returns `None` if the configuration
    /// changes.
    async fn query_replicas(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        config: ConfigNumber,
    ) -> Option<Statuses> {
        let queries = self.peer_replicas(partition.id()).into_iter().map(|node| async move {
            loop {
                if !is_current(partition, config) {
                    return None;
                }
                match self.query_replica(partition, config, node).await {
                    Ok(status) if status.unusable.is_empty() => return Some(Some((node, status))),
                    Ok(status) => tracing::debug!(
                        node = node.0,
                        why = status.unusable,
                        "a replica is not ready for the takeover; will retry"
                    ),
                    Err(why) => tracing::debug!(
                        node = node.0,
                        why,
                        "a replica did not reply during the takeover; will retry"
                    ),
                }
                if Mutant::TakeOverWithoutAll.is_active() {
                    return Some(None);
                }
                self.env.rt.sleep(RETRY_DELAY).await;
            }
        });
        let replies: Option<Vec<_>> = join_all(queries).await.into_iter().collect();
        Some(replies?.into_iter().flatten().collect())
    }

    async fn query_replica(
        &self,
        partition: &Partition,
        config: ConfigNumber,
        node: NodeId,
    ) -> Result<ReplicaStatusReply, String> {
        let request = ReplicaStatus { partition: partition.id().0, config: config.0 };
        let body = self.call_node(node, Kind::ReplicaStatus, &request).await?;
        decode(&body).map_err(|failure| failure.to_string())
    }

    pub(crate) async fn call_node<M: prost::Message>(
        &self,
        node: NodeId,
        kind: Kind,
        message: &M,
    ) -> Result<Vec<u8>, String> {
        let address =
            self.env.shared.address_of(node).ok_or("the node is not in the cluster map")?;
        let request = Outgoing::new(kind, ServiceClass::Replication, RPC_TIMEOUT, encode(message));
        let reply = self.env.caller.call(&address, request.to(0, node.0.into())).await;
        reply.map(|reply| reply.body).map_err(|error| error.to_string())
    }

    /// Checks that a restarted backup's log still has all acknowledged records. See invariant 12
    /// (log corruption).
    pub(crate) async fn verify_backup(self: Rc<Self>, partition: Rc<Partition>, node: NodeId) {
        loop {
            let config = partition.config();
            let Some(acked) = partition.followers().get(&node).copied() else { return };
            // A node without a replica may have a newer map that this node has yet to see. Retry in
            // that case.
            if let Ok(status) = self.query_replica(&partition, config, node).await
                && partition.config() == config
                && status.unusable.is_empty()
            {
                if status.logged < acked && !Mutant::IgnoreShortLog.is_active() {
                    let end = status.logged;
                    let why = format!(
                        "partition {}: the log ends at record {end}, but {acked} was acknowledged",
                        partition.id()
                    );
                    self.membership().report_corrupt_log(node, &why);
                }
                // The backup lost the commit point in its restart.
                partition.resend(node);
                self.outbox.committed(partition.id(), node);
                return;
            }
            self.env.rt.sleep(RETRY_DELAY).await;
        }
    }

    /// Reports each replica whose log ends below the commit point (invariant 12). Returns true if
    /// there is one.
    fn report_short_logs(
        &self,
        partition: &Partition,
        statuses: &Statuses,
        committed: u64,
    ) -> bool {
        if Mutant::IgnoreShortLog.is_active() {
            return false;
        }
        let own = partition.tail.borrow().end();
        let mut ends: Vec<(NodeId, u64)> =
            statuses.iter().map(|(node, status)| (*node, status.logged)).collect();
        ends.push((self.env.shared.node, own));
        let mut any = false;
        for (node, end) in ends.into_iter().filter(|(_, end)| *end < committed) {
            any = true;
            let why = format!(
                "partition {}: the log ends at record {end}, but {committed} is committed",
                partition.id()
            );
            self.membership().report_corrupt_log(node, &why);
        }
        any
    }

    /// Adopts the tail with the highest (configuration, sequence). Returns false if it cannot be
    /// fetched, for example because its holder restarted and lost its promise. The caller then
    /// queries all replicas again.
    async fn adopt_best_tail(
        &self,
        partition: &Rc<Partition>,
        config: ConfigNumber,
        statuses: &Statuses,
        committed: u64,
    ) -> Result<bool, Failure> {
        let own = {
            let tail = partition.tail.borrow();
            (tail.end_config().0, tail.end())
        };
        let of = |status: &ReplicaStatusReply| (status.logged_config, status.logged);
        let best = statuses.iter().max_by_key(|(_, status)| of(status));
        let Some((node, status)) = best.filter(|(_, status)| of(status) > own) else {
            return Ok(true);
        };
        let mut next = committed + 1;
        while next <= status.logged {
            let request = FetchTail { partition: partition.id().0, config: config.0, from: next };
            let records = match self.call_node(*node, Kind::FetchTail, &request).await {
                Ok(body) => decode::<FetchTailReply>(&body)?.records,
                Err(why) => {
                    tracing::debug!(
                        node = node.0,
                        why,
                        "failed to fetch a replica's tail; will retry"
                    );
                    self.env.rt.sleep(RETRY_DELAY).await;
                    return Ok(false);
                }
            };
            if !is_current(partition, config) {
                return Ok(true);
            }
            next += self.adopt(partition, config, next, &records).await?;
        }
        if is_current(partition, config) && partition.tail.borrow().end() > status.logged {
            partition.removed(status.logged + 1);
        }
        Ok(true)
    }

    /// Logs the fetched records that are missing here. Returns the number of records processed.
    async fn adopt(
        &self,
        partition: &Rc<Partition>,
        config: ConfigNumber,
        first: u64,
        records: &[Vec<u8>],
    ) -> Result<u64, Failure> {
        let sizes = records.iter().map(Vec::len).collect();
        let mut reservation =
            partition.journal.admit_frame(ServiceClass::Replication, sizes).await?;
        if !is_current(partition, config) {
            return Ok(0);
        }
        for (sequence, bytes) in (first..).zip(records) {
            let record = match Record::decode(bytes) {
                Ok(record) if record.sequence == sequence => record,
                other => {
                    tracing::warn!(
                        ?other,
                        sequence,
                        "a fetched record is corrupt or has the wrong sequence"
                    );
                    return Ok(sequence - first);
                }
            };
            let held = partition.tail.borrow().config_at(sequence);
            if held == Some(record.config) {
                continue;
            }
            if held.is_some() {
                partition.removed(sequence);
            }
            partition.log_record(bytes, record, &mut *reservation)?;
        }
        Ok(records.len() as u64)
    }
}

fn is_current(partition: &Partition, config: ConfigNumber) -> bool {
    partition.config() == config && partition.phase() == Some(Phase::Querying)
}

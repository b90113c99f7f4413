//! Handles the requests of a restore.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_bfs::process_id::ProcessId;
use bb_bfs::{Bfs, BfsError, LockOrigin, PRIVATE_DIRECTORY};
use bb_cluster::{ClusterMap, Command, RestoreError, newest_survey, plan_restore, restored_state};
use bb_context::event_queue::unix_ms;
use bb_proto::meta::{decode, encode};
use bb_proto::quorum::{QuorumSurvey, RestorePlan, RestoreQuorum};
use bb_proto::{BODY_BYTES_MAX, Code, Failure, Kind, NodeId, ServiceClass};
use bb_runtime::boxed;
use bb_transport::{Address, Incoming, Outgoing, Response};
use futures_util::future::{LocalBoxFuture, join_all};
use prost::Message;

use super::record;
use crate::Membership;
use crate::env::Env;
use crate::process::Process;
use crate::raft::group::RaftGroup;
use crate::raft::voter::Voter;

/// A node that does not reply within this time is not a survivor.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(3);

impl Membership {
    /// Handles `RestoreQuorum` and `QuorumSurvey`.
    ///
    /// # Errors
    /// [`Code::Busy`] if the obstacle passes by itself, otherwise the reason for the refusal.
    #[inline(never)]
    pub fn handle_restore<'a>(
        &'a self,
        bfs: &'a dyn Bfs,
        request: Incoming,
    ) -> LocalBoxFuture<'a, Result<Response, Failure>> {
        let restore = Restore {
            env: self.env.clone(),
            process: self.process.clone(),
            group: self.group.clone(),
        };
        boxed(|| async move {
            Ok(Response::body(match request.header.kind {
                Kind::QuorumSurvey => encode(&restore.fit_to_reply(restore.own_survey().await)),
                Kind::RestoreQuorum => encode(&restore.run(bfs, &decode(&request.body)?).await?),
                kind => return Err(Failure::unhandled(kind)),
            }))
        })
    }
}

/// Adds what a voter knows. The lost leader may have committed, and acted on, commands that this
/// voter has only logged. They count as committed, as they would if this voter won an election.
fn add_raft_state(survey: &mut QuorumSurvey, voter: &Voter, committed: &ClusterMap) {
    let (status, unapplied) = (voter.consensus.status(), voter.consensus.unapplied());
    survey.voter = voter.consensus.number().0;
    (survey.last_term, survey.last_index) = unapplied.last;
    survey.voters = status.voters.iter().map(|number| number.0).collect();
    survey.voters_outgoing = status.voters_outgoing.iter().map(|number| number.0).collect();
    survey.has_leader |= status.leader.is_some();
    let mut state = voter.replicated.state().clone();
    // The node may have fetched a committed map that its log does not lead to.
    let agrees =
        |map: &ClusterMap| map.epoch == committed.epoch && map.partitions == committed.partitions;
    let mut extends_committed = agrees(&state.map);
    for (term, bytes) in &unapplied.commands {
        let Ok(command) = Command::decode_command(bytes) else { break };
        state.execute(*term, &command);
        extends_committed |= agrees(&state.map);
    }
    survey.lease_ms = state.longest_lease_ms();
    if extends_committed && state.map.epoch > committed.epoch {
        survey.map = state.map.encode_map();
        survey.annex = encode(&state.annex);
    }
    survey.events = encode(&state.events);
}

/// Fails if a process of `node` holds its lock, and so may be running behind a broken network.
async fn check_exited(bfs: &dyn Bfs, map: &ClusterMap, node: NodeId) -> Result<(), Failure> {
    let known = map.node(node).map_or(0, |entry| entry.incarnation);
    // Without a quorum, the map has not learned of the node's later starts.
    for incarnation in known.. {
        let process = ProcessId::new(node.0, incarnation);
        let lock = bfs.inspect_lock(process).await.map_err(|error| bfs_failure(&error))?;
        if lock.is_held {
            let why = format!(
                "node {node} does not reply, but still holds its lock on the backing file system; \
                 stop its server, or remove {PRIVATE_DIRECTORY}/lock.{node}.{incarnation} if its \
                 host is powered off"
            );
            return Err(Failure::new(Code::Invalid, why));
        }
        if lock.origin == LockOrigin::Missing && incarnation > known {
            break;
        }
    }
    Ok(())
}

fn bfs_failure(error: &BfsError) -> Failure {
    Failure::new(Code::BfsUnavailable, format!("a restore needs the backing file system: {error}"))
}

/// Surveys the nodes, and publishes a restored map.
struct Restore {
    env: Rc<Env>,
    process: Rc<Process>,
    group: Rc<RaftGroup>,
}

impl Restore {
    async fn run(&self, bfs: &dyn Bfs, wanted: &RestoreQuorum) -> Result<RestorePlan, Failure> {
        let surveys = self.survey_all().await;
        let named = (wanted.confirmed || !wanted.lost.is_empty()).then_some(&wanted.lost[..]);
        let (map, plan) = plan_restore(&surveys, named).map_err(|error| {
            let passes =
                matches!(error, RestoreError::LeaderExists(_) | RestoreError::InProgress(_));
            Failure::new(if passes { Code::Busy } else { Code::Invalid }, error.to_string())
        })?;
        if wanted.confirmed {
            // The founder waits for a lease of the current length. An earlier one may be longer.
            let longest_ms = surveys.iter().map(|survey| survey.lease_ms).max().unwrap_or(0);
            let current_ms = u64::from(map.lease_ms) + u64::from(map.drift_ms);
            self.env.rt.sleep(Duration::from_millis(longest_ms.saturating_sub(current_ms))).await;
        }
        for &node in &plan.lost {
            check_exited(bfs, &map, NodeId(node)).await?;
        }
        if wanted.confirmed {
            let state = restored_state(map, &surveys, unix_ms(&self.env.rt))
                .map_err(|error| Failure::new(Code::Invalid, error.to_string()))?;
            record::publish(bfs, self.env.shared.process(), &state).await.map_err(|error| {
                match error {
                    BfsError::Errno(libc::EEXIST) => {
                        Failure::new(Code::Busy, "another restore is taking effect")
                    }
                    error => bfs_failure(&error),
                }
            })?;
            tracing::warn!(?plan, "restored the Raft majority at an administrator's request");
        }
        Ok(plan)
    }

    /// Surveys the nodes of this node's map, and then those that only a newer map lists.
    async fn survey_all(&self) -> Vec<QuorumSurvey> {
        let mut surveys = vec![self.own_survey().await];
        let mut asked = BTreeSet::new();
        loop {
            let newest = newest_survey(&surveys).map(|survey| ClusterMap::decode_map(&survey.map));
            let Some(Ok(map)) = newest else { return surveys };
            let nodes: BTreeMap<u32, &str> = (map.nodes.iter())
                .filter(|node| !node.has_left() && surveys.iter().all(|s| s.node != node.id))
                .filter(|node| asked.insert((node.id, node.address.clone())))
                .map(|node| (node.id, node.address.as_str()))
                .collect();
            if nodes.is_empty() {
                return surveys;
            }
            let replies = nodes.iter().map(|(node, address)| self.survey(*node, address));
            surveys.extend(join_all(replies).await.into_iter().flatten());
        }
    }

    async fn survey(&self, node: u32, address: &str) -> Option<QuorumSurvey> {
        let request =
            Outgoing::new(Kind::QuorumSurvey, ServiceClass::Control, SURVEY_TIMEOUT, Vec::new());
        let reply = self.env.caller.call(&Address::from(address), request).await.ok()?;
        // The address may belong to another node by now.
        let mut survey =
            decode(&reply.body).ok().filter(|survey: &QuorumSurvey| survey.node == node)?;
        if let Some(parcel) = survey.annex_parcel.take() {
            survey.annex = self.env.fetch_parcel(&parcel).await.ok()?;
        }
        Some(survey)
    }

    /// A survey must never be too large for its reply, or this node would count as lost.
    fn fit_to_reply(&self, mut survey: QuorumSurvey) -> QuorumSurvey {
        survey.annex_parcel = self.env.parcel_if_large(&self.env.shared.annex(), &mut survey.annex);
        if survey.encoded_len() > BODY_BYTES_MAX as usize {
            survey.events.clear();
        }
        survey
    }

    async fn own_survey(&self) -> QuorumSurvey {
        let replicas = match self.process.shards() {
            Some(shards) => shards.replica_ends().await,
            None => Vec::new(),
        };
        let map = self.env.shared.map();
        let mut survey = QuorumSurvey {
            node: self.env.shared.node.0,
            address: self.env.shared.address.0.to_string(),
            map: map.encode_map(),
            annex: encode(&**self.env.shared.annex()),
            committed_epoch: map.epoch,
            has_leader: self.env.shared.lease.is_valid(map.epoch),
            replicas,
            ..QuorumSurvey::default()
        };
        if let Some(voter) = &self.group.voter() {
            add_raft_state(&mut survey, voter, &map);
        }
        survey
    }
}

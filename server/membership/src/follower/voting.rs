//! Runs a voter while the map gives this node a vote, and installs the maps that it applies.

use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{Change, Command, NodeIncarnation};
use bb_commitlog::LogError;
use bb_consensus::{StopReason, VoterNumber};
use bb_context::Stream;
use bb_proto::NodeId;

use crate::follower::MapFollower;
use crate::raft::storage::RaftReplay;
use crate::raft::voter::{Voter, VoterError};
use crate::shards::ViewChange;
use crate::{RETRY_DELAY, outcome};

/// How long a voter tries to report its own corrupt log. The leader first waits for its lease.
const REPORT_TIMEOUT: Duration = Duration::from_secs(20);

impl MapFollower {
    /// Starts the voter if the map lists this node as one.
    pub(crate) fn start_voter(self: &Rc<Self>, raft_log: RaftReplay) -> Result<(), VoterError> {
        let map = self.env.shared.map();
        let Some(number) =
            map.node(self.env.shared.node).map(|node| node.voter).filter(|n| *n != 0)
        else {
            return Ok(());
        };
        let raft_log = match raft_log.recovered().voter() {
            Some(own) if own.0 == number => raft_log,
            _ => {
                self.retire_raft_log()?;
                RaftReplay::default()
            }
        };
        let voter = Voter::start(&self.env, &self.log, VoterNumber(number), raft_log)?;
        self.group.set_voter(voter.clone());
        self.env.rt.spawn(self.proposer.clone().record_elections(voter.clone()));
        let this = self.clone();
        self.env.rt.spawn({
            let voter = voter.clone();
            async move { this.follow_raft(&voter).await }
        });
        self.env.rt.spawn(self.leader.clone().lead_when_elected(voter));
        Ok(())
    }

    /// Retires the stream of a previous voter id. This must precede the new voter's first record,
    /// or the next replay would mix the records of two voters.
    fn retire_raft_log(&self) -> Result<(), VoterError> {
        let is_idle = self.group.voter().is_none_or(|former| former.store.is_idle());
        assert!(is_idle, "the former voter has no write in flight");
        match self.log.retire(Stream::Map.id()) {
            // The log preserves the order, so no later record becomes durable before the
            // retirement.
            Ok(_) | Err(LogError::UnknownStream { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Starts voting if the map has given this node a new voter id.
    pub(super) fn update_voter(self: &Rc<Self>) {
        let map = self.env.shared.map();
        if map.generation() > self.local.generation() {
            // A peer has sent the restored map before this process found it by itself.
            return self.process.restart_after_restore();
        }
        let wanted = map.node(self.env.shared.node).map_or(0, |node| node.voter);
        let own = self.group.voter().map_or(0, |voter| voter.consensus.number().0);
        if wanted == own || wanted == 0 {
            // A removed voter cannot lead. It is discarded at the next start, or for a new id.
            return;
        }
        let former = self.group.voter();
        match former {
            None => self.start_new_voter(),
            Some(former) => drop(self.env.rt.spawn(self.clone().replace_voter(former))),
        }
    }

    /// The node keeps serving meanwhile. It usually gets a vote because another node is down, so a
    /// restart could make data unavailable.
    async fn replace_voter(self: Rc<Self>, former: Rc<Voter>) {
        former.consensus.shutdown();
        // No write of the former voter may follow the retirement of its stream.
        while !former.store.is_idle() {
            self.env.rt.sleep(RETRY_DELAY).await;
        }
        let is_present = self.group.voter().is_some_and(|voter| Rc::ptr_eq(&voter, &former));
        if is_present && self.env.lifecycle.is_running() {
            self.start_new_voter();
        }
    }

    fn start_new_voter(self: &Rc<Self>) {
        if let Err(error) = self.start_voter(RaftReplay::default()) {
            self.process.request_exit(format!("cannot start the Raft voter: {error}"));
        }
    }

    /// Installs each map that the Raft group commits.
    async fn follow_raft(self: Rc<Self>, voter: &Rc<Voter>) {
        loop {
            let (applied, role) =
                (voter.replicated.changed.notified(), voter.consensus.changed().notified());
            if let Some(why) = voter.consensus.stopped() {
                if self.env.lifecycle.is_stopped() || matches!(why, StopReason::Shutdown) {
                    return;
                }
                if matches!(why, StopReason::LogLost { .. }) {
                    return self.give_up_log(why.to_string()).await;
                }
                return self.process.request_exit(format!("the Raft voter has stopped: {why}"));
            }
            self.sync_from_raft(voter);
            futures_util::future::select(Box::pin(applied), Box::pin(role)).await;
        }
    }

    /// Installs the map and tick from this voter's applied state.
    pub(crate) fn sync_from_raft(self: &Rc<Self>, voter: &Voter) {
        let tick = self.env.shared.tick();
        let newer = {
            let state = voter.replicated.state();
            self.env.shared.set_tick(state.tick);
            self.install_annex(&state.annex);
            (state.map.epoch > self.env.shared.map().epoch).then(|| state.map.clone())
        };
        if let Some(map) = newer {
            self.install_map(map);
        } else if self.env.shared.tick() != tick {
            self.process.publish(ViewChange::default());
        }
    }

    /// Has this node marked as damaged, because its log has lost entries. A restart would only find
    /// that again.
    async fn give_up_log(self: &Rc<Self>, why: String) {
        drop(self.process.end_lease());
        let report = self.report_corruption(self.env.shared.node, &why);
        let _ = self.env.rt.timeout(REPORT_TIMEOUT, report).await;
        self.process.exit_permanently(why);
    }

    /// Reports a node's log as corrupt. Retries if the node restarts meanwhile, because the new
    /// incarnation has the same log.
    pub(crate) async fn report_corruption(self: &Rc<Self>, node: NodeId, why: &str) {
        loop {
            let known = self.env.shared.map().node(node).cloned();
            let Some(entry) = known.filter(|node| !node.damaged && !node.has_left()) else {
                return;
            };
            let name = NodeIncarnation { node: node.0, incarnation: entry.incarnation };
            match self.proposer.propose_once(&Command::new(Change::Damaged(name))).await {
                Ok(executed) => {
                    let outcome = outcome(&executed);
                    tracing::warn!(node = node.0, why, outcome, "reported a corrupt commit log");
                    self.fetch_map(None).await;
                    let now = self.env.shared.map().node(node).map(|node| node.incarnation);
                    if executed.rejection.is_empty() || now == Some(entry.incarnation) {
                        return;
                    }
                }
                Err(failure) => {
                    tracing::debug!(%failure, "failed to report a corrupt commit log; will retry");
                }
            }
            self.env.rt.sleep(RETRY_DELAY).await;
        }
    }
}

//! Enables stored formats.
//!
//! A process enables format 21 before it announces itself. Every map that shows its incarnation
//! therefore has that format, and a shard needs such a map to serve a partition. No other code has
//! to check for a format up to 21.
//!
//! Every peer that passes the handshake can apply those commands, so no node is asked, and a node
//! that is down cannot block a start. A later command waits for the confirmation of all nodes,
//! and the Raft leader enables the newest format as soon as it has that.

use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{Annex, AnnexChange, ClusterMap, Command, TreeChange};
use bb_proto::meta::{NodeStatus, StatusRequest, decode};
use bb_proto::{Code, Failure, Kind};
use futures_util::future::join_all;

use crate::env::Env;
use crate::{Membership, RETRY_DELAY};

/// How often the leader of an upgraded cluster asks whether all nodes run this release.
const UPGRADE_INTERVAL: Duration = Duration::from_secs(2);

/// The next command that must take effect before a process announces itself.
fn missing_format(map: &ClusterMap, annex: &Annex) -> Option<Command> {
    if !map.has_annex() {
        Some(Command::annex(AnnexChange::Enable(())))
    } else if !map.has_format_21() {
        Some(Command::annex(AnnexChange::EnableFormat21(())))
    } else if annex.has_format_14 && !annex.has_format_16 {
        // The command also sets `has_format_14`, which makes every server look for write-back trees
        // in each request. A cluster without such trees must not pay for that.
        Some(Command::tree(TreeChange::EnableFormat16(())))
    } else {
        None
    }
}

impl Membership {
    /// Returns once this node's own map has the formats that a server writes.
    pub(super) async fn enable_formats(self: &Rc<Self>) {
        let missing = || missing_format(&self.env.shared.map(), &self.env.shared.annex());
        while let Some(command) = missing() {
            self.proposer.propose(command.clone()).await;
            self.follower.fetch_map(None).await;
            if missing() == Some(command) {
                self.env.rt.sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Returns once the cluster has format 24. Until then, it proposes that whenever this node is the
    /// Raft leader.
    pub async fn finish_upgrade(self: Rc<Self>) {
        let enable = Command::annex(AnnexChange::EnableFormat24(()));
        self.joined().await;
        while !self.env.shared.annex().has_format_24() {
            if self.leader() == Some(self.env.shared.node)
                && let Err(failure) = self.change_annex(&enable).await
            {
                tracing::debug!(%failure, "cannot enable format 24; will retry");
            }
            self.env.rt.sleep(UPGRADE_INTERVAL).await;
        }
    }
}

impl Env {
    /// Checks that every node that has not left can apply `command`, which would otherwise stop a
    /// voter. The map remembers the first success, so later checks need no reply from any node.
    pub(crate) async fn check_supported(&self, command: &Command) -> Result<(), Failure> {
        let map = self.shared.map();
        if !map.has_format_21() {
            return Err(Failure::new(Code::Busy, "the server is starting"));
        }
        if command.version <= map.command_version {
            return Ok(());
        }
        let obstacle = async |node: &bb_cluster::NodeEntry| {
            let request = StatusRequest { passive: true };
            let reply = self.call_node(node.node_id(), Kind::NodeStatus, &request).await;
            match reply.and_then(|body| decode::<NodeStatus>(&body)) {
                Ok(status) if status.node == node.id => (status.command_version < command.version)
                    .then(|| format!("node {} runs an older one", node.id)),
                _ => Some(format!("node {} does not reply", node.id)),
            }
        };
        let obstacles = join_all(map.nodes.iter().filter(|node| !node.has_left()).map(obstacle));
        obstacles.await.into_iter().flatten().next().map_or(Ok(()), |obstacle| {
            let why = format!("all servers must first run this release, but {obstacle}");
            Err(Failure::new(Code::Invalid, why))
        })
    }
}

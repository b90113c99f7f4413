//! The requests of administrators.

use std::time::Duration;

use bb_cluster::{ClusterMap, Command};
use bb_proto::cluster::{Propose, ProposeReply};
use bb_proto::pins::{ReleasePins, Released};
use bb_proto::quota::{GroupUsageReply, GroupUsageRequest};
use bb_proto::rebuild::{Risk, RiskReply};
use bb_proto::usage::UsageQuery;
use bb_proto::{Failure, Kind, meta};
use bb_transport::Address;
use futures_util::future::join_all;
use prost::Message;

use super::observe::Observer;
use crate::client::Client;
use crate::error::{Error, Result};

pub use bb_cluster::DeviceIncarnation;
pub use bb_cluster::{Change, CommandResult, Drain, Policy, Quota, Settings, voter_target};
pub use bb_cluster::{RecoverPartitions, Recovery, RecreatedPartition};

/// How a server starts its refusal of a command that it does not know.
const UNKNOWN_COMMAND: &str = "command has version ";

impl Client {
    /// Applies an idempotent change to the cluster map. With
    /// authentication, this needs the rights of an administrator.
    ///
    /// # Errors
    /// `EACCES` without those rights, `EINVAL` if the cluster rejects the change, or a timeout.
    pub async fn change_cluster(&self, change: impl Into<Command>) -> Result<()> {
        let body = meta::encode(&Propose { command: change.into().encode_command() });
        let reply = self.inner.rpc.call_any(Kind::AdminPropose, || body.clone()).await?;
        let result: CommandResult =
            meta::decode(&meta::decode::<ProposeReply>(&reply.body)?.outcome)?;
        if result.rejection.is_empty() {
            Ok(())
        } else {
            Err(Error::errno_of(libc::EINVAL, result.rejection))
        }
    }
}

impl Observer {
    /// Sends one request to the server at `address`, without retrying.
    ///
    /// # Errors
    /// The server's failure, or the reason why it did not reply within `timeout`.
    pub async fn request<Q: Message, R: Message + Default>(
        &self,
        address: &str,
        kind: Kind,
        request: &Q,
        timeout: Duration,
    ) -> Result<R> {
        let reply =
            self.call(&Address::from(address), kind, meta::encode(request), timeout).await?;
        Ok(meta::decode(&reply.body)?)
    }

    /// Proposes an idempotent change through each active node in turn, until one has a result. If
    /// the cluster rejected the change, the result gives the reason.
    ///
    /// # Errors
    /// The last node's error, or the first one that denies the caller or does not know the change.
    pub async fn propose(
        &self,
        map: &ClusterMap,
        change: Change,
        timeout: Duration,
    ) -> Result<CommandResult> {
        self.propose_command(map, &Command::new(change), timeout).await
    }

    /// Like [`Self::propose`], for any command.
    #[doc(hidden)]
    pub async fn propose_command(
        &self,
        map: &ClusterMap,
        command: &Command,
        timeout: Duration,
    ) -> Result<CommandResult> {
        let request = Propose { command: command.encode_command() };
        let mut last = Error::Rejected("no node is active".to_owned());
        for node in map.nodes.iter().filter(|node| node.is_active()) {
            let reply: Result<ProposeReply> =
                self.request(&node.address, Kind::AdminPropose, &request, timeout).await;
            match reply {
                Ok(reply) => return Ok(meta::decode(&reply.outcome)?),
                Err(error) if error.errno() == libc::EACCES => return Err(error),
                Err(Error::Refused(failure)) if failure.detail.starts_with(UNKNOWN_COMMAND) => {
                    let why = format!(
                        "all servers must first run this release, but node {} runs an older one",
                        node.id
                    );
                    return Err(Error::Refused(Failure { detail: why, ..failure }));
                }
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// Asks all active nodes for the buffered bytes by Unix group, and sums the replies. The sum is
    /// complete only if it counts every partition of the map.
    ///
    /// # Errors
    /// A node's error, if no node replies.
    pub async fn group_usage(
        &self,
        map: &ClusterMap,
        query: Option<UsageQuery>,
        timeout: Duration,
    ) -> Result<GroupUsageReply> {
        let request = GroupUsageRequest { query, ..GroupUsageRequest::default() };
        let calls = map
            .data_nodes()
            .map(|node| self.request(&node.address, Kind::GroupUsage, &request, timeout));
        let mut replies: Vec<Result<GroupUsageReply>> = join_all(calls).await;
        if replies.iter().any(Result::is_ok) {
            replies.retain(Result::is_ok);
        }
        replies.into_iter().collect::<Result<_>>().map(GroupUsageReply::sum)
    }

    /// Asks all active nodes to unpin some of a user's files, and sums the replies. The caller repeats
    /// that until every partition of the map has finished.
    ///
    /// # Errors
    /// The first error of a node.
    pub async fn release_pins(
        &self,
        map: &ClusterMap,
        uid: u32,
        timeout: Duration,
    ) -> Result<Released> {
        let request = ReleasePins { uid };
        let calls = map
            .data_nodes()
            .map(|node| self.request(&node.address, Kind::ReleasePins, &request, timeout));
        join_all(calls).await.into_iter().collect::<Result<_>>().map(Released::sum)
    }

    /// Asks all active nodes what the loss of `devices` would mean, and sums the replies. The sum
    /// is complete only if it lists every partition of the map.
    pub async fn risk(&self, map: &ClusterMap, devices: &[u32], timeout: Duration) -> RiskReply {
        let request = Risk { devices: devices.to_vec() };
        let calls = map
            .data_nodes()
            .map(|node| self.request::<_, RiskReply>(&node.address, Kind::Risk, &request, timeout));
        RiskReply::sum(join_all(calls).await.into_iter().flatten())
    }
}

//! The simulated operator: sends the requests of `bbadm` over the simulated network.

use std::time::Duration;

use bb_cluster::{AnnexChange, AnnexSettings, Change, Command, CommandResult, Policy};
use bb_health::{Problem, evaluate};
use bb_proto::cluster::{Propose, ProposeReply};
use bb_proto::eject::{Eject, EjectReply};
use bb_proto::meta::{NodeStatus, decode, encode};
use bb_proto::qos::{RuleChange, RulesReply, RulesRequest};
use bb_proto::scrub::{ScrubProgressReply, StartScrub};
use bb_proto::{Kind, ServiceClass};
use bb_runtime::{BufPool, Rt};
use bb_transport::{Address, Caller, Client, ClientConfig, Identity, Outgoing, Role};

use super::World;

/// The timeout of one request.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a command is retried.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// An operator's process. It exits when it is dropped.
pub struct Operator<'a> {
    world: &'a World,
    rt: Rt,
    caller: Client,
}

impl Drop for Operator<'_> {
    fn drop(&mut self) {
        self.world.rt.kill(self.rt.domain());
    }
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

impl<'a> Operator<'a> {
    /// Sends the requests of this process.
    pub fn caller(&self) -> &dyn Caller {
        &self.caller
    }

    /// Starts the process. It has the rights of a server, so it may also send internal requests.
    ///
    /// # Errors
    /// Out of memory.
    pub fn new(world: &'a World) -> Result<Self, String> {
        let rt = world.rt.new_domain();
        let pool = BufPool::new(1 << 20, false).map_err(text)?;
        let identity = Identity {
            role: Role::Server,
            host: "operator".into(),
            cluster: world.map().map(|map| map.cluster.clone()).unwrap_or_default(),
            incarnation: 0,
            auth: world.setup.auth_method(0),
        };
        let network = world.net.host(&rt, "operator");
        let caller = Client::new(&rt, network, ClientConfig::new(identity, pool));
        Ok(Self { world, rt, caller })
    }

    /// Sends one request, and returns the body of the reply.
    ///
    /// # Errors
    /// The server refused the request or did not reply.
    pub async fn call(&self, to: &Address, kind: Kind, body: Vec<u8>) -> Result<Vec<u8>, String> {
        let timeout = if kind == Kind::Eject { COMMAND_TIMEOUT / 4 } else { CALL_TIMEOUT };
        let request = Outgoing::new(kind, ServiceClass::Control, timeout, body);
        self.caller.call(to, request).await.map(|response| response.body).map_err(text)
    }

    /// Tries `command` on each server in turn until it succeeds.
    ///
    /// # Errors
    /// The last error, if it does not succeed within a minute.
    pub async fn retry<T>(
        &self,
        command: impl AsyncFn(&Address) -> Result<T, String>,
    ) -> Result<T, String> {
        let rt = &self.world.rt;
        let mut why = "no server has joined".to_owned();
        let deadline = rt.now() + COMMAND_TIMEOUT;
        while rt.now() < deadline {
            for machine in self.world.joined_machines() {
                match command(&machine.address).await {
                    Ok(result) => return Ok(result),
                    Err(error) => why = error,
                }
            }
            rt.sleep(Duration::from_millis(500)).await;
        }
        Err(why)
    }

    /// Proposes a change of the map until the cluster accepts it.
    ///
    /// # Errors
    /// The cluster keeps rejecting the change, or does not reply.
    pub async fn propose(&self, change: Change) -> Result<(), String> {
        self.execute(&Command::new(change)).await
    }

    /// Switches rebalancing on or off.
    ///
    /// # Errors
    /// As for [`Self::propose`].
    pub async fn set_rebalance(&self, on: bool) -> Result<(), String> {
        let settings = AnnexSettings { rebalance: Some(on) };
        self.execute(&Command::annex(AnnexChange::Settings(settings))).await
    }

    /// Changes a QoS rule.
    ///
    /// # Errors
    /// As for [`Self::propose`].
    pub async fn set_rule(&self, change: RuleChange) -> Result<(), String> {
        let body = encode(&RulesRequest { change: Some(change), ..RulesRequest::default() });
        let changed = self.retry(async |server| {
            let reply = self.call(server, Kind::QosRules, body.clone()).await?;
            decode::<RulesReply>(&reply).map_err(text)?.refusal.map(text).map_or(Ok(()), Err)
        });
        changed.await
    }

    /// Proposes any command.
    ///
    /// # Errors
    /// As for [`Self::propose`].
    pub async fn execute(&self, command: &Command) -> Result<(), String> {
        let body = encode(&Propose { command: command.encode_command() });
        let proposed = self.retry(async |server| {
            let reply = self.call(server, Kind::Propose, body.clone()).await?;
            let reply: ProposeReply = decode(&reply).map_err(text)?;
            let executed: CommandResult = decode(&reply.outcome).map_err(text)?;
            if executed.rejection.is_empty() { Ok(()) } else { Err(executed.rejection) }
        });
        proposed.await.map_err(|why| format!("{command:?} failed: {why}"))
    }

    /// Ejects a node, without force.
    ///
    /// # Errors
    /// The leader keeps refusing, or does not reply.
    pub async fn eject(&self, node: u32) -> Result<(), String> {
        self.request_ejection(Eject { node, ..Eject::default() }).await
    }

    /// Ejects a node, even if that loses data.
    ///
    /// # Errors
    /// As for [`Self::eject`].
    pub async fn eject_by_force(&self, node: u32) -> Result<(), String> {
        self.request_ejection(Eject { node, force: true, ..Eject::default() }).await
    }

    async fn request_ejection(&self, request: Eject) -> Result<(), String> {
        let body = encode(&request);
        let ejected = self.retry(async |server| {
            let reply = self.call(server, Kind::Eject, body.clone()).await?;
            let reply: EjectReply = decode(&reply).map_err(text)?;
            if reply.ejected { Ok(()) } else { Err(reply.refusal) }
        });
        ejected.await.map_err(|why| format!("cannot eject node {}: {why}", request.node))
    }

    /// Changes the settings that `policy` sets.
    ///
    /// # Errors
    /// As for [`Self::propose`].
    pub async fn set(&self, policy: Policy) -> Result<(), String> {
        self.propose(Change::Policy(policy)).await
    }

    /// Scrubs every partition, as `bbadm cluster scrub --wait` does. A partition is scrubbed again
    /// if its primary changes, or if some of its blocks could not be checked.
    ///
    /// # Errors
    /// Some partitions are not scrubbed within `limit`.
    pub async fn scrub(&self, limit: Duration) -> Result<(), String> {
        let rt = &self.world.rt;
        let partitions = (0..self.world.setup.partitions).collect();
        let (mut start, deadline) = (StartScrub { pass: 1, partitions }, rt.now() + limit);
        while rt.now() < deadline {
            let mut repeats = false;
            for machine in self.world.joined_machines() {
                let reply = self.call(&machine.address, Kind::StartScrub, encode(&start)).await;
                let reply = reply.and_then(|it| decode::<ScrubProgressReply>(&it).map_err(text));
                for done in reply.unwrap_or_default().partitions.iter().filter(|it| it.done) {
                    if done.counts.unchecked_blocks > 0 {
                        repeats = true;
                    } else {
                        start.partitions.retain(|id| *id != done.partition);
                    }
                }
                if start.partitions.is_empty() {
                    return Ok(());
                }
            }
            start.pass += u64::from(repeats);
            rt.sleep(Duration::from_secs(1)).await;
        }
        Err(format!("the scrub of the partitions {:?} does not finish", start.partitions))
    }

    /// The problems that `bbadm cluster status` would report.
    pub async fn problems(&self) -> Vec<Problem> {
        let map = self.world.map().unwrap_or_default();
        let annex = self.world.annex();
        let replies = self.status().await;
        let mut health = evaluate(&map, |node| {
            replies.iter().find(|reply| reply.node == node.0).ok_or_else(String::new)
        });
        health.add_annex((*annex).clone());
        health.problems
    }

    /// The status of each serving node that replies.
    pub async fn status(&self) -> Vec<NodeStatus> {
        let serving = self.world.joined_machines().filter(|machine| machine.is_serving());
        let calls =
            serving.map(|machine| self.call(&machine.address, Kind::NodeStatus, Vec::new()));
        let replies = futures_util::future::join_all(calls).await;
        replies.into_iter().filter_map(|reply| decode(&reply.ok()?).ok()).collect()
    }
}

//! Changes of the cluster map that an administrator requests.

use std::rc::Rc;

use bb_cluster::Command;
use bb_proto::cluster::{Propose, ProposeReply};
use bb_proto::meta::{decode, encode};
use bb_proto::{Code, Failure};
use bb_transport::Incoming;

use crate::Membership;

impl Membership {
    /// Forwards an administrator's command to the leader. This node has the resulting map when it
    /// replies.
    pub(super) async fn handle_admin_propose(
        self: &Rc<Self>,
        request: &Incoming,
    ) -> Result<ProposeReply, Failure> {
        let propose: Propose = decode(&request.body)?;
        let command = Command::decode_command(&propose.command)
            .map_err(|error| Failure::new(Code::Invalid, error.to_string()))?;
        let Some(action) = command.admin_action() else {
            return Err(Failure::new(Code::Denied, "only servers may propose this change"));
        };
        self.env.check_supported(&command).await?;
        // Only servers write the event log.
        let command = Command { events: Vec::new(), ..command }
            .because(format!("requested from host {}", request.peer.host));
        let executed = self.proposer.propose_once(&command).await?;
        if !executed.rejection.is_empty() {
            tracing::info!(action, reason = executed.rejection, "the cluster rejected the command");
        }
        self.follower.fetch_map(None).await;
        Ok(ProposeReply { epoch: self.env.shared.map().epoch, outcome: encode(&executed) })
    }
}

/// Describes the body of an `AdminPropose` request for the log, if it is valid.
pub fn describe_proposal(body: &[u8]) -> Option<String> {
    let propose: Propose = decode(body).ok()?;
    Command::decode_command(&propose.command).ok()?.admin_action()
}

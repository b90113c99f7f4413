//! Changes of the cluster map that an administrator requests.

use std::rc::Rc;

use bb_cluster::{Change, Command};
use bb_proto::cluster::{Propose, ProposeReply};
use bb_proto::meta::{decode, encode};
use bb_proto::{Code, Failure};
use bb_transport::Incoming;

use super::Membership;
use crate::authorize::check_admin;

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
        let Some(action) = command.change.as_ref().and_then(describe) else {
            return Err(Failure::new(Code::Denied, "only servers may propose this change"));
        };
        check_admin(&self.shared, &request.peer, &action).await?;
        let executed = self.propose_once(&command).await?;
        self.fetch_map(None).await;
        Ok(ProposeReply { epoch: self.shared.map().epoch, outcome: encode(&executed) })
    }
}

/// Describes a change for the log. Returns `None` if an administrator may not propose it directly.
fn describe(change: &Change) -> Option<String> {
    match change {
        Change::Settings(settings) => Some(format!("set {settings:?}")),
        Change::Policy(policy) => Some(format!("set {policy:?}")),
        Change::Drain(drain) => {
            let verb = if drain.draining { "drain" } else { "stop draining" };
            let device = drain.device.map(|id| format!("device {id} of ")).unwrap_or_default();
            Some(format!("{verb} {device}node {}", drain.node))
        }
        _ => None,
    }
}

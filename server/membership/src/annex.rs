//! Changes the annex of the cluster map, and waits until this node has the result.

use std::rc::Rc;

use bb_cluster::{Command, CommandResult};
use bb_proto::cluster::{Propose, ProposeReply};
use bb_proto::meta::decode;
use bb_proto::{Code, Failure, Kind};
use bb_runtime::boxed;
use futures_util::future::LocalBoxFuture;

use crate::Membership;

impl Membership {
    /// Applies a command for trees or rules. Afterwards this node's annex shows its effect.
    #[inline(never)]
    pub fn change_annex<'a>(
        self: &'a Rc<Self>,
        command: &'a Command,
    ) -> LocalBoxFuture<'a, Result<(), Failure>> {
        boxed(|| async move {
            self.env.check_supported(command).await?;
            let rejection = self.apply_and_fetch(command).await?.rejection;
            if rejection.is_empty() { Ok(()) } else { Err(Failure::errno(libc::EINVAL, rejection)) }
        })
    }

    /// Fetches all changes of the annex that were committed before the call. An empty command
    /// proves that the leader has not been deposed.
    #[inline(never)]
    pub fn catch_up(self: &Rc<Self>) -> LocalBoxFuture<'_, Result<(), Failure>> {
        boxed(|| async move { self.apply_and_fetch(&Command::record(Vec::new())).await.map(drop) })
    }

    async fn apply_and_fetch(self: &Rc<Self>, command: &Command) -> Result<CommandResult, Failure> {
        let request = Propose { command: command.encode_command() };
        let reply: ProposeReply = decode(&self.group.call_leader(Kind::Propose, &request).await?)?;
        self.update_map().await;
        // Before it has joined, a node has its stored map but no annex.
        if !self.env.lifecycle.has_joined() || self.env.shared.map().epoch < reply.epoch {
            return Err(Failure::new(Code::Busy, "this node has an older cluster map"));
        }
        decode(&reply.outcome)
    }
}

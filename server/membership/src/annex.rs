//! Distributes the annex of the cluster map. A node installs it before the map that it came with.

use std::rc::Rc;

use bb_cluster::{Annex, Command, CommandResult};
use bb_proto::cluster::{Propose, ProposeReply};
use bb_proto::meta::{GetMapReply, decode};
use bb_proto::{Code, Failure, Kind};
use bb_runtime::boxed;
use bb_transport::Role;
use futures_util::future::LocalBoxFuture;
use prost::Message;

use crate::Membership;
use crate::shards::ViewChange;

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

    /// Installs `annex` on all shards, if it is newer than the current one.
    pub(super) fn install_annex(&self, annex: &Annex) {
        if annex.epoch > self.env.shared.annex().epoch {
            self.env.shared.set_annex(annex.clone());
            self.local.persist_annex(annex);
            self.process.publish(ViewChange { map: true, ..ViewChange::default() });
            self.process.notice_maintenance();
        }
    }

    /// Installs the annex of a reply, if it has one.
    pub(super) fn accept_annex(&self, reply: &GetMapReply) {
        match Annex::decode_annex(&reply.annex) {
            Ok(annex) => self.install_annex(&annex),
            Err(error) => tracing::debug!(%error, "ignoring the annex of a cluster map"),
        }
    }

    /// Adds the annex to a reply, if the caller wants it and has an older one.
    pub(super) fn with_annex(
        &self,
        reply: GetMapReply,
        known: Option<u64>,
        role: Role,
    ) -> GetMapReply {
        let Some(known) = known else { return reply };
        let mut annex = self.env.shared.annex();
        // A node that has just started has only its stored map, which needs the stored annex.
        if annex.epoch == 0 {
            annex = Rc::new(self.local.annex());
        }
        if known >= annex.epoch {
            return reply;
        }
        let annex = match role {
            Role::Server => annex.encode_to_vec(),
            Role::Client => annex.for_clients().encode_to_vec(),
        };
        GetMapReply { annex, ..reply }
    }
}

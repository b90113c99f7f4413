//! A user's queue, as the commands and the mover see it.

use std::process::ExitCode;
use std::rc::Rc;

use bb_client::Error;
use bb_proto::transfer::{Action, Change, List, Query, QueueReply, Replacement, Status};

use super::clusters::{Cluster, Clusters};
use super::launch::own_context;
use super::plan::{ClusterName, Plan, Request};
use super::signature::{self, Key};
use super::{Result, invalid, planner};
use crate::adhoc::directory::random;
use crate::arguments::Bbctl;
use crate::error::CommandError;
use crate::output::line;
use crate::session::{self, Session};
use crate::{FAILED, report};

/// A transfer in the queue.
pub struct Entry {
    pub status: Status,
    /// Empty if this release cannot read it.
    pub plan: Plan,
}

impl Entry {
    pub fn new(status: Status) -> Self {
        Self { plan: signature::decode(&status.transfer.plan).unwrap_or_default(), status }
    }

    pub const fn id(&self) -> u64 {
        self.status.transfer.id
    }

    pub fn job(&self) -> &str {
        &self.status.transfer.job
    }
}

/// A transfer's id as users see it.
pub fn handle(id: u64) -> String {
    bb_proto::transfer::Handle(id).to_string()
}

/// A random number of 48 bits, other than 0.
pub fn new_id() -> Result<u64> {
    Ok((u64::from_le_bytes(random()?) >> 16).max(1))
}

pub struct Queue<'a> {
    pub clusters: Clusters<'a>,
    /// The cluster that holds the queue.
    pub name: ClusterName,
    pub cluster: Rc<Cluster>,
    pub uid: u32,
}

/// Connects to the queue of `user`, or else to the caller's, and calls `run`. The status is 1 if
/// that has returned or reported an error.
pub fn with_queue(
    arguments: &Bbctl,
    user: Option<u32>,
    run: impl AsyncFnOnce(&Queue<'_>) -> Result<()>,
) -> ExitCode {
    crate::adhoc::process::leave_preload_library();
    crate::warnings::print_as("bbctl");
    let failures = session::executor().and_then(|(executor, ring)| {
        executor.block_on(async {
            let clusters = Clusters::new(arguments, &executor, &ring);
            let name = clusters.selected()?;
            let cluster = clusters.get(&name).await?;
            let uid = user.unwrap_or_else(|| rustix::process::geteuid().as_raw());
            let queue = Queue { clusters, name, cluster, uid };
            let result = Box::pin(run(&queue)).await;
            queue.clusters.disconnect().await;
            result.map(|()| queue.session().failures())
        })
    });
    ExitCode::from(if failures.map_err(report::error) == Ok(0) { 0 } else { FAILED })
}

impl Queue<'_> {
    pub fn session(&self) -> &Session {
        &self.cluster.session
    }

    pub async fn call(&self, action: Option<Action>) -> Result<QueueReply> {
        let reply = Box::pin(self.session().client.transfer_queue(self.uid, action)).await;
        reply.map_err(|error| match error {
            Error::Errno { errno, detail } if !detail.is_empty() => {
                CommandError::new(errno, line(&detail))
            }
            error => error.into(),
        })
    }

    /// Sends an action whose reply has one transfer.
    pub async fn one(&self, action: Action) -> Result<Entry> {
        let status = self.call(Some(action)).await?.transfers.pop();
        status.map(Entry::new).ok_or_else(|| invalid("the server's reply lacks the transfer"))
    }

    pub async fn query(&self, id: u64, wait_ms: u32) -> Result<Entry> {
        self.one(Action::Query(Query { id, wait_ms })).await
    }

    pub async fn change(&self, id: u64, change: Change) -> Result<Entry> {
        self.one(Action::Change(Change { id, token: new_id()?, ..change })).await
    }

    /// Changes the request of a transfer that has not started, and plans it again.
    pub(super) async fn amend(
        &self,
        id: u64,
        edit: impl FnOnce(&mut Request) -> Result<()>,
    ) -> Result<Entry> {
        let transfer = self.query(id, 0).await?.status.transfer;
        // The new signature must not cover a plan that another user has written.
        if !self.call(None).await?.is_authenticated && !Key::load()?.has_signed(&transfer) {
            return Err(CommandError::new(
                libc::EACCES,
                "the transfer was not signed with your key",
            ));
        }
        let mut request = signature::decode(&transfer.plan)?.request;
        edit(&mut request)?;
        let context = transfer.parts.iter().map(|part| part.context).find(|context| *context != 0);
        let plan = planner::plan(request)?;
        let parts = plan.parts(context.unwrap_or_else(own_context));
        let replacement = Some(Replacement { plan: self.encode(&plan, id).await?, parts });
        self.change(id, Change { replacement, ..Change::default() }).await
    }

    /// The unfinished transfers and, with `ended`, the others, in the order of their submission.
    pub async fn list(&self, ended: bool) -> Result<Vec<Entry>> {
        let mut entries: Vec<Entry> = Vec::new();
        loop {
            let after = entries.last().map_or(0, Entry::id);
            let page = self.call(Some(Action::List(List { after, ended }))).await?;
            let is_last = !page.more || page.transfers.is_empty();
            entries.extend(page.transfers.into_iter().map(Entry::new));
            if is_last {
                entries.sort_by_key(|entry| entry.status.submitted_ms);
                return Ok(entries);
            }
        }
    }

    /// The stored form of a plan, which is signed if the cluster does not authenticate.
    pub async fn encode(&self, plan: &Plan, id: u64) -> Result<Vec<u8>> {
        let needs_key = !self.call(None).await?.is_authenticated;
        signature::encode(plan, id, needs_key.then(Key::load).transpose()?.as_ref())
    }
}

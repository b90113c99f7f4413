//! A user's queue, as the commands and the mover see it.

use std::rc::Rc;

use bb_proto::transfer::{Action, Change, List, Query, QueueReply, Replacement, Status};
use bb_staging::connection::ConnectOptions;
use bb_staging::error::{Error, Result, invalid};
use bb_staging::session::Session;
use bb_staging::text::line;

use crate::clusters::{Cluster, Clusters, HostNetwork};
use crate::launch::own_context;
use crate::plan::{ClusterName, Plan, Request};
use crate::planner;
use crate::signature::{self, Key};

/// A transfer in the queue.
pub struct Entry {
    /// The servers' record.
    pub status: Status,
    /// Empty if this release cannot read it.
    pub plan: Plan,
}

impl Entry {
    /// Decodes the plan of a record.
    pub fn new(status: Status) -> Self {
        Self { plan: signature::decode(&status.transfer.plan).unwrap_or_default(), status }
    }

    /// The number in its handle.
    pub const fn id(&self) -> u64 {
        self.status.transfer.id
    }

    /// The job that it counts for, or an empty text.
    pub fn job(&self) -> &str {
        &self.status.transfer.job
    }
}

/// A transfer's id as users see it.
pub fn handle(id: u64) -> String {
    bb_proto::transfer::Handle(id).to_string()
}

/// A connection to one user's queue.
pub struct Queue<'a> {
    /// The connections to all clusters that the transfers name.
    pub clusters: Clusters<'a>,
    /// The cluster that holds the queue.
    pub name: ClusterName,
    /// The connection to that cluster.
    pub cluster: Rc<Cluster>,
    /// The owner of the queue.
    pub uid: u32,
    /// Replaces the key in the user's home directory.
    pub key: Option<Key>,
}

/// Connects to the caller's queue, calls `run` and disconnects. Without a `name`, the settings select
/// the cluster.
pub fn with_queue<T>(
    options: &ConnectOptions,
    name: Option<ClusterName>,
    run: impl AsyncFnOnce(&mut Queue<'_>) -> Result<T>,
) -> Result<T> {
    let network = HostNetwork::new()?;
    network.executor.block_on(async {
        let clusters = Clusters::new(options, &network);
        let name = name.map_or_else(|| clusters.selected(), Ok)?;
        let mut queue = Queue::connect(clusters, name).await?;
        let result = Box::pin(run(&mut queue)).await;
        queue.clusters.disconnect().await;
        result
    })
}

impl<'a> Queue<'a> {
    /// Connects to the caller's queue in the cluster `name`.
    pub async fn connect(clusters: Clusters<'a>, name: ClusterName) -> Result<Self> {
        let cluster = clusters.get(&name).await?;
        let uid = rustix::process::geteuid().as_raw();
        Ok(Self { clusters, name, cluster, uid, key: None })
    }

    /// A random number of 48 bits, other than 0.
    pub fn new_id(&self) -> u64 {
        (self.session().rt.random_u64() >> 16).max(1)
    }

    pub(crate) fn key(&self) -> Result<Key> {
        self.key.clone().map_or_else(Key::load, Ok)
    }

    /// The session with the queue's cluster.
    pub fn session(&self) -> &Session {
        &self.cluster.session
    }

    /// Sends an action. Without one, the reply describes only the queue.
    pub async fn call(&self, action: Option<Action>) -> Result<QueueReply> {
        let reply = Box::pin(self.session().client.transfer_queue(self.uid, action)).await;
        reply.map_err(|error| match error {
            bb_client::Error::Errno { errno, detail } if !detail.is_empty() => {
                Error::new(errno, line(&detail))
            }
            error => error.into(),
        })
    }

    /// Sends an action whose reply has one transfer.
    pub async fn one(&self, action: Action) -> Result<Entry> {
        let status = self.call(Some(action)).await?.transfers.pop();
        status.map(Entry::new).ok_or_else(|| invalid("the server's reply lacks the transfer"))
    }

    /// The state of a transfer. The server waits up to `wait_ms` for its end.
    pub async fn query(&self, id: u64, wait_ms: u32) -> Result<Entry> {
        self.one(Action::Query(Query { id, wait_ms })).await
    }

    /// Changes a transfer exactly once.
    pub async fn change(&self, id: u64, change: Change) -> Result<Entry> {
        self.one(Action::Change(Change { id, token: self.new_id(), ..change })).await
    }

    /// Changes the request of a transfer that has not started, and plans it again.
    pub(super) async fn amend(
        &self,
        id: u64,
        edit: impl FnOnce(&mut Request) -> Result<()>,
    ) -> Result<Entry> {
        let transfer = self.query(id, 0).await?.status.transfer;
        // The new signature must not cover a plan that another user has written.
        if !self.call(None).await?.is_authenticated && !self.key()?.has_signed(&transfer) {
            return Err(Error::new(libc::EACCES, "the transfer was not signed with your key"));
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
        signature::encode(plan, id, needs_key.then(|| self.key()).transpose()?.as_ref())
    }
}

/// The id of a [`handle`].
pub fn parse_handle(text: &str) -> std::result::Result<u64, &'static str> {
    let id = text.trim().strip_prefix(['t', 'T']).and_then(|it| u64::from_str_radix(it, 16).ok());
    id.ok_or("expected the ID of a transfer, such as t3f2a9c01be44")
}

//! Applies the QoS rules and the fair shares to namespace operations.

use std::rc::Rc;

use bb_bfs::anchor::is_anchored;
use bb_context::payer::{is_paced, payer_of};
use bb_files::throttle::Throttle;
use bb_files::{FileContext, fid_of};
use bb_partition::Partition;
use bb_proto::meta::{BfsHandle, Namespace as Request, NamespaceOp, OpMode, OpOpen, Reopen};
use bb_proto::qos::{Class, FilePayer, Payer};
use bb_proto::{Failure, Kind};
use bb_qos::{Cost, Directories, FairQueue};
use bb_transport::Incoming;

use super::NamespaceService;
use super::access::FileAccess;

/// Under contention, a node runs this many operations at a time: two for each BFS thread.
const NODE_WINDOW: u32 = 32;
const SHARD_WINDOW_MIN: u32 = 8;

pub(super) struct Limits {
    ctx: FileContext,
    throttle: Rc<Throttle>,
    directories: Directories,
    pub queue: FairQueue,
}

impl Limits {
    pub fn new(ctx: &FileContext) -> Self {
        let window = (NODE_WINDOW / ctx.shared.shard.count).max(SHARD_WINDOW_MIN);
        Self {
            ctx: ctx.clone(),
            throttle: Throttle::new(ctx.clone()),
            directories: Directories::default(),
            queue: FairQueue::new(&ctx.rt, window.into()),
        }
    }

    /// Admits an operation whose credentials are verified.
    pub async fn admit(
        &self,
        (namespace, partition): (&Rc<dyn NamespaceService>, &Rc<Partition>),
        incoming: &Incoming,
        request: &Request,
    ) -> Result<(), Failure> {
        let (cost, uid) = (Cost::only(Class::Operations, 1), request.credentials.uid);
        match &request.op {
            // The recovery of a session blocks all its users.
            None | Some(NamespaceOp::Open(OpOpen { reopen: Some(_), .. })) => {}
            Some(op) if is_paced(&incoming.header) => {
                if !Directories::is_probe(op) {
                    self.throttle.finish(self.throttle.admit_paced(incoming, cost).await?, None);
                }
            }
            Some(op) => {
                let (stamp, mut path) = (self.ctx.shared.rules_stamp(), 0);
                if stamp.has_path_operations() {
                    let ask = async |probe| {
                        let probe = Request { op: Some(probe), ..request.clone() };
                        let reply = namespace.clone().perform(partition.clone(), probe).await;
                        Ok::<_, Failure>(reply.ok().map(|reply| reply.path_rule))
                    };
                    path = self
                        .directories
                        .rule_of(&self.ctx.rt, (stamp, uid), &mut op.clone(), ask)
                        .await?;
                }
                self.throttle
                    .admit(incoming, Payer { uid, path, ..payer_of(incoming) }, cost)
                    .await?;
            }
        }
        Ok(())
    }
}

impl FileAccess {
    pub(super) fn has_path_rules(&self) -> bool {
        self.ctx.shared.rules_stamp().has_paths()
    }

    /// The [`Payer::path`] of a file that was reached through `path`, which may have symbolic links.
    pub(super) async fn path_rule(&self, path: &[u8], file: &BfsHandle) -> u32 {
        let mut real = self.ctx.bfs.path_of(file).await.ok().flatten();
        if real.is_none()
            && let Ok(Some((directory, [_, ..]))) = bb_bfs::anchor::split(path)
        {
            // A temporary file has the rule of its directory.
            real = self.ctx.bfs.path_of(&directory).await.ok().flatten();
        }
        // The root has no path.
        let given = if is_anchored(path) { b"/" } else { path };
        self.ctx.shared.rules().locate(real.as_deref().unwrap_or(given))
    }

    pub(super) async fn rule_at(&self, request: &Request, op: &OpMode) -> u32 {
        match self.ctx.bfs.lookup(&request.credentials, &op.path, false).await {
            Ok(found) => self.path_rule(&op.path, &found.bfs_handle).await,
            Err(_) => 0,
        }
    }

    /// This node's kernel may not know the name of an open file, as after a failover.
    pub(super) async fn rule_of_open(&self, request: &Request, proof: &Reopen) -> u32 {
        if let Ok(Some(path)) = self.ctx.bfs.path_of(&proof.bfs_handle).await {
            return self.ctx.shared.rules().locate(&path);
        }
        let (fid, stamp) = (fid_of(&proof.bfs_handle), self.ctx.shared.rules_stamp().0);
        let query = FilePayer { fid: fid.into(), session: request.session, stamp };
        self.ctx.call_file(Kind::FilePayer, fid, &query).await.map_or(0, |found: Payer| found.path)
    }
}

/// Makes the verified caller pay for the syncs that a request to publish starts.
pub(super) fn charge_publishing(incoming: &Incoming, request: &mut Request) {
    let op = match &mut request.op {
        Some(NamespaceOp::At(at)) => &mut at.op,
        op => op,
    };
    if let Some(NamespaceOp::Publish(publish)) = op {
        publish.payer = Some(Payer { uid: request.credentials.uid, ..payer_of(incoming) });
    }
}

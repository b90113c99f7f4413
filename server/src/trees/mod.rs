//! Starts, refreshes and ends trees. Any node's first shard serves these requests. See decision 56.
//!
//! | module | purpose |
//! |---|---|
//! | `roots` | resolves a root and its ancestors, and checks the caller's rights |
//! | `listing` | finds trees for a user, and hides the paths that the user may not see |
//! | `following` | follows the root of a write-back tree after a direct move |
//! | `moves` | follows the root of a cached tree after a rename |
//! | `scratch` | starts and lists scratch directories |
//! | `stages` | takes a tree through its states, with a barrier on all primaries between them |

mod following;
mod listing;
mod moves;
mod roots;
mod scratch;
mod stages;

use std::rc::Rc;

use bb_cluster::{Admission, Command, Keep, SCRATCH_MAX, Shares, TREES_MAX, Tree, TreeChange};
use bb_context::authorize::effective_credentials;
use bb_files::FileContext;
use bb_membership::Membership;
use bb_namespace::write_back::WriteBack;
use bb_proto::meta::{decode, encode};
use bb_proto::scratch::ScratchStart;
use bb_proto::tree::{
    SCRATCH_IDS_MAX, TreeAction, TreeBarrier, TreeMode, TreeReply, TreeRequest, TreeState,
};
use bb_proto::{Code, Failure};
use bb_transport::{Incoming, Peer, Response};

use crate::rule_path::normalized;

/// Changes the registry of trees. All its state is in the annex, so any node can continue the work
/// of another.
#[derive(Clone)]
pub(crate) struct TreeRegistry {
    ctx: FileContext,
    membership: Rc<Membership>,
    write_back: Rc<WriteBack>,
}

impl TreeRegistry {
    pub(crate) const fn new(
        ctx: FileContext,
        membership: Rc<Membership>,
        write_back: Rc<WriteBack>,
    ) -> Self {
        Self { ctx, membership, write_back }
    }

    /// Handles `Kind::Tree`.
    pub(crate) async fn serve(self, request: &Incoming) -> Result<Response, Failure> {
        let reply = match self.perform(decode(&request.body)?, &request.peer).await {
            Err(failure) if failure.kind() == Code::Errno => {
                TreeReply { errno: failure.errno, refusal: failure.detail, ..TreeReply::default() }
            }
            Err(failure) if matches!(failure.kind(), Code::NotLeader | Code::BfsUnavailable) => {
                return Err(Failure::new(Code::Busy, failure.to_string()));
            }
            reply => reply?,
        };
        Ok(Response::body(encode(&reply)))
    }

    async fn perform(&self, request: TreeRequest, peer: &Peer) -> Result<TreeReply, Failure> {
        let unknown = || Failure::new(Code::Unsupported, "unknown action on a tree");
        let action = request.action.ok_or_else(unknown)?;
        let caller = effective_credentials(&self.ctx.shared, request.credentials, peer).await?;
        let cause = format!("requested by user {} on host {}", caller.uid, peer.host);
        // Every client lists the trees, which must not load the Raft leader. The barriers keep a
        // primary's annex current.
        let shared = &self.ctx.shared;
        let is_current = shared.lease.is_valid(shared.map().epoch)
            && shared.map().partitions.iter().any(|entry| entry.primary == shared.node.0);
        if !matches!(action, TreeAction::List(()) | TreeAction::Moved(())) {
            self.membership.catch_up().await?;
        } else if !is_current {
            return Err(Failure::new(Code::Busy, "this node serves no partition"));
        }
        if let TreeAction::Find(path)
        | TreeAction::Cache(path)
        | TreeAction::WriteBack(path)
        | TreeAction::Scratch(ScratchStart { path, .. }) = &action
        {
            let annex = shared.annex();
            let path = normalized(path)?;
            self.follow_roots(
                annex.trees_above(&path).filter(|tree| tree.scratch().is_some()).collect(),
            )
            .await;
        }
        let (annex, mut reply) = (self.ctx.shared.annex(), TreeReply::default());
        match action {
            TreeAction::List(()) => {
                let named =
                    request.scratch.iter().take(SCRATCH_IDS_MAX).filter_map(|id| annex.tree(*id));
                let trees =
                    annex.listed_trees().chain(named.filter(|tree| tree.scratch().is_some()));
                reply.trees = self.describe(trees, request.from, &caller, peer).await?;
            }
            TreeAction::Moved(()) => {
                reply.trees = self
                    .describe(&self.follow_roots(Vec::new()).await, None, &caller, peer)
                    .await?;
            }
            TreeAction::Get(id) => match annex.tree(id) {
                Some(tree) => reply.trees = self.describe([tree], None, &caller, peer).await?,
                None => self.barrier(TreeBarrier::default()).await?,
            },
            TreeAction::Find(path) => reply = self.find(&path, &caller, peer).await?,
            TreeAction::Cache(path) => {
                let new = self.new_tree(&caller, &path, TreeMode::Cached).await?;
                reply.trees.push(self.start(new, &cause).await?.info());
            }
            TreeAction::WriteBack(path) => {
                let new = self.new_tree(&caller, &path, TreeMode::WriteBack).await?;
                reply.trees.push(self.start(new, &cause).await?.info());
            }
            TreeAction::Scratch(start) => {
                reply.trees.push(self.start_scratch(&caller, &start, &cause).await?.info());
            }
            TreeAction::ListScratch(after) => {
                reply.trees = self.list_scratch(after, &caller, peer).await?;
            }
            TreeAction::Retire(id) | TreeAction::Abandon(id) | TreeAction::Discard(id) => {
                if let Some(tree) = annex.tree(id) {
                    self.check_control(tree, &caller, peer).await?;
                    // No command that saves a tree's files may discard them, and the reverse.
                    if tree.scratch().is_some() != (action == TreeAction::Discard(id)) {
                        let why =
                            format!("it is a {}; end it with {}", tree.kind(), tree.off_command());
                        return Err(Failure::errno(libc::EINVAL, why));
                    }
                    self.retire(id, action != TreeAction::Retire(id), &cause).await?;
                }
            }
            TreeAction::Refresh(id) => {
                if let Some(tree) = annex.tree(id) {
                    self.check_control(tree, &caller, peer).await?;
                    self.refresh(tree).await?;
                }
            }
            TreeAction::End(id) => {
                if let Some(tree) = annex.tree(id) {
                    self.check_control(tree, &caller, peer).await?;
                    if tree.write_back.is_some() {
                        let why = "a write-back tree needs a client of a newer release";
                        return Err(Failure::errno(libc::EOPNOTSUPP, why));
                    }
                    self.end(id, &cause).await?;
                }
            }
        }
        Ok(reply)
    }

    /// Makes a kept directory a cached tree that ends with the keep, unless it is a tree already.
    pub(crate) async fn start_for_keep(&self, keep: &Keep) -> Result<(), Failure> {
        let tree = self.new_tree(&keep.user, &keep.path, TreeMode::Cached).await?;
        let tree = Tree { is_for_keep: true, ..tree };
        self.start(tree, "its owner keeps the directory").await.map(drop)
    }

    /// Completes the end of the tree that a keep had started. After a failure, the Raft leader does.
    pub(crate) async fn finish_for_keep(&self, keep: &Keep) {
        let annex = self.ctx.shared.annex();
        let is_due = |tree: &&Tree| keep.has_started(tree) && tree.state() == TreeState::Ending;
        if let Some(tree) = annex.listed_trees().find(is_due)
            && let Err(failure) = self.advance(tree).await
        {
            tracing::debug!(tree = tree.label(), %failure, "cannot end the tree of a keep");
        }
    }

    async fn start(&self, new: Tree, cause: &str) -> Result<Tree, Failure> {
        let entered = || self.ctx.shared.annex().trees_at(&new.path).next().cloned();
        if let Some(old) =
            entered().filter(|t| t.fids != new.fids || t.state() == TreeState::Ending)
        {
            if old.write_back.is_some() {
                let why = format!(
                    "the {} there is ending or was replaced; run {} first",
                    old.kind(),
                    old.off_command()
                );
                return Err(Failure::errno(libc::EBUSY, why));
            }
            self.end(old.id, roots::REPLACED).await?;
        }
        if let Some(details) = new.write_back.as_ref().filter(|_| entered().is_none())
            && self.ctx.shared.annex().tree_of(&new.path).is_none()
        {
            self.write_back.check_root(&details.root, new.path == b"/").await?;
        }
        if new.write_back.is_some() {
            self.enable_format_16().await?;
        }
        self.enter(&new, cause).await?;
        if let Some(tree) = entered() {
            self.advance(&tree).await?;
        }
        entered().filter(Tree::is_active).ok_or_else(|| {
            Failure::errno(libc::ECANCELED, "the tree was moved or turned off while it started")
        })
    }

    /// Enters a tree in the registry, within its user's limits.
    async fn enter(&self, new: &Tree, cause: &str) -> Result<(), Failure> {
        let uid = if self.ctx.bfs.is_single_user() { 0 } else { new.uid };
        let admit = |count_max, space| {
            let count = Shares::of_table(count_max, uid);
            TreeChange::Admit(Admission { tree: new.clone(), count, space })
        };
        let change = if let Some(settings) = new.scratch() {
            admit(SCRATCH_MAX, self.space_for_scratch(new, settings).await?)
        } else if self.ctx.shared.annex().has_format_24() {
            admit(TREES_MAX, Shares::default())
        } else {
            TreeChange::Start(new.clone())
        };
        self.membership.change_annex(&Command::tree(change).because(cause)).await
    }

    async fn refresh(&self, tree: &Tree) -> Result<(), Failure> {
        self.forget(tree.id).await?;
        if self.is_in_place(tree).await? {
            return Ok(());
        }
        let why = format!("{}; run `bbctl tree cached` or `bbctl tree off`", roots::REPLACED);
        Err(Failure::errno(libc::ESTALE, why))
    }
}

//! Keeps the list of trees current. Session replies carry its digest, so a cluster without trees
//! costs no request. Scratch directories are too many for that list. A client adds those in which
//! its operations have run.

use std::cell::Cell;
use std::collections::VecDeque;
use std::time::Duration;

use bb_proto::tree::{
    SCRATCH_IDS_MAX, TreeAction, TreeInfo, TreeMode, TreeReply, TreeRequest, TreeState, digest,
};
use bb_proto::{Kind, meta};
use bb_runtime::Instant;

use super::routes::{Tree, components};
use super::store::Store;
use super::{State, TreeClient};

/// How long a call waits for the list, and the pause before another attempt.
const LIST_TIME: Duration = Duration::from_secs(1);
/// No digest shows that a scratch directory has ended or moved, so the list is fetched this often.
const SCRATCH_TIME: Duration = Duration::from_secs(10);

/// The scratch directories that the clients of a cache have used.
#[derive(Default)]
pub struct UsedScratch {
    /// The latest is last.
    ids: VecDeque<u64>,
    /// When the list is next fetched for them.
    due: Instant,
}

impl UsedScratch {
    fn add(&mut self, id: u64, now: Instant) {
        if self.ids.contains(&id) {
            return;
        }
        // A host that takes turns among more of them must not fetch the list for each call.
        if self.ids.len() == SCRATCH_IDS_MAX {
            self.ids.pop_front();
            self.due = self.due.min(now + LIST_TIME);
        } else {
            self.due = now;
        }
        self.ids.push_back(id);
    }

    fn is_due(&self, now: Instant) -> bool {
        !self.ids.is_empty() && now >= self.due
    }
}

#[derive(Default)]
pub struct Discovery {
    /// The digest of the list that this client has last fetched.
    listed: Cell<u64>,
    /// The digest that last caused a fetch, and when it may cause another.
    attempt: Cell<(u64, Instant)>,
    /// The scratch directory that this client has last added to its cache.
    added: Cell<u64>,
}

impl Discovery {
    pub fn reset(&self) {
        self.listed.take();
        self.attempt.take();
        self.added.take();
    }
}

impl State {
    pub(super) fn set_trees(&mut self, trees: &[TreeInfo]) {
        let convert = |info: &TreeInfo| Tree {
            id: info.id,
            is_write_back: info.mode() == TreeMode::WriteBack,
            is_scratch: info.scratch.is_some(),
            names: components(&info.path).map(<[u8]>::to_vec).collect(),
            fids: info.fids.iter().map(|fid| (*fid).into()).collect(),
        };
        let is_complete = |tree: &Tree| tree.fids.len() == tree.names.len() + 1;
        self.trees = trees.iter().map(convert).filter(is_complete).collect();
        // A change in flight must find the keys that it holds.
        self.leases.retain(|id, lease| {
            lease.holder.is_some()
                || lease.own.has_changes()
                || trees.iter().any(|tree| tree.id == *id)
        });
        if trees.is_empty() {
            self.store = Store::new(self.store.bytes_max());
        }
    }
}

impl TreeClient {
    /// False if no call needs to consult the cache.
    pub(crate) fn may_have_trees(&self) -> bool {
        self.session.trees.get() != 0
            || self.session.scratch_tree.get() != 0
            || self.discovery.listed.get() != 0
            || !self.cache.borrow().lock().trees.is_empty()
    }

    /// Fetches the list if it may have changed.
    pub(super) async fn discover_trees(&self) {
        let Discovery { listed, attempt, .. } = &self.discovery;
        let wanted = self.session.trees.get();
        let (attempted, retry_at) = attempt.get();
        let has_changed =
            wanted != listed.get() && (wanted != attempted || self.rpc.rt().now() >= retry_at);
        if !(self.is_scratch_due() || has_changed) || self.cache().lock().store.bytes_max() == 0 {
            return;
        }
        attempt.set((wanted, self.rpc.rt().now() + 2 * LIST_TIME));
        Box::pin(self.fetch_trees()).await;
    }

    fn is_scratch_due(&self) -> bool {
        let used = self.session.scratch_tree.get();
        if used == 0 {
            return false;
        }
        let now = self.rpc.rt().cached_now();
        let cache = self.cache();
        let scratch = &mut cache.lock().scratch;
        if self.discovery.added.replace(used) != used {
            scratch.add(used, now);
        }
        scratch.is_due(now)
    }

    async fn fetch_trees(&self) {
        let cache = self.cache();
        let asked: Vec<u64> = cache.lock().scratch.ids.iter().copied().collect();
        cache.lock().scratch.due = self.rpc.rt().now() + SCRATCH_TIME;
        let fetch = self.rpc.rt().timeout(LIST_TIME, self.active_trees(asked.clone()));
        let Ok(Some(trees)) = fetch.await else { return };
        let listed = trees.iter().filter(|tree| tree.scratch.is_none());
        let revisions = listed.map(|tree| bb_proto::tree::revision(tree.id, tree.moved_at));
        self.discovery.listed.set(digest(revisions));
        let mut state = cache.lock();
        // Another client of the cache may have fetched a later list meanwhile.
        if state.scratch.ids.iter().any(|id| !asked.contains(id)) {
            state.scratch.due = state.scratch.due.min(self.rpc.rt().now() + LIST_TIME);
        }
        state
            .scratch
            .ids
            .retain(|id| !asked.contains(id) || trees.iter().any(|tree| tree.id == *id));
        state.set_trees(&trees);
    }

    async fn active_trees(&self, scratch: Vec<u64>) -> Option<Vec<TreeInfo>> {
        let credentials = self.session.identity.credentials(&self.options.credentials);
        let action = Some(TreeAction::List(()));
        let request = TreeRequest { credentials, action, from: None, scratch };
        // The client is connected to this server already, and has the digest from it.
        let (map, (node, _)) = (self.rpc.map(), self.rpc.process_of(self.session.partition())?);
        let call = self.rpc.call_node(&map.node(node)?.address, Kind::Tree, meta::encode(&request));
        let mut trees = meta::decode::<TreeReply>(&call.await.ok()?.body).ok()?.trees;
        trees.retain(|tree| tree.state() == TreeState::Active);
        Some(trees)
    }
}

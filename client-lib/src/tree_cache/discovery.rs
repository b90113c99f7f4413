//! Keeps the list of trees current. Session replies carry its digest, so a cluster without trees
//! costs no request.

use std::cell::Cell;
use std::time::Duration;

use bb_proto::tree::{TreeAction, TreeInfo, TreeMode, TreeReply, TreeRequest, TreeState, digest};
use bb_proto::{Kind, meta};
use bb_runtime::Instant;

use super::routes::{Tree, components};
use super::store::Store;
use super::{State, TreeClient};

/// How long a call waits for the list, and the pause before another attempt.
const LIST_TIME: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct Discovery {
    /// The digest of the list that this client has last fetched.
    listed: Cell<u64>,
    /// The digest that last caused a fetch, and when it may cause another.
    attempt: Cell<(u64, Instant)>,
}

impl Discovery {
    pub fn reset(&self) {
        self.listed.take();
        self.attempt.take();
    }
}

impl State {
    pub(super) fn set_trees(&mut self, trees: &[TreeInfo]) {
        let convert = |info: &TreeInfo| Tree {
            id: info.id,
            is_write_back: info.mode() == TreeMode::WriteBack,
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
            || self.discovery.listed.get() != 0
            || !self.cache.borrow().lock().trees.is_empty()
    }

    /// Fetches the list if it has changed.
    pub(super) async fn discover_trees(&self) {
        let (Discovery { listed, attempt }, wanted) = (&self.discovery, self.session.trees.get());
        let (attempted, retry_at) = attempt.get();
        if wanted == listed.get()
            || wanted == attempted && self.rpc.rt().now() < retry_at
            || self.cache().lock().store.bytes_max() == 0
        {
            return;
        }
        attempt.set((wanted, self.rpc.rt().now() + 2 * LIST_TIME));
        let fetch = Box::pin(self.rpc.rt().timeout(LIST_TIME, self.active_trees()));
        if let Ok(Some(trees)) = fetch.await {
            listed.set(digest(
                trees.iter().map(|tree| bb_proto::tree::revision(tree.id, tree.moved_at)),
            ));
            self.cache().lock().set_trees(&trees);
        }
    }

    async fn active_trees(&self) -> Option<Vec<TreeInfo>> {
        let credentials = self.session.identity.credentials(&self.options.credentials);
        let request = TreeRequest { credentials, action: Some(TreeAction::List(())), from: None };
        // The client is connected to this server already, and has the digest from it.
        let (map, (node, _)) = (self.rpc.map(), self.rpc.process_of(self.session.partition())?);
        let call = self.rpc.call_node(&map.node(node)?.address, Kind::Tree, meta::encode(&request));
        let mut trees = meta::decode::<TreeReply>(&call.await.ok()?.body).ok()?.trees;
        trees.retain(|tree| tree.state() == TreeState::Active);
        Some(trees)
    }
}

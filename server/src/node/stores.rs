//! The block stores of a node. The set changes when a device is added, fails or is removed.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bb_blockstore::BlockStore;
use bb_proto::DeviceId;

/// A store that a caller keeps across an await may be closed meanwhile. Its requests then fail, and
/// its device stays open until the caller drops it.
pub(super) struct Stores(RefCell<BTreeMap<DeviceId, Rc<BlockStore>>>);

impl Stores {
    pub(super) const fn new(stores: BTreeMap<DeviceId, Rc<BlockStore>>) -> Self {
        Self(RefCell::new(stores))
    }

    pub(super) fn get(&self, id: &DeviceId) -> Option<Rc<BlockStore>> {
        self.0.borrow().get(id).cloned()
    }

    /// The current stores, in the order of their ids.
    pub(super) fn values(&self) -> impl Iterator<Item = Rc<BlockStore>> + use<> {
        self.0.borrow().values().cloned().collect::<Vec<_>>().into_iter()
    }

    pub(super) fn insert(&self, store: Rc<BlockStore>) {
        self.0.borrow_mut().insert(store.superblock().device, store);
    }

    pub(super) fn remove(&self, id: DeviceId) {
        self.0.borrow_mut().remove(&id);
    }
}

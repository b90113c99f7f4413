//! The table of the files that are open, or that have commits in doubt.

use std::cell::{Ref, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use bb_proto::Fid;

use super::evicted_inodes::{EvictedInodes, RequestGuard};
use super::inode::Inode;
use crate::accounting::payers::Payers;

/// The inodes of one client, by file id.
pub(crate) struct InodeTable {
    payers: Rc<Payers>,
    inodes: RefCell<BTreeMap<Fid, Rc<Inode>>>,
    evicted: EvictedInodes,
}

impl InodeTable {
    pub fn new(payers: &Rc<Payers>) -> Self {
        Self {
            payers: payers.clone(),
            inodes: RefCell::default(),
            evicted: EvictedInodes::default(),
        }
    }

    /// The inodes. The result must not be held across an await.
    pub fn borrow(&self) -> Ref<'_, BTreeMap<Fid, Rc<Inode>>> {
        self.inodes.borrow()
    }

    /// The inodes that are wanted, in the order of their ids.
    pub fn select(&self, is_wanted: impl Fn(&Inode) -> bool) -> Vec<Rc<Inode>> {
        self.inodes.borrow().values().filter(|inode| is_wanted(inode)).cloned().collect()
    }

    pub fn get_or_insert(&self, fid: Fid, make: impl FnOnce() -> Rc<Inode>) -> Rc<Inode> {
        let inode = self.inodes.borrow_mut().entry(fid).or_insert_with(make).clone();
        debug_assert_eq!(inode.fid, fid, "an inode is entered under its own id");
        inode
    }

    /// Registers a stat or an open. The guard tells whether its file was evicted meanwhile.
    pub fn begin_request(&self) -> RequestGuard<'_> {
        self.evicted.begin_request()
    }

    /// Files with bytes that the cluster has not acknowledged.
    pub fn dirty_files(&self) -> Vec<Fid> {
        let inodes = self.inodes.borrow();
        inodes.values().filter(|inode| inode.is_dirty()).map(|inode| inode.fid).collect()
    }

    /// Evicts the inode if the file is no longer open. An inode with in-doubt commits stays,
    /// because later commits must wait for them. Its error is cleared, because it has been
    /// reported.
    pub fn evict_if_unused(&self, inode: &Rc<Inode>) {
        if !inode.opens.borrow().is_empty() {
            return;
        }
        *inode.error.borrow_mut() = None;
        let mut inodes = self.inodes.borrow_mut();
        let is_this = inodes.get(&inode.fid).is_some_and(|other| Rc::ptr_eq(other, inode));
        if is_this && inode.groups.borrow().is_empty() {
            inodes.remove(&inode.fid);
            self.payers.forget(inode.fid);
            self.evicted.record(inode.fid);
        }
    }
}

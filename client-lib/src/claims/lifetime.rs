//! The claim that an open brings, and the claims that a close or an exit ends. Neither costs a
//! request of its own.

use std::rc::Rc;
use std::time::Duration;

use bb_proto::Capability;
use bb_proto::meta::{FileHandle, WHOLE_FILE};
use bb_runtime::Instant;
use futures_util::future::join_all;

use super::Holders;
use super::holder::{Holder, Phase};
use crate::file::inode::{Inode, InodeOpen};

/// How long an exiting program waits for the release of its claims.
const EXIT_WAIT_MAX: Duration = Duration::from_secs(1);

/// The effect of one close on the file's claims.
pub(crate) struct Closing {
    /// The holder that ends with the close.
    holder: Option<Rc<Holder>>,
    /// False if a commit must not close the open, because it would end the wrong holder.
    pub may_close_by_commit: bool,
}

impl Closing {
    /// Stops the use of the claims if no other open needs them. The open is marked as closing.
    pub fn begin(inode: &Inode, opened: &InodeOpen) -> Self {
        let Some(holder) = inode.holder.borrow().clone() else {
            return Self { holder: None, may_close_by_commit: true };
        };
        let is_named = holder.id == opened.open_id.get();
        let mut claims = holder.claims.borrow_mut();
        let remaining = inode.coherent_open();
        // A holder that may write would make readers elsewhere fail if this client were stopped.
        let is_needed =
            remaining.as_ref().is_some_and(|open| open.claims_writes() || !claims.may_write);
        if claims.phase != Phase::Active || !opened.is_coherent || is_needed {
            return Self { holder: None, may_close_by_commit: !is_named };
        }
        match remaining {
            Some(_) => claims.pages.outdate(&WHOLE_FILE),
            None => claims.pages.clear(),
        }
        claims.phase = Phase::Closing;
        claims.close_gate();
        drop(claims);
        // The claims must not end before the size is known.
        let carries_size = inode.unacked_end.get() <= inode.dirty_end();
        Self { holder: Some(holder), may_close_by_commit: is_named && carries_size }
    }

    /// Waits until the pages of the remaining readers are gone, because their claims are about to end.
    pub async fn await_pages(&self, holders: &Rc<Holders>, inode: &Rc<Inode>) {
        if let Some(holder) = self.holder.as_ref().filter(|holder| holder.has_outdated_pages()) {
            holders.serve_holder(inode, holder);
            holder.await_dropped_pages().await;
        }
    }

    /// The id of the holder that the request should end, or 0.
    pub fn holder_id(&self) -> u64 {
        self.holder.as_ref().map_or(0, |holder| holder.id)
    }

    /// Completes the close. If it has failed, the holder ends when its data has an outcome.
    pub fn finish(self, holders: &Rc<Holders>, inode: &Rc<Inode>, has_ended: bool) {
        let Some(holder) = self.holder.filter(|holder| holder.phase() != Phase::Ended) else {
            return;
        };
        if has_ended {
            return holders.end_closed_holder(inode, &holder);
        }
        let mut claims = holder.claims.borrow_mut();
        if claims.phase == Phase::Closing {
            claims.phase = Phase::Draining;
        }
        drop(claims);
        holders.serve_holder(inode, &holder);
    }
}

impl Holders {
    fn end_closed_holder(&self, inode: &Inode, holder: &Rc<Holder>) {
        holder.end(inode);
        if holder.claims.borrow().asked_at.is_some() {
            // One of its requests may have arrived after the close.
            self.rpc.rt().spawn(self.send_last(holder.id, holder.capability.get()));
        }
    }

    /// Ends a holder that has only read, if no open needs it. Returns its id for the close, or 0.
    pub fn end_unused_reader(&self, inode: &Inode) -> u64 {
        let holder = inode.holder.borrow().clone().filter(|held| !held.claims.borrow().may_write);
        let Some(holder) = holder.filter(|_| inode.coherent_open().is_none()) else { return 0 };
        self.end_closed_holder(inode, &holder);
        holder.id
    }

    /// Takes the claim that the reply to `opened` has brought, if any.
    pub fn accept_claim(
        self: &Rc<Self>,
        inode: &Rc<Inode>,
        opened: &InodeOpen,
        handle: &FileHandle,
        sent_at: Instant,
    ) {
        if handle.claim_stamp == 0 {
            return;
        }
        let capability = Capability::from(&handle.capability);
        let present = inode.holder.borrow().clone();
        if let Some(present) = present {
            let claims = present.claims.borrow();
            // The file had no writer, so the close of one within its term has been served.
            let is_closed = claims.phase == Phase::Closing
                && claims.pages.is_empty()
                && self.rpc.rt().now() < claims.valid_until;
            drop(claims);
            if !is_closed {
                self.rpc.rt().spawn(self.send_last(handle.open_id, capability));
                return;
            }
            self.end_closed_holder(inode, &present);
        }
        let holder = Holder::new(handle.open_id, self.rpc.rt(), capability);
        let mut claims = holder.claims.borrow_mut();
        claims.stamp = handle.claim_stamp;
        claims.may_write = opened.claims_writes();
        if claims.may_write {
            claims.add_exclusive(WHOLE_FILE);
        } else {
            claims.read.insert(WHOLE_FILE);
        }
        claims.renew(sent_at, bb_proto::TruncateEpoch(0));
        drop(claims);
        // This makes the present epoch count as confirmed, if the term has not ended.
        holder.standing(inode.epoch.get());
        inode.holder.replace(Some(holder.clone()));
        if opened.claims_writes() {
            self.serve_holder_later(inode);
        } else {
            self.park(inode, &holder);
        }
    }

    /// Releases the claims of all files whose data is committed, for a program that exits or calls
    /// exec. The next writer would otherwise wait until they can be broken.
    pub async fn release_claims(&self) {
        let inodes = self.inodes.select(|inode| inode.holder.borrow().is_some());
        if inodes.is_empty() {
            return;
        }
        let release = |inode: Rc<Inode>| async move {
            // The claims stay if this fails.
            let _ = self.writer.send_sealed(&inode, inode.unacked_end.get()).await;
            let holder = inode.holder.borrow().clone();
            // The cache above the client ends with it.
            holder.iter().for_each(|holder| holder.claims.borrow_mut().pages.clear());
            if let Some(holder) = holder.filter(|held| held.claims.borrow().is_unneeded(&inode)) {
                holder.end(&inode);
                self.send_last(holder.id, holder.capability.get()).await;
            }
        };
        let _ =
            self.rpc.rt().timeout(EXIT_WAIT_MAX, join_all(inodes.into_iter().map(release))).await;
    }
}

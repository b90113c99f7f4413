//! Freeing blocks, either on request of their home partition or because they were never committed.
//!
//! A block's space is reused only after its free record is durable and its last reader has
//! finished. Otherwise a restart could bring back the old block on top of a new one. See invariant
//! 4 (block identity).

use std::collections::BTreeMap;
use std::rc::Rc;

use bb_commitlog::Class;
use bb_mutants::Mutant;
use bb_proto::Failure;
use futures_util::future::try_join_all;

use super::record::{KEYS_PER_RECORD, encode_free, free_bytes};
#[cfg(feature = "mutants")]
use super::table::EntryId;
use super::table::{BlockKey, BlockState};
use super::{BlockStore, State as StoreState};

impl BlockStore {
    /// Frees blocks. On success they stay freed after a restart. Unknown blocks count as already
    /// freed.
    ///
    /// # Errors
    /// `Busy` if some or all blocks were not freed and the caller should retry, or `DeviceFailed`.
    pub async fn handle_free(self: &Rc<Self>, keys: Vec<BlockKey>) -> Result<(), Failure> {
        self.free_all(keys, Class::Reclaim, KEYS_PER_RECORD).await
    }

    /// Frees blocks in batches of `batch_len`. Log space is reserved per batch.
    pub(super) async fn free_all(
        self: &Rc<Self>,
        keys: Vec<BlockKey>,
        class: Class,
        batch_len: usize,
    ) -> Result<(), Failure> {
        let store = self.clone();
        let task = self.env.rt.spawn(async move {
            for part in keys.chunks(batch_len) {
                store.free(part, class).await?;
            }
            Ok(())
        });
        task.await
            .unwrap_or_else(|_| Err(Failure::new(bb_proto::Code::Busy, "the server is stopping")))
    }

    async fn free(&self, keys: &[BlockKey], class: Class) -> Result<(), Failure> {
        self.wait_for_puts(keys).await?;
        #[cfg(feature = "mutants")]
        self.free_by_address(keys);
        let mut groups = by_page(&self.state.borrow(), keys);
        if groups.is_empty() {
            return Ok(());
        }
        let sizes = groups.values().map(|keys| free_bytes(keys.len())).collect();
        let mut reservation = self.admit(class, sizes).await?;
        let mut records = Vec::new();
        {
            let state = &mut *self.state.borrow_mut();
            for (page, keys) in &mut groups {
                // Some may have been freed during the wait.
                keys.retain(|key| is_freeable(state, *page, *key));
                let stream = self.stream(*page).id();
                let append = self.env.log.append(stream, &mut reservation, &encode_free(keys));
                records.push(append.map_err(|error| self.handle_log_error(&error))?.durable);
                for key in keys {
                    mark_freeing(state, *key);
                }
            }
        }
        if Mutant::GiveBlockTwice.is_active() {
            self.release_all(groups.values().flatten());
        }
        try_join_all(records).await.map_err(|error| self.fail_log(&error))?;
        self.release_all(groups.values().flatten());
        Ok(())
    }

    /// Implements [`Mutant::FreeByAddress`].
    #[cfg(feature = "mutants")]
    fn free_by_address(&self, keys: &[BlockKey]) {
        let state = &mut *self.state.borrow_mut();
        for key in keys.iter().filter(|_| Mutant::FreeByAddress.is_active()) {
            let Some(address) = state.freed_addresses.remove(key) else { continue };
            let page = state.table.page_of(address.chunk);
            let there = |id: &&EntryId| {
                let entry = state.table.get(**id);
                entry.address() == address && entry.state == BlockState::Live
            };
            if state.table.page_ids(page).iter().any(|id| there(&id)) {
                state.space.release(address);
            }
        }
    }

    /// Waits for pending puts of these blocks. A put of a block that its home has freed is a
    /// delayed retry, and must complete first.
    async fn wait_for_puts(&self, keys: &[BlockKey]) -> Result<(), Failure> {
        for key in keys {
            loop {
                self.check_alive()?;
                let settled = self.changed.notified();
                let pending = {
                    let state = self.state.borrow();
                    let found = state.table.find(*key);
                    found.is_some_and(|id| state.table.get(id).state == BlockState::Pending)
                };
                if !pending {
                    break;
                }
                settled.await;
            }
        }
        Ok(())
    }

    fn release_all<'a>(&self, keys: impl Iterator<Item = &'a BlockKey>) {
        let state = &mut *self.state.borrow_mut();
        for key in keys {
            release(state, *key);
        }
        self.changed.notify_all();
    }
}

/// Groups the freeable blocks by page, and thus by log stream.
fn by_page(state: &StoreState, keys: &[BlockKey]) -> BTreeMap<u32, Vec<BlockKey>> {
    let mut groups: BTreeMap<u32, Vec<BlockKey>> = BTreeMap::new();
    for key in keys {
        if let Some(id) = state.table.find(*key) {
            let page = state.table.page_of(state.table.get(id).chunk);
            if is_freeable(state, page, *key) {
                groups.entry(page).or_default().push(*key);
            }
        }
    }
    groups
}

/// A block that is already being freed is freed again, because this reply must also wait for a
/// durable record. A duplicate record is harmless.
fn is_freeable(state: &StoreState, page: u32, key: BlockKey) -> bool {
    let Some(id) = state.table.find(key) else { return false };
    let entry = state.table.get(id);
    state.table.page_of(entry.chunk) == page
        && matches!(entry.state, BlockState::Live | BlockState::Freeing)
}

fn mark_freeing(state: &mut StoreState, key: BlockKey) {
    if let Some(id) = state.table.find(key) {
        state.table.get_mut(id).state = BlockState::Freeing;
    }
}

/// Releases a block after its free record is durable. A concurrent free may already have done so.
fn release(state: &mut StoreState, key: BlockKey) {
    let Some(id) = state.table.find(key) else { return };
    let entry = state.table.get_mut(id);
    if entry.state != BlockState::Freeing {
        return;
    }
    let (slot, address, has_readers) = (entry.pg.slot, entry.address(), entry.pins > 0);
    entry.state = BlockState::Zombie;
    state.unconfirmed.remove(&(slot, id));
    state.table.unlink(id);
    state.clear_unreadable(key);
    #[cfg(feature = "mutants")]
    state.freed_addresses.insert(key, address);
    if !has_readers {
        state.table.remove(id);
    }
    if !has_readers || Mutant::FreeUnderReader.is_active() {
        state.space.release(address);
    }
}

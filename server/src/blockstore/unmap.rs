//! Discards (unmaps) free chunks on the device. This runs when the device is idle, when a large
//! share of it awaits discard, or on the operator's request.
//!
//! Only whole chunks are unmapped. They cannot be allocated until the unmap completes, so an unmap
//! never races with a write.

use std::rc::Weak;

use bb_runtime::Rt;

use super::BlockStore;

/// Chunks per request. Small enough that a client that needs the last space waits briefly.
const RUN_CHUNKS_MAX: u32 = 64;

pub(super) async fn run(store: Weak<BlockStore>, rt: Rt) {
    let mut seen = 0;
    while let Some(interval) = store.upgrade().map(|store| store.config.unmap_interval) {
        rt.sleep(interval).await;
        let Some(store) = store.upgrade() else { return };
        store.check_device();
        if store.problem().is_some() {
            return;
        }
        let operations = store.load.operations();
        let idle = operations == seen;
        seen = operations;
        store.unmap_while(idle).await;
    }
}

impl BlockStore {
    /// Requests that the next pass unmap all freed chunks, even if the device is busy.
    pub fn request_unmap(&self) {
        self.unmap_wanted.set(true);
    }

    async fn unmap_while(&self, idle: bool) {
        let before = self.load.operations();
        loop {
            // Any new operation ends the idle period.
            let still_idle = idle && self.load.operations() == before;
            if !still_idle && !self.unmap_wanted.get() && !self.backlog_is_large() {
                return;
            }
            if !self.unmap_some().await {
                self.unmap_wanted.set(false);
                return;
            }
        }
    }

    fn backlog_is_large(&self) -> bool {
        let state = self.state.borrow();
        let share = u64::from(self.config.unmap_permille);
        let limit = state.space.capacity_bytes() / 1000 * share;
        state.space.unmap_bytes() > 0 && state.space.unmap_bytes() >= limit
    }

    /// Unmaps one run of chunks. Returns false if there is none or the unmap fails.
    pub(super) async fn unmap_some(&self) -> bool {
        let Some(run) = self.state.borrow_mut().space.begin_unmap(RUN_CHUNKS_MAX) else {
            return false;
        };
        let (offset, len) = run.range();
        let result = self.dev.unmap(self.superblock.data_offset() + offset, len).await;
        self.state.borrow_mut().space.end_unmap(run);
        if let Err(error) = &result {
            // Unmap is only a hint, so the space stays usable.
            tracing::debug!(device = %self.dev.info().name, %error, "unmap failed");
        }
        result.is_ok()
    }
}

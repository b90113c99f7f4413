//! Takes a device out of service for good, while the node continues.

use bb_proto::{Code, Failure};

use super::table::{BLOCKS_PER_YIELD, BlockTable};
use super::{BlockStore, KeptTable};

impl Drop for BlockStore {
    /// A full device of 15 TB has 57 million blocks. Freeing them at once could cost the lease.
    fn drop(&mut self) {
        let table = &mut self.state.get_mut().table;
        if table.len() > BLOCKS_PER_YIELD {
            let table = std::mem::replace(table, BlockTable::new(0, 0));
            self.env.rt.spawn(table.drop_in_pieces(self.env.rt.clone()));
        }
    }
}

impl BlockStore {
    /// The reason if the device has failed. Unlike [`Self::problem`], it ignores a failed log.
    pub fn device_failure(&self) -> Option<String> {
        let failure = self.check_alive().err()?;
        (failure.kind() == Code::DeviceFailed).then_some(failure.detail)
    }

    /// Stops serving if the device holds no block, not even an uncommitted one. Returns false if it
    /// holds one. After true, no commit can depend on this device.
    pub fn stop_if_empty(&self) -> bool {
        let is_empty = self.state.borrow().table.len() == 0;
        if is_empty {
            self.stop_serving(&Failure::new(Code::DeviceFailed, "the device was removed"));
        }
        is_empty
    }

    /// Stops serving for good, and returns the block table. The device is released when the
    /// requests in flight have dropped the store.
    pub async fn close(&self) -> KeptTable {
        self.stop_serving(&Failure::new(Code::DeviceFailed, "the device is out of service"));
        let mut table = KeptTable::default();
        for page in 0..self.superblock.pages() {
            if let Some(snapshot) = self.snapshot(page) {
                table.pages.insert(page, snapshot);
                self.env.rt.yield_to_io().await;
            }
        }
        table
    }
}

//! Fills a store without payload, for `./x capacity`. No request reaches this code.

use bb_commitlog::Class;
use bb_proto::{Code, Failure};

use super::BlockStore;
use super::record::{encode_put, put_bytes};
use super::table::{BlockEntry, BlockKey, BlockState, CommitStatus, SizesLog2};

impl BlockStore {
    /// Allocates and logs new blocks as if they had been put and confirmed, but writes no data. The
    /// device must read as zeros.
    ///
    /// # Errors
    /// `NoSpace`, or `Busy` if the log is full or has failed.
    #[doc(hidden)]
    pub async fn prefill(
        &self,
        keys: &[BlockKey],
        block_log2: u8,
        chunk_log2: u8,
    ) -> Result<(), Failure> {
        let sizes = SizesLog2 { block: block_log2, chunk: chunk_log2 };
        let crc = bb_erasure::crc32c(&vec![0_u8; 1 << chunk_log2]);
        let crcs = vec![crc; 1 << (block_log2 - chunk_log2)];
        let mut reservation =
            self.admit(Class::Client, vec![put_bytes(crcs.len()); keys.len()]).await?;
        for key in keys {
            let state = &mut *self.state.borrow_mut();
            let address = state.space.allocate(block_log2, false);
            let address =
                address.ok_or_else(|| Failure::new(Code::NoSpace, "the device is full"))?;
            let mut entry = BlockEntry::new(*key, address, sizes, crcs.as_slice().into());
            (entry.state, entry.commit_status) = (BlockState::Live, CommitStatus::Confirmed);
            let stream = self.stream(state.table.page_of(address.chunk)).id();
            let append = self.env.log.append(stream, &mut reservation, &encode_put(&entry));
            entry.lsn = append.map_err(|error| self.handle_log_error(&error))?.lsn;
            state.data_in_flight_max = entry.lsn;
            state.table.insert(entry);
        }
        self.note_durable_data();
        Ok(())
    }
}

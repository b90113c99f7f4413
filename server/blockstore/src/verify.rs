//! Verifies a stored block against its checksums, for scrub and before a corruption report.

use bb_erasure::{crc32c, crc32c_chunks};
use bb_nvme::DeviceError;
use bb_proto::meta::encode;
use bb_proto::scrub::{Defect, VerifyBlock, VerifyBlockReply};
use bb_proto::{Code, Failure, GetBlockReply};
use bb_runtime::Buf;
use bb_transport::Response;

use super::BlockStore;
use super::table::{BlockKey, BlockState};

/// A block that matches the checksums that it was stored with.
pub(super) struct IntactBlock {
    bytes: Buf,
    chunk_log2: u8,
    /// The member checksum.
    crc: u32,
}

impl BlockStore {
    /// Compares a block with its checksums and with home's record. The read does not count as load,
    /// so that scrubbers do not yield to each other.
    pub(super) async fn handle_verify(
        &self,
        key: BlockKey,
        verify: &VerifyBlock,
    ) -> Result<Response, Failure> {
        let verdict = self.verify_block(key).await?.and_then(|block| {
            let found = (block.crc, block.bytes.len().ilog2(), u32::from(block.chunk_log2));
            let matches = found == (verify.crc, verify.block_log2, verify.chunk_log2);
            if matches { Ok(block.bytes) } else { Err(Defect::Mismatch) }
        });
        let reply = VerifyBlockReply {
            defect: verdict.as_ref().err().map(|defect| *defect as i32),
            busy: self.load.was_used_recently(self.env.rt.now()),
        };
        let payload = verdict.into_iter().filter(|_| verify.wants_payload).collect();
        Ok(Response { body: encode(&reply), payload })
    }

    /// Reads a whole block and verifies it. A defect must show in two reads, because an error of the
    /// path to the device, or a concurrent repair, can spoil one.
    ///
    /// # Errors
    /// `Busy` or `DeviceFailed`. Neither says anything about the block.
    pub(super) async fn verify_block(
        &self,
        key: BlockKey,
    ) -> Result<Result<IntactBlock, Defect>, Failure> {
        match self.read_and_verify(key).await? {
            Ok(block) => Ok(Ok(block)),
            Err(_) => self.read_and_verify(key).await,
        }
    }

    async fn read_and_verify(&self, key: BlockKey) -> Result<Result<IntactBlock, Defect>, Failure> {
        self.check_alive()?;
        let (id, offset, chunk_log2, chunk_crcs) = {
            let table = &self.state.borrow().table;
            let Some(id) = table.find(key) else { return Ok(Err(Defect::Absent)) };
            let entry = table.get(id);
            if entry.state != BlockState::Live {
                return Err(Failure::new(Code::Busy, "the block is being written or freed"));
            }
            let offset = self.offset_of(entry.address(), entry.block_log2);
            (id, offset, entry.chunk_log2, entry.crcs.as_slice().to_vec())
        };
        // Optional work takes only spare buffers. See invariant 14 (no deadlock when full).
        let pool = Some(&self.env.pool).filter(|pool| !pool.is_waited_for());
        let buf = pool.and_then(|pool| pool.try_alloc(chunk_crcs.len() << chunk_log2));
        let buf = buf.ok_or_else(|| Failure::new(Code::Busy, "no spare buffer is available"))?;
        let _pin = self.pin(id)?;
        let bytes = match self.dev.read(offset, buf).await {
            Ok(buf) => buf.freeze(),
            Err(error @ DeviceError::Failed(_)) => {
                return Err(self.fail_device("verifying a block", &error));
            }
            Err(_) => return Ok(Err(Defect::Unreadable)),
        };
        if !crc32c_chunks(&bytes, 1 << chunk_log2).eq(chunk_crcs.iter().copied()) {
            return Ok(Err(Defect::Checksum));
        }
        let crc = crc32c(&GetBlockReply { chunk_crcs }.encode());
        Ok(Ok(IntactBlock { bytes, chunk_log2, crc }))
    }
}

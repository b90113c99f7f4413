//! The checkpointer. It keeps the commit log short by repeatedly snapshotting the stream with the
//! oldest record, while the node serves.

use std::rc::Rc;
use std::time::Duration;

use bb_commitlog::{CheckpointSchedule, LogError, LogErrorKind, StreamId};
use bb_context::Stream;
use bb_proto::Code;

use super::Shard;

/// Polling interval. Even the smallest log takes at least this long to fill by half.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The rough size of a block's entry in a snapshot.
const BLOCK_ENTRY_BYTES: u64 = 64;

impl Shard {
    /// Writes the checkpoints that are due, until the node stops.
    pub(super) async fn run_checkpoints(self: Rc<Self>) {
        let mut schedule = CheckpointSchedule::default();
        loop {
            self.ctx.rt.sleep(POLL_INTERVAL).await;
            if self.stopping.get() {
                return;
            }
            while schedule.is_due(&self.ctx.log, || self.live_metadata_bytes()) {
                let Some((stream, _)) = self.ctx.log.oldest() else { break };
                match self.checkpoint(stream).await {
                    Ok(()) => {}
                    Err(error) if error.kind() == LogErrorKind::Caller => {
                        // Another snapshot of this stream is in progress.
                        self.ctx.rt.sleep(POLL_INTERVAL).await;
                    }
                    Err(error) => {
                        tracing::error!(%error, %stream, "cannot write a checkpoint");
                        self.ctx.rt.sleep(POLL_INTERVAL * 10).await;
                    }
                }
            }
        }
    }

    /// Falls when files are removed or purged.
    fn live_metadata_bytes(&self) -> u64 {
        let blocks: u64 = self.stores.values().map(|store| store.status().blocks).sum();
        self.partitions.metadata_bytes()
            + blocks * BLOCK_ENTRY_BYTES
            + self.failed_devices.table_bytes()
    }

    /// Snapshots every stream once, so that replay needs no earlier record.
    ///
    /// # Errors
    /// The log's error.
    pub async fn checkpoint_all(&self) -> Result<(), LogError> {
        let head = self.ctx.log.head();
        while let Some((stream, _)) = self.ctx.log.oldest().filter(|(_, start)| *start < head) {
            match self.checkpoint(stream).await {
                Err(LogError::CheckpointInProgress { .. }) => {
                    self.ctx.rt.sleep(POLL_INTERVAL).await;
                }
                result => result?,
            }
        }
        Ok(())
    }

    async fn checkpoint(&self, id: StreamId) -> Result<(), LogError> {
        let append = match Stream::from_id(id) {
            Some(Stream::Map) => match self.membership().checkpoint_raft_log() {
                Some(written) => return written.await,
                // The stream belongs to a former voter.
                None => self.ctx.log.retire(id)?,
            },
            Some(Stream::Node) => {
                self.ctx.log.checkpoint(id, self.membership().local().snapshot())?
            }
            Some(Stream::Blocks { device, page }) => match self.stores.get(&device) {
                Some(store) => store.checkpoint(page)?,
                None => match self.failed_devices.snapshot(device, page) {
                    Some(snapshot) => self.ctx.log.checkpoint(id, snapshot)?,
                    // The stream would pin the log's tail forever.
                    None => self.ctx.log.retire(id)?,
                },
            },
            Some(Stream::Partition(partition)) => {
                let done = self.partitions.checkpoint(partition).await;
                return done.map_err(|failure| match failure.kind() {
                    Code::Invalid => LogError::CheckpointInProgress { stream: id },
                    _ => LogError::Failed(failure.to_string()),
                });
            }
            None => return Err(LogError::UnknownStream { stream: id }),
        };
        append.durable.await
    }
}

//! Takes a replica's snapshot in pieces.
//!
//! The replica applies no record meanwhile, so all pieces come from one state. It still logs,
//! replicates and acknowledges records. They wait in the tail, which is added to the snapshot last.
//! Writes to a frozen primary therefore wait, but its reads and all other partitions do not.

use bb_proto::{Code, Failure};

use super::engine::Partition;
use crate::pieces::{Discarded, PieceLimits, Pieces, Source};
use crate::snapshot::SnapshotHead;
use crate::state::PartitionState;

/// Keeps a replica from applying records until it is dropped.
struct Frozen<'a> {
    partition: &'a Partition,
    pieces: Pieces,
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        let partition = self.partition;
        partition.freezes.update(|count| count.checked_sub(1).expect("each freeze is counted"));
        if !partition.is_discarded.get() {
            partition.advance();
        }
    }
}

impl Frozen<'_> {
    const fn check(&self) -> Result<(), Discarded> {
        if self.partition.is_discarded.get() { Err(Discarded) } else { Ok(()) }
    }
}

impl Source for Frozen<'_> {
    async fn piece<R>(
        &self,
        encode: impl FnOnce(&PartitionState) -> (R, usize),
    ) -> Result<R, Discarded> {
        self.check()?;
        let (result, items) = encode(&self.partition.state());
        self.pieces.count(items).await;
        Ok(result)
    }
}

impl Partition {
    /// Encodes the state and the tail, which together cover every appended record. Calls `submit`
    /// with them before anything more is appended or applied.
    pub(crate) async fn with_snapshot<R>(
        &self,
        limits: PieceLimits,
        submit: impl FnOnce(Vec<u8>) -> R,
    ) -> Result<R, Discarded> {
        self.freezes.set(self.freezes.get() + 1);
        let frozen = Frozen { partition: self, pieces: Pieces::new(&self.rt, limits) };
        let applied = self.tail.borrow().applied();
        let head = SnapshotHead::encode(&frozen, &frozen.pieces).await?;
        frozen.check()?;
        assert_eq!(self.state().applied(), applied, "the state changed during its snapshot");
        let snapshot =
            head.finish(self.tail.borrow().records().map(|logged| logged.record.as_slice()));
        Ok(submit(snapshot))
    }

    /// Writes a checkpoint and waits until the stream starts there.
    ///
    /// # Errors
    /// If the log fails. [`Code::Invalid`] if another snapshot of the stream is being written, or
    /// has replaced this replica.
    pub async fn checkpoint(&self, limits: PieceLimits) -> Result<(), Failure> {
        let submit = |snapshot| self.journal.checkpoint(self.id, snapshot);
        let discarded = |Discarded| Failure::new(Code::Invalid, "the replica was discarded");
        self.with_snapshot(limits, submit).await.map_err(discarded)??.await
    }
}

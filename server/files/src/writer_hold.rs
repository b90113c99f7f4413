//! Keeps a file unchanged between a lookup that opens it and the open(2) that follows. See
//! decision 72.

use std::time::Duration;

use bb_partition::Partition;
use bb_proto::Fid;
use bb_proto::meta::FileState;

use super::blocks::unsynced_bytes;
use super::opens::Open;
use super::service::FileService;

/// Most readers close their file long before the hold ends.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

impl FileService {
    /// Waits until no open holds off writers. The caller has registered its open, so no new hold
    /// begins.
    pub(super) async fn await_holds(&self, fid: Fid) {
        let rt = &self.ctx.rt;
        let holds = |open: &Open| {
            open.opener.is_some_and(|opener| rt.cached_now() < opener.holds_writers_until)
        };
        while self.opens.any(fid, holds) {
            rt.sleep(POLL_INTERVAL).await;
        }
    }

    /// The unsynced bytes of an open file, as a stat counts them.
    pub(super) async fn count_unsynced(&self, partition: &Partition, fid: Fid) -> u64 {
        let bytes = self.counts(partition, fid).await;
        let state = FileState { bytes, ..self.state_of(partition, fid) };
        unsynced_bytes(&state, state.size)
    }
}

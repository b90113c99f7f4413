//! The holders of former primaries. None of them may commit over bytes that another has got since.

use std::rc::Rc;
use std::time::Duration;

use bb_mutants::Mutant;
use bb_partition::Partition;
use bb_partition::file::record::FileRecord;
use bb_proto::meta::{ClaimRequest, Reclaim};
use bb_proto::{Failure, Fid, TruncateEpoch};

use super::{Claims, HolderId};
use crate::records::stale;

impl Claims {
    /// Starts to await the holders of a newly served partition, whose files `is_here` selects.
    pub(crate) fn begin_grace(&self, served: &Rc<Partition>, is_here: impl Fn(Fid) -> bool) {
        for fid in self.table.borrow_mut().take_overwritten(served.id()) {
            self.overwritten.note_overwritten(served, fid);
        }
        let state = served.state();
        let recorded = state.files.iter().map(|(fid, _)| fid);
        let now = self.ctx.rt.now();
        self.table.borrow_mut().begin_grace(served.id(), served.tenure(), is_here, recorded, now);
    }

    /// True if the request reclaims bytes that another holder may have written since.
    pub(super) fn is_reclaim_broken(
        &self,
        partition: &Partition,
        fid: Fid,
        request: &ClaimRequest,
    ) -> Result<bool, Failure> {
        let Some(reclaim) = &request.reclaim else { return Ok(false) };
        let record = self.records.live_record(partition, fid).ok_or_else(stale)?;
        let id = HolderId(request.holder);
        let table = self.table.borrow();
        if table.was_broken(fid, id) {
            return Ok(true);
        }
        let known = table.get(fid).and_then(|file| file.holders.get(&id));
        if known.is_some_and(|holder| holder.is_unbroken) || Mutant::ForgetFence.is_active() {
            return Ok(false);
        }
        // A fence does not name the holders that it stops, so it counts against every unknown one.
        // So does the eviction of a record, which may have had a fence.
        let epoch = TruncateEpoch(reclaim.epoch);
        Ok(record.may_be_fenced_after(epoch)
            || record.is_newer_than(epoch) && !self.is_untouched(partition, fid, &record, reclaim))
    }

    /// For a record that is newer than a holder's claims: true if the file has no change that the
    /// holder could undo.
    fn is_untouched(
        &self,
        partition: &Partition,
        fid: Fid,
        record: &FileRecord,
        reclaim: &Reclaim,
    ) -> bool {
        let is_empty = record.size == 0 && !record.was_truncated() && !reclaim.had_data;
        // The holder's open would have kept the old record for that long, so a crash has lost it
        // before it was durable. This primary has made the new one, and has granted nothing.
        let was_never_logged = Duration::from_millis(reclaim.silent_ms) < self.open_grace
            && !self.evictions.may_be_reclaimed(fid)
            && self.table.borrow().is_in_grace(partition.id(), fid, self.ctx.rt.now());
        is_empty || was_never_logged
    }
}

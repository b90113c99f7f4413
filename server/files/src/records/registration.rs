//! Enters a file's regions in its record, before their first commits.

use std::rc::Rc;

use bb_context::authorize::check_capability;
use bb_partition::Partition;
use bb_partition::file::record::RUN_REGIONS;
use bb_partition::file::{FileChange, has_run};
use bb_proto::meta::{FileRegions, FileState};
use bb_proto::{Capability, Code, Failure, RegionIndex, Rights};
use bb_transport::Peer;

use super::{Records, stale};

/// A registration waits for this many others of its file, which may make it unnecessary. A run is
/// registered by doubling. Ranks that write in different runs each need their own.
const REGISTRATION_WAITS_MAX: u32 = RUN_REGIONS.ilog2() + 1;

impl Records {
    /// Handles `FileRegions`.
    pub(crate) async fn register_regions(
        &self,
        partition: &Rc<Partition>,
        peer: &Peer,
        request: FileRegions,
    ) -> Result<FileState, Failure> {
        let capability = Capability::from(&request.capability);
        check_capability(&self.ctx.shared, &capability, Rights::WRITE, peer)?;
        let fid = capability.fid;
        self.check_quarantine(partition, fid)?;
        let record = self.record(partition, fid).ok_or_else(stale)?;
        if !has_run(request.run, record.region_log2) {
            // The commit to such a region fails with `EFBIG`. An error here would make a client that
            // does not know the limit discard the valid writes in the same group.
            return Ok(self.state(fid, &record));
        }
        if !(1..=RUN_REGIONS).contains(&request.regions) {
            return Err(Failure::new(
                Code::Invalid,
                "the region count of a run must be from 1 to 1,024",
            ));
        }
        let last = RegionIndex(request.run * RUN_REGIONS + request.regions - 1);
        // All ranks of a shared file ask for the same regions at about the same time.
        let mut record = record;
        let key = (partition.id(), fid);
        for _ in 0..REGISTRATION_WAITS_MAX {
            if record.is_registered(last) || !self.registrations.wait(key).await {
                break;
            }
            record = self.record(partition, fid).ok_or_else(stale)?;
        }
        if !record.is_registered(last) {
            let _in_flight = self.registrations.start(key);
            let register = FileChange::Register { run: request.run, regions: request.regions };
            self.change(partition, fid, register).await?;
        }
        let record = self.record(partition, fid).ok_or_else(stale)?;
        Ok(self.state(fid, &record))
    }
}

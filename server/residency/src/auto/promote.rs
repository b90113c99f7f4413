//! Auto-prestage: a read from the backing file system brings its region into the buffer.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bb_files::FileContext;
use bb_partition::region::mutation::RegionId;
use bb_proto::engine::{AutoOperation, AutoReply};
use bb_proto::meta::Residency;
use bb_proto::qos::Payer;
use bb_proto::{Failure, Kind};

use super::ClusterPressure;

/// The maximum number of regions that a shard promotes at a time. Further misses are ignored.
const PROMOTIONS_MAX: usize = 256;
/// Clients cache a fragment map for a second, so misses continue for that long after a promotion.
const COOL_DOWN: Duration = Duration::from_secs(1);

/// Starts the prestages of a shard's regions that readers have missed.
pub(crate) struct Promotions {
    ctx: FileContext,
    pressure: Rc<ClusterPressure>,
    /// The regions that are being promoted.
    regions: RefCell<BTreeSet<RegionId>>,
}

impl Promotions {
    pub(crate) fn new(ctx: FileContext, pressure: Rc<ClusterPressure>) -> Rc<Self> {
        Rc::new(Self { ctx, pressure, regions: RefCell::default() })
    }

    /// Starts the prestage of a region that a reader missed, if there is room.
    pub(crate) fn promote(self: &Rc<Self>, id: RegionId, reader: Payer) {
        let mut regions = self.regions.borrow_mut();
        if self.pressure.is_tight() || regions.len() >= PROMOTIONS_MAX || !regions.insert(id) {
            return;
        }
        let this = self.clone();
        self.ctx.rt.spawn(async move {
            let request = AutoOperation {
                fid: id.fid.into(),
                region: id.region.0,
                residency: Residency::Prestage.into(),
                payer: Some(reader),
                ..AutoOperation::default()
            };
            let result: Result<AutoReply, Failure> =
                this.ctx.call_file(Kind::AutoOperation, id.fid, &request).await;
            if let Err(failure) = result {
                tracing::debug!(fid = %id.fid, %failure, "auto-prestage failed");
            }
            this.ctx.rt.sleep(COOL_DOWN).await;
            let was_listed = this.regions.borrow_mut().remove(&id);
            assert!(was_listed, "one promotion of a region runs at a time");
        });
    }
}

//! Discards (unmaps) free chunks on the device. [`bb_context::unmap`] decides when.
//!
//! Only whole chunks are unmapped. They cannot be allocated until the unmap completes, so an unmap
//! never races with a write.

use std::rc::Rc;
use std::time::Duration;

use bb_cluster::Policy;
use bb_context::pacing::Limit;
use bb_context::unmap::{Space, Target};
use bb_nvme::DeviceError;
use bb_proto::unmap::UnmapStatus;
use bb_runtime::limiter::TokenBucket;

use super::{BlockStore, CHUNK_BYTES};

impl BlockStore {
    pub(super) fn start_unmap(self: &Rc<Self>) {
        let (rt, interval) = (&self.env.rt, self.config.unmap_interval);
        let bucket = TokenBucket::new(Duration::ZERO, self.env.shared.pacing().meter(Limit::Unmap));
        rt.spawn(self.unmapper.clone().run(rt.clone(), Rc::downgrade(self), interval, bucket));
    }

    /// Starts to unmap the freed chunks, even if the device is busy. `all` includes every empty
    /// chunk: a restart forgets which of them were not unmapped yet.
    pub fn request_unmap(&self, all: bool) {
        self.state.borrow_mut().space.requeue_unmap(all);
        self.unmapper.request(self);
    }

    /// The unmap counters.
    pub fn unmap_status(&self) -> UnmapStatus {
        let (device, name) = (Some(self.superblock.device.0), self.dev.info().name.clone());
        UnmapStatus { device, name, ..self.unmapper.status(self) }
    }
}

impl Target for BlockStore {
    fn policy(&self) -> Option<Policy> {
        self.check_device();
        self.problem().is_none().then(|| self.env.shared.map().policy())
    }

    fn activity(&self) -> u64 {
        self.load.operations()
    }

    fn space(&self) -> Space {
        let space = &self.state.borrow().space;
        Space {
            capacity: space.capacity_bytes(),
            modified: space.modified_bytes(),
            waiting: space.unmap_bytes(),
        }
    }

    async fn unmap(&self, bytes_max: u64, is_requested: bool) -> Result<u64, DeviceError> {
        // A hole costs the file its reserved space and its fast flushes (invariant 13).
        if self.dev.is_file() && !self.config.punch_holes && !is_requested {
            self.state.borrow_mut().space.defer_unmap();
            return Ok(0);
        }
        let chunks_max = u32::try_from(bytes_max / CHUNK_BYTES).unwrap_or(u32::MAX);
        let Some(run) = self.state.borrow_mut().space.begin_unmap(chunks_max) else {
            return Ok(0);
        };
        let (offset, len) = run.range();
        let result = self.dev.deallocate(self.superblock.data_offset() + offset, len).await;
        self.state.borrow_mut().space.end_unmap(run);
        result.map(|()| len)
    }
}

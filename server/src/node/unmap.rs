//! Unmaps the commit log, and serves the administrator's unmap request.

use std::rc::Rc;
use std::time::Duration;

use bb_blockstore::BlockStore;
use bb_cluster::Policy;
use bb_context::authorize::check_node_command;
use bb_context::unmap::{Space, Target};
use bb_nvme::DeviceError;
use bb_proto::Failure;
use bb_proto::meta::{decode, encode};
use bb_proto::unmap::{Unmap, UnmapReply, UnmapStatus};
use bb_transport::{Incoming, Response};

use super::Shard;

/// Ticks keep every log a little busy. A log counts as idle in an interval in which its head stays
/// within one step of this size.
const IDLE_STEP_BYTES: u64 = 1 << 20;
const IDLE_INTERVAL: Duration = Duration::from_secs(2);

impl Shard {
    /// A log in a file is never unmapped. The ring would fill each hole again within one lap. Every
    /// such commit would wait for the file system's journal (invariant 13), and would stop the
    /// server if other files had taken the space.
    fn skips_log(&self) -> bool {
        self.ctx.log.device().is_file()
    }

    pub(super) fn start_log_unmap(self: &Rc<Self>) {
        if !self.skips_log() {
            let (rt, bucket) = (&self.ctx.rt, self.ctx.shared.pacing().log_unmap.clone());
            rt.spawn(self.log_unmapper.clone().run(
                rt.clone(),
                Rc::downgrade(self),
                IDLE_INTERVAL,
                bucket,
            ));
        }
    }

    fn unmappable_stores(&self) -> Vec<Rc<BlockStore>> {
        self.stores.values().filter(|store| store.problem().is_none()).collect()
    }

    pub(super) async fn serve_unmap(&self, request: &Incoming) -> Result<Response, Failure> {
        let Unmap { start, all } = decode(&request.body)?;
        if start {
            let action = if all { "unmap all free space" } else { "unmap freed space" };
            check_node_command(&self.ctx.shared, &request.peer, action).await?;
            self.unmappable_stores().iter().for_each(|store| store.request_unmap(all));
            if !self.skips_log() {
                if all {
                    self.ctx.log.requeue_unmap();
                }
                self.log_unmapper.request(self);
            }
        }
        Ok(Response::body(encode(&self.unmap_status())))
    }

    pub(super) fn unmap_status(&self) -> UnmapReply {
        let name = self.ctx.log.device().info().name.clone();
        let log = UnmapStatus { name, skipped: self.skips_log(), ..self.log_unmapper.status(self) };
        let mut devices = vec![log];
        devices.extend(self.unmappable_stores().iter().map(|store| store.unmap_status()));
        UnmapReply { incarnation: self.ctx.shared.incarnation.0, devices }
    }
}

/// The node's commit log.
impl Target for Shard {
    fn policy(&self) -> Option<Policy> {
        (!self.stopping.get()).then(|| self.ctx.shared.map().policy())
    }

    fn activity(&self) -> u64 {
        self.ctx.log.head().0 / IDLE_STEP_BYTES
    }

    fn space(&self) -> Space {
        let log = &self.ctx.log;
        let capacity = log.usage().ring_bytes;
        Space { capacity, modified: log.modified_bytes(), waiting: log.unmap_bytes() }
    }

    async fn unmap(&self, bytes_max: u64, _: bool) -> Result<u64, DeviceError> {
        self.ctx.log.unmap_free(bytes_max).await
    }
}

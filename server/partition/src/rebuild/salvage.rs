//! Replaces a failed member with a spare that gets the block from `bbd salvage`.

use std::rc::Rc;

use bb_cluster::DeviceState;
use bb_proto::meta::decode;
use bb_proto::salvage::SalvageBlock;
use bb_proto::{Code, DeviceId, Failure, PgId};
use bb_runtime::Buf;
use bb_transport::{Incoming, Response};

use super::replace::{Outcome, Task};
use crate::redundancy::{Need, Reason};
use crate::{Partition, PartitionHost};

impl PartitionHost {
    pub(crate) async fn serve_salvage_block(
        self: Rc<Self>,
        partition: Rc<Partition>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        let bytes = request
            .payload
            .clone()
            .ok_or_else(|| Failure::new(Code::Invalid, "the request has no payload"))?;
        let request: SalvageBlock = decode(&request.body)?;
        let rt = self.env.rt.clone();
        // A separate task ends the assignment even if the caller is gone.
        let task = rt.spawn(async move { self.salvage_block(&partition, &request, bytes).await });
        task.await.map_err(|_| Failure::new(Code::Busy, "the server is stopping"))??;
        Ok(Response::default())
    }

    async fn salvage_block(
        &self,
        partition: &Rc<Partition>,
        request: &SalvageBlock,
        bytes: Buf,
    ) -> Result<(), Failure> {
        let pg = PgId::from(request.block.pg);
        let member = DeviceId(request.device);
        let index = u8::try_from(request.block.index).unwrap_or(u8::MAX);
        if partition.state().pgs.member(pg, index) != Some(member) {
            return Ok(());
        }
        if self
            .env
            .shared
            .map()
            .device(member)
            .is_none_or(|entry| entry.state() != DeviceState::Failed)
        {
            return Err(Failure::new(Code::Busy, "the device is not marked as failed"));
        }
        let devices = self.devices();
        let need = Need { index, reason: Reason::Failed };
        let Some(mut task) = Task::of(&devices, partition, pg, |_| Some(need)) else {
            return Ok(());
        };
        task.salvaged = Some(bytes);
        match self.run_task(&devices, &task).await {
            Outcome::Replaced { .. } => {
                self.rebuild.notices_wanted.notify_all();
                self.rebuild.mark_outdated();
                Ok(())
            }
            Outcome::NoSpace => Err(Failure::new(
                Code::NoSpace,
                "no device can take the block; add a device, or sync and purge files",
            )),
            Outcome::Unneeded | Outcome::Failed => {
                Err(Failure::new(Code::Busy, "no device has taken the block"))
            }
        }
    }
}

//! Moves an intact block at its member's request, for [rebalancing](bb_server::rebalance).

use std::rc::Rc;

use bb_proto::meta::{decode, encode};
use bb_proto::rebalance::{MoveBlock, MoveBlockReply};
use bb_proto::{Code, DeviceId, Failure, PgId};
use bb_transport::{Incoming, Response};

use super::replace::{Outcome, Task};
use crate::redundancy::{Group, Need, Reason};
use crate::{Partition, PartitionHost};

impl PartitionHost {
    pub(crate) async fn serve_move_block(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        let request: MoveBlock = decode(&request.body)?;
        let (this, partition) = (self.clone(), partition.clone());
        // A separate task ends the assignment even if the caller is gone.
        let task = self.env.rt.spawn(async move { this.move_block(&partition, request).await });
        let reply =
            task.await.map_err(|_| Failure::new(Code::Busy, "the server is stopping"))??;
        Ok(Response::body(encode(&reply)))
    }

    async fn move_block(
        &self,
        partition: &Rc<Partition>,
        request: MoveBlock,
    ) -> Result<MoveBlockReply, Failure> {
        let busy = |why: &str| Err(Failure::new(Code::Busy, why));
        if self.is_rebuilding() {
            return busy("the rebuild goes first");
        }
        let (pg, member) = (PgId::from(request.block.pg), DeviceId(request.device));
        let index = u8::try_from(request.block.index).unwrap_or(u8::MAX);
        if partition.state().pgs.member(pg, index) != Some(member) {
            return Ok(MoveBlockReply::default());
        }
        let (devices, map, mut targets) = (self.devices(), self.env.shared.map(), request.targets);
        let need = Need { index, reason: Reason::Rebalance };
        let task = Task::of(&devices, partition, pg, |group: &Group<'_>| {
            targets.retain(|target| {
                let device = DeviceId(target.device);
                group.is_spare(need, device) && map.slice_of(device) == map.slice_of(member)
            });
            (group.assess().missing == 0 && !targets.is_empty()).then_some(need)
        });
        let Some(task) = task else { return Ok(MoveBlockReply::default()) };
        // Readers with an old stub then miss at most one block.
        if partition.state().pgs.repair(pg).is_some() {
            return busy("the group's last move has not ended");
        }
        let outcome = self.run_task(&devices, &task.with_targets(targets)).await;
        self.rebuild.notices_wanted.notify_all();
        match outcome {
            Outcome::Replaced { busy, .. } => Ok(MoveBlockReply { moved: true, busy }),
            Outcome::Unneeded => busy("the group has changed"),
            Outcome::NoSpace | Outcome::Failed => busy("no target has taken the block"),
        }
    }
}

//! Tells a partition's next primary which files have holders, so that the others need no grace
//! period and no fence. If the list is lost, all files get both, as after a crash. A primary that is
//! in that period itself passes on only its rest, so that handovers in quick succession do not renew
//! it.

use std::time::Duration;

use bb_partition::Partition;
use bb_proto::meta::{CLAIM_RANGES_MAX, ClaimHandover, Done, decode, encode};
use bb_proto::{Code, ConfigNumber, Failure, Kind, NodeId, PartitionId, RegionIndex, ServiceClass};
use bb_transport::{CallError, Incoming, Outgoing, Response};

use super::Claims;

/// The partition serves no request meanwhile.
const SEND_TIMEOUT: Duration = Duration::from_millis(250);
/// The value of a [`Code::Busy`] failure that means: the successor is stopping, and has no list.
const SUCCESSOR_STOPS: u64 = 1;

/// A successor that is shutting down has refused a partition.
#[derive(Debug)]
pub struct SuccessorStops;

impl Claims {
    /// Sends the holders of a drained partition to `successor`. The partition grants no further
    /// claim in `config`, unless this fails.
    ///
    /// # Errors
    /// The successor has refused the partition, which should therefore stay here.
    pub async fn hand_over_claims(
        &self,
        partition: &Partition,
        config: ConfigNumber,
        successor: NodeId,
    ) -> Result<(), SuccessorStops> {
        let id = partition.id();
        let is_here = |fid| self.ctx.partition_of(fid, RegionIndex(0)) == id;
        let list = self.table.borrow().handover_of(id, config, is_here, self.ctx.rt.now());
        let Some(list) = list.filter(|list| list.holders.len() <= CLAIM_RANGES_MAX) else {
            return Ok(());
        };
        let Some(address) = self.ctx.shared.address_of(successor) else { return Ok(()) };
        let overwritten =
            self.overwritten.files().filter(|fid| is_here(*fid)).map(Into::into).collect();
        let body = encode(&ClaimHandover { overwritten, ..list });
        let request = Outgoing::new(Kind::ClaimHandover, ServiceClass::Client, SEND_TIMEOUT, body);
        match self.ctx.caller.call(&address, request.to(id.0, config.0)).await {
            Ok(_) => {}
            Err(CallError::Refused(failure, _))
                if failure.kind() == Code::Busy && failure.value == SUCCESSOR_STOPS =>
            {
                return Err(SuccessorStops);
            }
            Err(error) => {
                tracing::debug!(partition = id.0, %error, "failed to hand over the claims");
            }
        }
        Ok(())
    }

    /// Keeps the holders of a partition for the takeover that follows.
    ///
    /// # Errors
    /// The request is invalid, or this process is stopping.
    pub fn serve_claim_handover(&self, request: &Incoming) -> Result<Response, Failure> {
        let id = PartitionId(request.header.target);
        let handover: ClaimHandover = decode(&request.body)?;
        if self.ctx.shared.map().partition(id).is_none()
            || handover.holders.len() > CLAIM_RANGES_MAX
        {
            return Err(Failure::new(Code::Invalid, "an invalid handover of claims"));
        }
        if !self.ctx.shared.process_wide.handovers.accept(id, ConfigNumber(handover.config)) {
            // The sender will grant further claims, so an earlier copy of its list must not count.
            self.table.borrow_mut().forget_handover(id);
            let refusal = Failure::new(Code::Busy, "the server is shutting down");
            return Err(refusal.with_value(SUCCESSOR_STOPS));
        }
        self.table.borrow_mut().note_handover(id, handover);
        Ok(Response::body(encode(&Done {})))
    }
}

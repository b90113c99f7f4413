//! Serves the users' transfer queues (docs/users/transfers.md).
//!
//! The queues are [replicated](bb_partition::transfers). The movers' registrations and the
//! progress of running parts exist only in the primary's memory.
//!
//! | module | responsibility |
//! |---|---|
//! | `actions` | the requests |
//! | `tenure` | logs the steps; expiry and retention in the background |
//! | `scheduler` | the decisions, without I/O |
//! | `movers` | the live movers |

mod actions;
mod movers;
mod scheduler;
mod tenure;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use bb_context::Shared;
use bb_context::authorize;
use bb_partition::table::PartitionTable;
use bb_partition::{Partition, PartitionHost};
use bb_proto::meta::{decode, encode};
use bb_proto::transfer::{Action, Change, Handle, QueueReply, QueueRequest};
use bb_proto::{Code, Failure, PartitionId, partition_of_user};
use bb_runtime::Rt;
use bb_transport::{Incoming, Response};

use self::tenure::Tenure;

/// The queues of all replicas of a shard may take this part of its metadata budget. The unfinished
/// transfers of one partition may take half of that, within these bounds.
const BUDGET_DIVISOR: u64 = 4;
const PARTITION_BYTES_MIN: u64 = 2 << 20;
const PARTITION_BYTES_MAX: u64 = 64 << 20;

/// The transfer queues of one shard.
pub(crate) struct TransferService {
    rt: Rt,
    shared: Rc<Shared>,
    bytes_max: u64,
    tenures: RefCell<BTreeMap<PartitionId, Weak<Tenure>>>,
}

/// Whether an administrator may do this in another user's queue. Movers run a plan with the rights
/// of its owner, so no other user may choose what runs, or in which environment.
fn is_open_to_admins(action: Option<&Action>) -> bool {
    match action {
        None | Some(Action::List(_) | Action::Query(_)) => true,
        Some(Action::Change(change)) => {
            let Change { id, token, places, cancel, bandwidth, operations, .. } = *change;
            *change
                == Change { id, token, places, cancel, bandwidth, operations, ..Change::default() }
        }
        Some(_) => false,
    }
}

impl TransferService {
    pub(crate) fn new(rt: Rt, shared: Rc<Shared>, metadata_bytes_max: u64) -> Rc<Self> {
        let bytes_max = (metadata_bytes_max / BUDGET_DIVISOR).max(2 * PARTITION_BYTES_MIN);
        Rc::new(Self { rt, shared, bytes_max, tenures: RefCell::default() })
    }

    /// Takes over the queues of a partition whose primary this node has become.
    pub(crate) fn resume(&self, partition: &Rc<Partition>) {
        if !partition.state().transfers.is_empty() {
            self.tenure(partition);
        }
    }

    fn tenure(&self, partition: &Rc<Partition>) -> Rc<Tenure> {
        let mut tenures = self.tenures.borrow_mut();
        let known = tenures.get(&partition.id()).and_then(Weak::upgrade);
        known.filter(|tenure| tenure.is_current()).unwrap_or_else(|| {
            let bytes_max = (self.bytes_max / 2).min(PARTITION_BYTES_MAX);
            let new = Tenure::begin(&self.rt, partition, bytes_max);
            tenures.insert(partition.id(), Rc::downgrade(&new));
            new
        })
    }

    /// Handles `Kind::TransferQueue`.
    pub(crate) async fn serve(
        &self,
        host: &PartitionHost,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        let QueueRequest { uid, action } = decode(&request.body)?;
        let is_open = is_open_to_admins(action.as_ref());
        let verdict = authorize::check_queue(&self.shared, uid, is_open, &request.peer).await;
        if let Some(Action::Change(change)) = &action
            && request.peer.proven.is_some_and(|caller| caller.uid != uid)
        {
            let verb = if change.cancel { "cancel" } else { "change" };
            let command = format!("{verb} transfer {} of user {uid}", Handle(change.id));
            authorize::log_command(&request.peer, &command, &verdict);
        }
        verdict?;
        let partition = host.addressed(&request.header)?;
        if partition.id() != partition_of_user(uid, self.shared.map().partition_count()) {
            return Err(Failure::new(Code::Invalid, "the user's queue is in another partition"));
        }
        let tenure = self.tenure(&partition);
        let user = tenure.user(uid);
        // A retry must find its transfer, even if that has taken the last of the memory.
        let is_new = |id| user.with(|_, queue, _| queue.get(id).is_none());
        if matches!(&action, Some(Action::Submit(transfer)) if is_new(transfer.id)) {
            self.check_memory(host)?;
        }
        let reply = match action {
            Some(action) => user.act(action).await?,
            None => QueueReply::default(),
        };
        let policy = user.with(|_, queue, _| queue.policy()).into();
        let is_authenticated = self.shared.security().is_some();
        Ok(Response::body(encode(&QueueReply { policy, is_authenticated, ..reply })))
    }

    fn check_memory(&self, host: &PartitionHost) -> Result<(), Failure> {
        let bytes = |replica: &Rc<Partition>| replica.state().transfers.memory_bytes();
        if host.replicas().iter().map(bytes).sum::<u64>() < self.bytes_max {
            return Ok(());
        }
        Err(Failure::errno(libc::EDQUOT, "the server's memory for transfer queues is full"))
    }
}

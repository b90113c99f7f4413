//! Obtains the permission to commit in partitions that have former replicas. See invariant 29
//! (former replicas).

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use bb_cluster::{AnnexChange, Command, Outdate, Tenure};

use crate::env::Env;
use crate::follower::MapFollower;
use crate::propose::Proposer;

/// Keeps a command far below the maximum size of a log entry.
const TENURES_PER_COMMAND: usize = 1024;

/// The requests to outdate former replicas. One task runs while there is any.
pub(crate) struct Outdates {
    env: Rc<Env>,
    proposer: Rc<Proposer>,
    follower: Rc<MapFollower>,
    /// The tenures of this node that wait for the permission to commit.
    outdating: RefCell<BTreeSet<Tenure>>,
}

impl Outdates {
    pub(crate) fn new(env: Rc<Env>, proposer: Rc<Proposer>, follower: Rc<MapFollower>) -> Rc<Self> {
        Rc::new(Self { env, proposer, follower, outdating: RefCell::default() })
    }

    /// The requests that arrive during one command share the next.
    pub(crate) fn request(self: &Rc<Self>, tenure: Tenure) {
        let mut pending = self.outdating.borrow_mut();
        if pending.is_empty() {
            self.env.rt.spawn(self.clone().propose_outdates());
        }
        pending.insert(tenure);
    }

    /// Runs until the map has answered every request, or has ended its tenure.
    async fn propose_outdates(self: Rc<Self>) {
        loop {
            let tenures: Vec<Tenure> =
                self.outdating.borrow().iter().take(TENURES_PER_COMMAND).copied().collect();
            self.proposer.propose(Command::annex(AnnexChange::Outdate(Outdate { tenures }))).await;
            self.follower.fetch_map(None).await;
            let map = self.env.shared.map();
            let annex = self.env.shared.annex();
            let mut pending = self.outdating.borrow_mut();
            pending.retain(|tenure| {
                let entry = map.partition(bb_proto::PartitionId(tenure.partition));
                entry.is_some_and(|entry| entry.since == tenure.since)
                    && annex.former_replicas().exist_for(tenure.partition)
            });
            if pending.is_empty() || !self.env.lifecycle.is_running() {
                return;
            }
        }
    }
}

//! Holds back a primary's commits while its partition has former replicas. They lack every later
//! record, so the cluster must outdate them first. See invariant 29 (former replicas).

use bb_cluster::Tenure;

use super::engine::Partition;
use super::role::Phase;

/// Whether a replica may commit further records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Hold {
    /// It is no primary, or the partition has no former replicas.
    Free,
    /// It is a primary with former replicas, and has had no record to commit.
    Held,
    /// It has a record to commit, and has asked the cluster to outdate them.
    Asked,
}

impl Partition {
    /// Stops the commit point where it is. Call it before a dropped follower stops counting.
    pub(super) fn hold_commits(&self) {
        self.reported_commit.set(self.commit_point());
        self.hold.set(Hold::Held);
    }

    /// Lets the commit point move again. Call it after the role has followed the map.
    pub(super) fn release_commits(&self) {
        if self.hold.replace(Hold::Free) != Hold::Free {
            self.advance();
        }
    }

    /// Asks the cluster to outdate the former replicas, if a record waits. During a takeover's
    /// query, the other replicas may yet show that it is committed.
    pub(super) fn ask_for_release(&self) {
        let has_record = self.tail.borrow().end() > self.reported_commit.get();
        let since = self.tenure().filter(|_| has_record && self.phase() != Some(Phase::Querying));
        if let Some(since) = since {
            let tail = self.tail.borrow();
            let cause =
                tail.records().last().map(|last| crate::mutation_names::name_of(&last.mutation));
            tracing::debug!(partition = self.id.0, cause, "a record outdates the former replicas");
            self.hold.set(Hold::Asked);
            self.outbox.held_back(Tenure { partition: self.id.0, since });
        }
    }
}

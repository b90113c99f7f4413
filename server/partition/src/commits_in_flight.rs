//! Counts the commits that have passed the check of their members and are not applied yet.
//!
//! A risk query must wait for those that were checked under an older map. It would otherwise miss a
//! group that depends on a node that is down by now, and the node's ejection would lose the group.

use std::cell::Cell;

/// The commits in flight on one host.
#[derive(Default)]
pub(super) struct CommitsInFlight {
    /// The map epoch of the latest commit.
    epoch: Cell<u64>,
    /// Commits of that epoch.
    latest: Cell<u64>,
    /// Commits of earlier epochs.
    earlier: Cell<u64>,
}

/// Counts one commit until it is dropped.
pub(super) struct CommitInFlight<'a>(&'a CommitsInFlight, u64);

impl CommitsInFlight {
    /// Counts a commit whose members were checked under the map of `epoch`.
    pub(super) fn enter(&self, epoch: u64) -> CommitInFlight<'_> {
        if self.epoch.replace(epoch) != epoch {
            self.earlier.set(self.earlier.get() + self.latest.take());
        }
        self.latest.set(self.latest.get() + 1);
        CommitInFlight(self, epoch)
    }

    /// Whether a commit that was checked before `epoch` may be in flight.
    pub(super) fn any_before(&self, epoch: u64) -> bool {
        self.earlier.get() > 0 || self.epoch.get() < epoch && self.latest.get() > 0
    }
}

impl Drop for CommitInFlight<'_> {
    fn drop(&mut self) {
        let Self(all, epoch) = self;
        let count = if *epoch == all.epoch.get() { &all.latest } else { &all.earlier };
        count.update(|count| count.checked_sub(1).expect("each commit is counted"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commits_of_older_maps_delay_a_query() {
        let commits = CommitsInFlight::default();
        let old = commits.enter(5);
        assert!(!commits.any_before(5) && commits.any_before(6));
        let _new = commits.enter(6);
        assert!(commits.any_before(6));
        drop(old);
        assert!(!commits.any_before(6) && commits.any_before(7));
    }
}

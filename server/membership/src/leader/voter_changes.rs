//! The leader's changes of the voters.
//!
//! A voter that the map has dropped gets no more messages. If the Raft group still counted it, the
//! loss of one other voter would end the majority for good. A change therefore has three steps:
//!
//! 1. The map gains the new voters.
//! 2. The Raft group adds them, and removes the voters that are to leave.
//! 3. The map drops those.
//!
//! A voter that was ejected or is damaged leaves the map at once, because it must not vote again.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{Change, Command, VoterChange, Voters};
use bb_consensus::VoterNumber;

use crate::leader::Leader;
use crate::raft::voter::Voter;

/// How long new voters may take to catch up.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

fn voters_in_map(voter: &Voter) -> BTreeSet<VoterNumber> {
    let state = voter.replicated.state();
    let voters = state.map.nodes.iter().filter(|node| node.voter != 0);
    voters.map(|node| VoterNumber(node.voter)).collect()
}

/// Whether the Raft group and the map have different voters.
pub(super) fn is_changing_voters(voter: &Voter) -> bool {
    let status = voter.consensus.status();
    status.voters != voters_in_map(voter) || !status.voters_outgoing.is_empty()
}

impl Leader {
    /// Takes the next step towards the `planned` changes, or makes the Raft group match the map.
    pub(super) fn change_voters(
        self: &Rc<Self>,
        voter: &Rc<Voter>,
        term: u64,
        planned: Vec<VoterChange>,
    ) {
        let is_due = |change: &VoterChange| {
            let confirmed = &self.leading.borrow().confirmed_voters;
            change.votes
                || voter.replicated.state().map.is_former_voter(change.seen)
                || confirmed.as_ref().is_some_and(|all| !all.contains(&VoterNumber(change.seen)))
        };
        let (due, waiting): (Vec<_>, Vec<_>) = planned.into_iter().partition(is_due);
        if !due.is_empty() {
            let change = Change::Voters(Voters { voters: due });
            return self.spawn_proposal(voter, Command::in_term(change, term));
        }
        let mut wanted = voters_in_map(voter);
        wanted.retain(|number| waiting.iter().all(|change| change.seen != number.0));
        // Even if the group looks right, its last change may not be durable on a majority yet.
        let is_done = waiting.is_empty() && wanted == voter.consensus.status().voters;
        if !is_done && !wanted.is_empty() && !voter.changing.replace(true) {
            self.leading.borrow_mut().confirmed_voters = None;
            self.env.rt.spawn(self.clone().change_raft_group(voter.clone(), term, wanted));
        }
    }

    async fn change_raft_group(
        self: Rc<Self>,
        voter: Rc<Voter>,
        term: u64,
        wanted: BTreeSet<VoterNumber>,
    ) {
        let change = voter.consensus.change_voters(wanted.clone());
        match self.env.rt.timeout(CHANGE_TIMEOUT, change).await {
            Ok(Ok(())) => {
                tracing::info!(?wanted, "changed the Raft voters");
                if self.check_term(&voter, term).is_ok() {
                    self.leading.borrow_mut().confirmed_voters = Some(wanted);
                }
            }
            Ok(Err(error)) => {
                tracing::debug!(%error, "failed to change the Raft voters; will retry");
            }
            Err(_) => {
                tracing::warn!(?wanted, "new Raft voters did not catch up within 60 s; will retry");
            }
        }
        let was_changing = voter.changing.replace(false);
        assert!(was_changing, "one change of voters runs at a time");
    }
}

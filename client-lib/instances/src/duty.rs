//! Decides what an agent does next. The decision is a pure function.

use crate::state::{Phase, State};

/// After SIGTERM or the time limit, a program has this long to write its last checkpoint. Slurm
/// kills a job 30 s after SIGTERM by default, and the final sync needs the rest.
pub const GRACE_SECONDS: u64 = 15;
/// Continuous syncing starts this long before a time limit.
const EARLY_SYNC_SECONDS: u64 = 300;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Duty {
    Serve,
    /// The end is near, so the servers should sync all the time.
    SyncEarly,
    /// End the instance, unless another process has the control lock.
    End,
    /// End this server only.
    Exit,
}

/// What an agent has observed. Times are in seconds since 1970.
#[derive(Clone, Copy, Default)]
pub struct Observed {
    pub now: u64,
    pub has_owner: bool,
    pub terminated_at: Option<u64>,
    /// After SIGTERM: the slots that are dead or have received it, including this one.
    pub failing: usize,
}

pub fn duty(state: &State, slot: u32, seen: Observed) -> Duty {
    let has_passed =
        |time: Option<u64>, by: u64| time.is_some_and(|it| seen.now >= it.saturating_add(by));
    let is_near = |time: Option<u64>| time.is_some_and(|it| seen.now + EARLY_SYNC_SECONDS >= it);
    let can_be_spared = seen.failing <= state.spare_servers();
    if state.phase == Phase::Stopping || !state.slots.contains_key(&slot) {
        Duty::Exit
    } else if state.phase != Phase::Running
        || state.is_attached && !seen.has_owner
        || has_passed(state.deadline, if state.is_attached { GRACE_SECONDS } else { 0 })
    {
        Duty::End
    } else if has_passed(seen.terminated_at, GRACE_SECONDS) && !state.spec.outlasts_sigterm {
        if can_be_spared { Duty::Exit } else { Duty::End }
    } else if state.needs_sync()
        && (!can_be_spared || is_near(state.deadline) || is_near(state.job_end))
    {
        Duty::SyncEarly
    } else {
        Duty::Serve
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn running() -> State {
        let mut state = State { phase: Phase::Running, ..State::default() };
        (state.spec.backing, state.spec.parity) = (Some("/b".into()), 1);
        state.add_slots(vec![String::new(); 3]);
        state
    }

    #[test]
    fn sigterm_ends_the_instance_only_if_parity_cannot_cover_it() {
        let after = |now, failing| {
            duty(&running(), 1, Observed { now, failing, terminated_at: Some(0), has_owner: false })
        };
        assert_eq!([after(1, 1), after(15, 1)], [Duty::Serve, Duty::Exit]);
        assert_eq!([after(1, 2), after(15, 2)], [Duty::SyncEarly, Duty::End]);
    }

    #[test]
    fn instance_of_the_slurm_hooks_outlasts_sigterm() {
        let mut state = running();
        (state.spec.backing, state.spec.outlasts_sigterm) = (None, true);
        let seen = Observed { now: 600, failing: 3, terminated_at: Some(0), has_owner: false };
        assert_eq!(duty(&state, 1, seen), Duty::Serve);
    }

    #[test]
    fn time_limit_starts_the_sync_early_and_leaves_an_attached_program_its_grace() {
        let at = |is_attached, now| {
            let state = State { is_attached, deadline: Some(1000), ..running() };
            duty(&state, 1, Observed { now, has_owner: true, ..Observed::default() })
        };
        assert_eq!(
            [699, 700, 1000].map(|now| at(false, now)),
            [Duty::Serve, Duty::SyncEarly, Duty::End]
        );
        assert_eq!([1014, 1015].map(|now| at(true, now)), [Duty::SyncEarly, Duty::End]);
    }

    #[test]
    fn agent_finishes_the_work_of_a_killed_command() {
        let of = |state: State| duty(&state, 1, Observed::default());
        assert_eq!(of(State { is_attached: true, ..running() }), Duty::End);
        assert_eq!(of(State { phase: Phase::Syncing, ..running() }), Duty::End);
        assert_eq!(of(State { phase: Phase::Stopping, ..running() }), Duty::Exit);
    }
}

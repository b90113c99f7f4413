//! The phases of a server process as a member of the cluster, and their transitions.
//!
//! | phase | meaning | next |
//! |---|---|---|
//! | `Joining` | the map does not show this incarnation yet | `Member`, `Exiting`, `Stopped` |
//! | `Member` | the process renews its lease and monitors its peers | `Exiting`, `Stopped` |
//! | `Exiting` | the lease has ended, and the process must exit; its voter still runs | `Stopped` |
//! | `Stopped` | the lease has ended, and the voter is shut down | none |
//!
//! The tasks of a process do not end at once, so three events can still occur in the last two
//! phases. They are recorded without a change of the phase.
//!
//! | late event | effect |
//! |---|---|
//! | the map shows this incarnation | the process counts as joined |
//! | a request to exit | it sets the reason, unless the process has one |
//! | the node's removal | the same, and the process must not restart |

use std::cell::RefCell;

/// Why a process must exit.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Exit {
    reason: String,
    /// The node was removed from the cluster or its log is corrupt, so a restart would not help.
    is_removed: bool,
}

/// See the module's table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Joining,
    Member,
    Exiting {
        has_joined: bool,
        exit: Exit,
    },
    Stopped {
        has_joined: bool,
        exit: Option<Exit>,
    },
}

impl Phase {
    const fn has_joined(&self) -> bool {
        match self {
            Self::Joining => false,
            Self::Member => true,
            Self::Exiting { has_joined, .. } | Self::Stopped { has_joined, .. } => *has_joined,
        }
    }

    const fn exit(&self) -> Option<&Exit> {
        match self {
            Self::Joining | Self::Member => None,
            Self::Exiting { exit, .. } => Some(exit),
            Self::Stopped { exit, .. } => exit.as_ref(),
        }
    }

    /// Whether the module's tables allow the transition.
    const fn may_become(&self, next: &Self) -> bool {
        match next {
            Self::Joining => false,
            Self::Member => matches!(self, Self::Joining),
            Self::Exiting { .. } => !matches!(self, Self::Stopped { .. }),
            Self::Stopped { .. } => true,
        }
    }
}

/// Owns the phase of this process.
#[derive(Default)]
pub(crate) struct Lifecycle(RefCell<Phase>);

impl Lifecycle {
    /// Records that this process's `Started` command was applied, and that the map shows it.
    pub(crate) fn join(&self) {
        assert!(!self.has_joined(), "a process joins once");
        assert!(!self.is_removed(), "a removed node does not join");
        let next = match self.phase() {
            Phase::Joining | Phase::Member => Phase::Member,
            Phase::Exiting { exit, .. } => Phase::Exiting { has_joined: true, exit },
            Phase::Stopped { exit, .. } => Phase::Stopped { has_joined: true, exit },
        };
        self.enter(next);
    }

    /// Records that the process must exit and restart. The first reason stays.
    pub(crate) fn request_exit(&self, reason: String) {
        self.record_exit(Exit { reason, is_removed: false });
    }

    /// Records that the process must exit without a restart. The first reason stays.
    pub(crate) fn remove(&self, reason: String) {
        self.record_exit(Exit { reason, is_removed: true });
    }

    /// Records that the service has stopped.
    pub(crate) fn stop(&self) {
        let phase = self.phase();
        self.enter(Phase::Stopped { has_joined: phase.has_joined(), exit: phase.exit().cloned() });
    }

    fn record_exit(&self, mut exit: Exit) {
        let phase = self.phase();
        if let Some(earlier) = phase.exit() {
            exit.reason.clone_from(&earlier.reason);
            exit.is_removed |= earlier.is_removed;
        }
        let has_joined = phase.has_joined();
        self.enter(match phase {
            Phase::Stopped { .. } => Phase::Stopped { has_joined, exit: Some(exit) },
            _ => Phase::Exiting { has_joined, exit },
        });
    }

    fn enter(&self, next: Phase) {
        let mut phase = self.0.borrow_mut();
        assert!(phase.may_become(&next), "a process cannot go from {phase:?} to {next:?}");
        *phase = next;
    }

    fn phase(&self) -> Phase {
        self.0.borrow().clone()
    }

    /// Whether the map has shown this incarnation. That stays true in the later phases.
    pub(crate) fn has_joined(&self) -> bool {
        self.0.borrow().has_joined()
    }

    /// Whether the process is neither exiting nor stopped.
    pub(crate) fn is_running(&self) -> bool {
        matches!(*self.0.borrow(), Phase::Joining | Phase::Member)
    }

    pub(crate) fn is_stopped(&self) -> bool {
        matches!(*self.0.borrow(), Phase::Stopped { .. })
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.0.borrow().exit().is_some_and(|exit| exit.is_removed)
    }

    /// Why the process must exit, if it must.
    pub(crate) fn exit_reason(&self) -> Option<String> {
        self.0.borrow().exit().map(|exit| exit.reason.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Event {
        Join,
        Exit,
        Remove,
        Stop,
    }

    /// Checks the state after `history`, and after each legal continuation of up to five events.
    fn check_histories(history: &mut Vec<Event>) {
        let lifecycle = Lifecycle::default();
        for (index, event) in history.iter().enumerate() {
            match event {
                Event::Join => lifecycle.join(),
                Event::Exit => lifecycle.request_exit(index.to_string()),
                Event::Remove => lifecycle.remove(index.to_string()),
                Event::Stop => lifecycle.stop(),
            }
        }
        let has_joined = history.contains(&Event::Join);
        let is_removed = history.contains(&Event::Remove);
        let is_stopped = history.contains(&Event::Stop);
        let first_exit =
            history.iter().position(|event| matches!(event, Event::Exit | Event::Remove));
        let reason = first_exit.map(|index| index.to_string());
        assert_eq!(lifecycle.has_joined(), has_joined, "{history:?}");
        assert_eq!(lifecycle.is_removed(), is_removed, "{history:?}");
        assert_eq!(lifecycle.is_stopped(), is_stopped, "{history:?}");
        assert_eq!(lifecycle.is_running(), !is_stopped && reason.is_none(), "{history:?}");
        assert_eq!(lifecycle.exit_reason(), reason, "{history:?}");
        if history.len() == 5 {
            return;
        }
        for event in [Event::Join, Event::Exit, Event::Remove, Event::Stop] {
            if event == Event::Join && (has_joined || is_removed) {
                continue;
            }
            history.push(event);
            check_histories(history);
            history.pop();
        }
    }

    #[test]
    fn every_order_of_events_keeps_each_event_and_the_first_reason() {
        check_histories(&mut Vec::new());
    }

    #[test]
    fn phases_only_advance() {
        let exit = Exit { reason: String::new(), is_removed: false };
        let phases = [
            Phase::Joining,
            Phase::Member,
            Phase::Exiting { has_joined: true, exit },
            Phase::Stopped { has_joined: true, exit: None },
        ];
        for (index, phase) in phases.iter().enumerate() {
            assert!(phases[..index].iter().all(|earlier| !phase.may_become(earlier)), "{phase:?}");
            assert!(phases[index + 1..].iter().all(|later| phase.may_become(later)), "{phase:?}");
        }
    }

    #[test]
    #[should_panic(expected = "a process joins once")]
    fn second_join_panics() {
        let lifecycle = Lifecycle::default();
        lifecycle.join();
        lifecycle.join();
    }

    #[test]
    #[should_panic(expected = "a removed node does not join")]
    fn join_after_removal_panics() {
        let lifecycle = Lifecycle::default();
        lifecycle.remove("ejected".to_owned());
        lifecycle.join();
    }
}

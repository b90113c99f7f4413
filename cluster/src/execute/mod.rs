//! Applies commands. Each checks its preconditions first, and then takes effect atomically.
//!
//! The result must depend only on the state and the command, so that all voters stay
//! byte-identical.

mod annex;
mod devices;
mod drain;
pub(crate) mod nodes;
mod recover;
mod replicas;
mod settings;
mod voters;

use bb_proto::Tick;

pub(crate) use self::annex::Consequences;
use crate::check;
use crate::command::{COMMAND_VERSION, Change, Command, CommandResult, FORMAT_8_VERSION};
use crate::map::ClusterMap;
use crate::state::{ClusterState, lease_ms, with_defaults};

/// The effect of a command on the map.
enum Effect {
    /// The map changed, so the epoch increases.
    Changed,
    /// The command was applied before, or does not change the map.
    Unchanged,
}

/// The effect of a command, or why it was rejected.
type Outcome = Result<Effect, String>;

impl ClusterState {
    /// Applies a command from a Raft log entry of term `term`. A rejected command changes nothing,
    /// and the result gives the reason.
    ///
    /// # Panics
    /// If the command is newer than this program. [`Command::decode_command`] rejects such
    /// commands.
    pub fn execute(&mut self, term: u64, command: &Command) -> CommandResult {
        assert!(command.version <= COMMAND_VERSION, "cannot apply a command of a newer version");
        let mut executed = CommandResult::default();
        let lease_before = self.longest_lease_ms();
        let consequences = Consequences::of(command.change.as_ref(), &self.map);
        let outcome = match &command.change {
            None if command.format_8.is_none() && command.annex.is_none() => {
                Err("command contains no change".into())
            }
            // A deposed leader's command must not take effect after its successor has granted
            // leases.
            _ if command.term != 0 && command.term != term => {
                Err(format!("proposed in term {}, but the current term is {term}", command.term))
            }
            Some(Change::Down(_) | Change::Suspend(_)) if command.term == 0 => {
                Err("Down must carry the leader's term".into())
            }
            Some(Change::Down(_) | Change::Suspend(_)) if self.annex.is_stopping => {
                Err("the cluster is stopping".into())
            }
            Some(Change::Create(map)) => self.create(map),
            _ if self.map.epoch == 0 => Err("the cluster has not been created".into()),
            Some(change) => self.change(change, &mut executed),
            None => match &command.annex {
                Some(change) => self.change_annex(change, &command.events),
                None if self.map.has_format_8() => Ok(Effect::Unchanged),
                None => {
                    self.map.command_version = FORMAT_8_VERSION;
                    Ok(Effect::Changed)
                }
            },
        };
        match outcome {
            Ok(Effect::Changed) => {
                self.map.epoch += 1;
                if let Some(change) = command.change.as_ref().filter(|c| !c.is_known_to(&self.map))
                {
                    // The proposer has asked all nodes.
                    self.map.command_version = change.version();
                }
                if matches!(command.change, Some(Change::Settings(_)))
                    && lease_ms(&self.map) < lease_before
                {
                    self.former_lease_ms = lease_before;
                    self.former_tick = self.tick;
                }
                self.record_change(&command.events, &executed, &consequences);
            }
            Ok(Effect::Unchanged) => {}
            Err(why) => executed.rejection = why,
        }
        executed
    }

    fn change(&mut self, change: &Change, executed: &mut CommandResult) -> Outcome {
        let tick = self.tick;
        let map = &mut self.map;
        let domains = self.annex.domains();
        let former = self.annex.former_replicas();
        match change {
            Change::Create(_) => Err("the cluster already exists".into()),
            Change::Tick(tick) => self.advance(Tick(tick.tick)),
            Change::Join(join) => nodes::join(map, join, executed),
            Change::Started(started) => {
                let companions = domains.down_with(map, started.node).unwrap_or_default();
                let effect = nodes::started(map, started)?;
                nodes::renew_grace(map, tick, &companions);
                Ok(effect)
            }
            Change::Down(name) => {
                let is_allowed = !nodes::is_mass_failure(map, domains, tick, [name.node]);
                nodes::down(map, tick, *name, is_allowed)
            }
            Change::Suspend(name) => nodes::down(map, tick, *name, true),
            Change::Eject(ejection) => nodes::eject(map, former, *ejection, executed),
            Change::Damaged(name) => nodes::damaged(map, tick, *name),
            Change::Leave(leave) => nodes::leave(map, former, *leave, executed),
            Change::DeviceFailed(name) => nodes::device_failed(map, *name),
            Change::AddDevice(add) => devices::add(map, add, executed),
            Change::RetireDevice(name) => devices::retire(map, *name),
            Change::Reconfigure(wanted) => replicas::reconfigure(map, wanted, executed),
            Change::Recover(wanted) => recover::recover(map, wanted),
            Change::Voters(wanted) => voters::voters(map, wanted),
            Change::Settings(wanted) => settings::settings(map, *wanted),
            Change::Policy(wanted) => settings::policy(map, *wanted),
            Change::AutoPrestage(wanted) => settings::auto_prestage(map, wanted),
            Change::Quota(wanted) => settings::quota(map, *wanted),
            Change::SetSlice(wanted) => nodes::set_slice(map, wanted),
            Change::Drain(wanted) => drain::drain(map, *wanted),
        }
    }

    fn advance(&mut self, tick: Tick) -> Outcome {
        if tick < self.tick {
            return Err(format!("the tick is already {}", self.tick.0));
        }
        self.tick = tick;
        Ok(Effect::Unchanged)
    }

    fn create(&mut self, map: &ClusterMap) -> Outcome {
        if self.map.epoch > 0 {
            let same = self.map.cluster == map.cluster;
            return if same {
                Ok(Effect::Unchanged)
            } else {
                Err("the cluster already exists".into())
            };
        }
        // Validate the map with the epoch that it will have after this command.
        let first = with_defaults(ClusterMap { epoch: 1, ..map.clone() });
        map.check_version().and_then(|()| check::check(&first)).map_err(|e| e.to_string())?;
        self.map = ClusterMap { epoch: 0, ..first };
        Ok(Effect::Changed)
    }
}

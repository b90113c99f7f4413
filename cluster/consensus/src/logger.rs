//! Forwards raft-rs log output to `tracing`. raft-rs logs elections and lost quorums as warnings.
//! They are routine here, so only its errors keep their level.

use slog::{Drain, Level, Logger, Never, OwnedKVList, Record, o};

struct Forward;

impl Drain for Forward {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, _values: &OwnedKVList) -> Result<(), Never> {
        match record.level() {
            Level::Critical | Level::Error => {
                tracing::error!(target: "bb_consensus::raft", "{}", record.msg());
            }
            Level::Warning | Level::Info => {
                tracing::debug!(target: "bb_consensus::raft", "{}", record.msg());
            }
            Level::Debug | Level::Trace => {}
        }
        Ok(())
    }

    fn is_enabled(&self, level: Level) -> bool {
        level.is_at_least(Level::Info)
    }
}

pub(crate) fn logger() -> Logger {
    Logger::root(Forward, o!())
}

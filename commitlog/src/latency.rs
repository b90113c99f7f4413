//! Measurement of the log's write latency.

use std::time::Duration;

use crate::error::LogError;
use crate::ids::Class;
use crate::log::Log;

/// The groups that have become durable since the log was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteTimes {
    /// Their number.
    pub groups: u64,
    /// Their bytes.
    pub bytes: u64,
    /// The sum of their times from submission to acknowledgement.
    pub took: Duration,
}

impl Log {
    /// The groups that have become durable.
    pub fn write_times(&self) -> WriteTimes {
        self.inner.state.borrow().write_times
    }

    /// Whether all groups are durable.
    pub fn is_idle(&self) -> bool {
        self.inner.state.borrow().is_drained()
    }

    /// Writes a group, an empty one if no record is waiting, so that an idle log can be measured.
    /// Writes nothing if the ring is short of space.
    ///
    /// # Errors
    /// [`LogError::Closed`] or [`LogError::Failed`].
    pub async fn probe(&self) -> Result<(), LogError> {
        let Some(space) = self.try_admit(Class::Rebuild, 0)? else { return Ok(()) };
        let durable = self.inner.state.borrow_mut().force_group(&self.inner);
        drop(space);
        self.inner.wake_writer.notify_all();
        match durable {
            Some(durable) => durable.await,
            None => Ok(()),
        }
    }
}

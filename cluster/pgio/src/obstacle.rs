//! What delays a read or a write, so that the owner of a [`crate::PgIo`] can tell the user.

use bb_proto::{DeviceId, PartitionId};
use bb_transport::CallError;

/// The reason why a read or a write has not completed yet.
#[derive(Clone, Copy, Debug)]
pub enum Obstacle<'a> {
    /// A request to a device failed. Another device may take its place.
    Device(DeviceId, &'a CallError),
    /// Too few devices have replied, and the operation will try all of them again.
    TooFewReplies,
    /// A request to a partition failed, and will be retried.
    Partition(PartitionId, &'a CallError),
}

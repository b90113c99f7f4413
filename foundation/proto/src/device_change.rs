//! Messages with which an administrator adds a device to a running node.

use prost::Message;

use crate::Failure;

/// Tells a node to format a device and to add it. The reply is an [`AddDeviceState`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AddDevice {
    /// The node that the caller expects at this address.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// Selects a device in the node's configuration file. The node opens no other.
    #[prost(string, tag = "2")]
    pub name: String,
    /// Overwrite existing data.
    #[prost(bool, tag = "3")]
    pub force: bool,
    /// Do not zero-fill a new file.
    #[prost(bool, tag = "4")]
    pub sparse: bool,
}

/// Asks for the [`AddDeviceState`] of an addition. The reply is `Stale` if the node has restarted.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct AddDeviceStatus {
    /// [`AddDeviceState::job`].
    #[prost(uint64, tag = "1")]
    pub job: u64,
}

/// The progress of an addition. It has ended when `device` or `failure` is set.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AddDeviceState {
    /// Identifies the addition.
    #[prost(uint64, tag = "1")]
    pub job: u64,
    /// Bytes of a new file that are zero-filled.
    #[prost(uint64, tag = "2")]
    pub bytes_done: u64,
    /// The size of that file, or 0 if there is none.
    #[prost(uint64, tag = "3")]
    pub bytes_total: u64,
    /// The device's id in the cluster map.
    #[prost(uint32, optional, tag = "4")]
    pub device: Option<u32>,
    /// The device was in service before the request.
    #[prost(bool, tag = "5")]
    pub was_present: bool,
    /// Why the device was not added.
    #[prost(message, optional, tag = "6")]
    pub failure: Option<Failure>,
}

impl AddDeviceState {
    /// Whether the addition has succeeded or failed.
    pub const fn has_ended(&self) -> bool {
        self.device.is_some() || self.failure.is_some()
    }
}

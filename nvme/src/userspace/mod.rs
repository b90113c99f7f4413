//! NVMe controllers driven from user space.
//!
//! A provider implements [`Driver`], which only moves commands to and from one controller. This
//! module adds everything that a [`Device`](crate::Device) guarantees, so all providers behave
//! alike:
//!
//! | event | result |
//! |---|---|
//! | transfer above the controller's limit | split into several commands |
//! | submission queue full | commands wait in order |
//! | error status without Do Not Retry | the command is retried after a delay |
//! | command timeout, fatal status, lost connection | controller reset, then commands are retried |
//! | reset with unflushed writes in a volatile cache | that namespace fails |
//! | reset fails, or a command keeps timing out | all namespaces fail |
//! | hot removal | all namespaces fail, and the driver is dropped |
//!
//! A buffer stays out of the pool until its commands have completed, a reset has finished, or the
//! driver has been dropped.

mod controller;
mod device;
mod driver;
mod label;
#[cfg(test)]
mod mock;
mod operation;
mod queue;
mod retry;
#[cfg(test)]
mod tests;

pub(crate) use controller::RESET_POLL_INTERVAL;
pub use controller::{COMMAND_TIMEOUT_DEFAULT, Controller, NamespaceError};
pub use device::UserspaceDevice;
#[cfg(any(test, feature = "spdk"))]
pub(crate) use driver::RESET_TIMEOUT_MIN;
pub use driver::{
    Command, Completion, ControllerFault, ControllerIdentity, Driver, NamespaceInfo, QueueFull,
    Status, Tag, Transfer,
};
pub(crate) use driver::{reset_timeout, retry_delay};
pub(crate) use retry::BACKOFF_MS;

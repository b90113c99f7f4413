//! Reaching the cluster: transports, retries and the session.

pub(crate) mod identity;
pub(crate) mod instance_end;
pub(crate) mod mount_point;
pub(crate) mod network;
pub(crate) mod process;
pub(crate) mod rpc;
pub(crate) mod session;
mod suspension;

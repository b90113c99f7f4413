//! The message that changes a server's log level.

use prost::Message;

/// The highest log level, which logs the least.
pub const LEVEL_MAX: u32 = 5;

/// Sets the log level until the server restarts. The reply is empty.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct SetLogLevel {
    /// From 0 (trace) to [`LEVEL_MAX`] (fatal), as in IME.
    #[prost(uint32, tag = "1")]
    pub level: u32,
}

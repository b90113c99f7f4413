//! Connections, RPC and bulk transfer.
//!
//! Callers and services see requests with bodies and payloads. A provider (TCP, RDMA or the
//! simulator) moves the bytes. The API is designed for one-sided transfers: a request names the
//! memory that holds its payload and the memory that receives the reply's payload. With RDMA the
//! server reads and writes that memory directly. With TCP the payload follows its frame in the
//! stream.

mod admission;
mod api;
pub mod auth;
mod budget;
mod client;
mod client_conn;
mod codec;
mod dynamic;
pub mod encryption;
mod handover;
mod handshake;
pub mod host_port;
mod latch;
pub mod link;
mod local;
mod log_limiter;
#[cfg(feature = "mutants")]
mod mutants;
mod not_ready;
mod outbox;
pub mod rails;
mod rdma;
pub mod relay;
mod server;
mod server_conn;
pub mod server_list;
pub mod sim;
mod socket_address;
mod system;
mod tcp;
pub mod verbs;

pub use admission::{ConnectionLimits, ConnectionTable};
pub use budget::BudgetShare;
pub use client::{Account, Client, ClientConfig, ClientStats, LinkProbe, RenewAuth};
pub use codec::{Decoder, decode_stream};
pub use handover::{HandoverReceiver, HandoverSender, hand_over};
pub use handshake::{Identity, VERSION_MAX, VERSION_MIN};
pub use log_limiter::LogLimiter;
pub use not_ready::refuse_connections;
pub use rdma::wire::decode_rdma_stream;
pub use server::{Server, ServerConfig, ServerStats};
pub use system::SystemNetwork;
pub use tcp::{Socket, Tcp};

pub use api::{
    Address, CallError, CallFuture, CallReply, Caller, HandleFuture, Incoming, LoadReport,
    Outgoing, Peer, Presence, Response, Role, Service, ServiceReply, ServiceReplyFuture,
};

//! The connections of a node.

use prost::Message;

/// A node's connections, their limits, and counters since the server started.
#[derive(Clone, PartialEq, Eq, Message)]
#[non_exhaustive]
pub struct ConnectionStatus {
    /// TCP connections of clients.
    #[prost(uint64, tag = "1")]
    pub tcp_connections: u64,
    /// Their limit.
    #[prost(uint64, tag = "2")]
    pub tcp_connections_max: u64,
    /// Queue pairs to clients and to other servers.
    #[prost(uint64, tag = "3")]
    pub queue_pairs: u64,
    /// The number of queue pairs from which clients are refused.
    #[prost(uint64, tag = "4")]
    pub queue_pairs_max: u64,
    /// Memory that the queue pairs pin, in bytes.
    #[prost(uint64, tag = "5")]
    pub pinned_bytes: u64,
    /// Connections that were refused at a limit.
    #[prost(uint64, tag = "6")]
    pub refused: u64,
    /// Connections that were closed to make room for others.
    #[prost(uint64, tag = "7")]
    pub evicted: u64,
    /// Connections that the server closed after its idle timeout.
    #[prost(uint64, tag = "8")]
    pub idle_closed: u64,
    /// Seconds since a client last found a limit reached.
    #[prost(uint64, optional, tag = "9")]
    pub full_age_s: Option<u64>,
    /// Bytes of file data that used the main address although the node has a rail for them.
    #[prost(uint64, tag = "10")]
    pub fallback_bytes: u64,
    /// Seconds since the last such request.
    #[prost(uint64, optional, tag = "11")]
    pub fallback_age_s: Option<u64>,
    /// The host that sent it.
    #[prost(string, tag = "12")]
    pub fallback_host: String,
    /// The addresses of other servers' rails that this server cannot reach, and of its own rails
    /// whose interface is down.
    #[prost(string, repeated, tag = "13")]
    pub down_rails: Vec<String>,
    /// The node's setting `encryption`.
    #[prost(string, tag = "14")]
    pub encryption: String,
    /// The encrypted TCP connections from clients and servers.
    #[prost(uint64, tag = "15")]
    pub encrypted: u64,
    /// The other ones.
    #[prost(uint64, tag = "16")]
    pub unencrypted: u64,
    /// The first few peers of those, each as its role and address.
    #[prost(string, repeated, tag = "17")]
    pub unencrypted_peers: Vec<String>,
}

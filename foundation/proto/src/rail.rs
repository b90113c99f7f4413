//! Rails: a server's network endpoints in addition to its main address.

use std::fmt;

use prost::{Enumeration, Message};

/// How a rail carries requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Enumeration)]
#[repr(i32)]
pub enum RailProtocol {
    /// TCP.
    Tcp = 0,
    /// RDMA verbs, on InfiniBand or RoCE.
    Verbs = 1,
}

impl RailProtocol {
    /// Its name in `bb.conf` and `IM_CLIENT_NET_IF`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Verbs => "verbs",
        }
    }

    /// The protocol with this name, in any letter case.
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Tcp, Self::Verbs].into_iter().find(|one| one.name().eq_ignore_ascii_case(name))
    }
}

/// Which peers a rail is meant for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Enumeration)]
#[repr(i32)]
pub enum RailTraffic {
    /// Clients and servers.
    All = 0,
    /// Clients only.
    Clients = 1,
    /// Other servers only.
    Servers = 2,
}

impl RailTraffic {
    /// Its name in `bb.conf`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::All => "all",
            Self::Clients => "clients",
            Self::Servers => "servers",
        }
    }

    /// The value with this name, in any letter case.
    pub fn from_name(name: &str) -> Option<Self> {
        let all = [Self::All, Self::Clients, Self::Servers];
        all.into_iter().find(|one| one.name().eq_ignore_ascii_case(name))
    }
}

/// One endpoint of a server.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Rail {
    /// IP address and port.
    #[prost(string, tag = "1")]
    pub address: String,
    /// How it carries requests.
    #[prost(enumeration = "RailProtocol", tag = "2")]
    pub protocol: i32,
    /// Which peers it is meant for.
    #[prost(enumeration = "RailTraffic", tag = "3")]
    pub traffic: i32,
}

impl Rail {
    /// Maximum number of rails per server.
    pub const PER_NODE_MAX: usize = 16;

    /// A rail at `address`.
    pub fn new(address: impl Into<String>, protocol: RailProtocol, traffic: RailTraffic) -> Self {
        Self { address: address.into(), protocol: protocol.into(), traffic: traffic.into() }
    }

    /// True if it has this protocol and traffic. A value from a newer release matches nothing.
    pub fn is(&self, protocol: RailProtocol, traffic: RailTraffic) -> bool {
        self.protocol == i32::from(protocol) && self.traffic == i32::from(traffic)
    }
}

impl fmt::Display for Rail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({}, {})", self.address, self.protocol().name(), self.traffic().name())
    }
}

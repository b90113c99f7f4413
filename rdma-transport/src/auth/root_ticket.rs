//! Lets a client that has connected as root keep that identity after its process changes its user.
//!
//! munge names the user of the thread that connects, but a client's session and capabilities belong
//! to one user, and its connections open at any time. A server therefore gives root a ticket, and
//! the client proves in each later handshake that it has one. It still needs a munge credential.

use super::key::{ClusterKey, SubKey};

/// The length of a ticket, and of the proof that a client has it.
pub(super) const TICKET_BYTES: usize = 16;

/// Takes the place of the proof while the client has no ticket. Only a client that sends one of the
/// two expects a ticket in the reply.
pub(super) const REQUEST: [u8; TICKET_BYTES] = *b"BB-ROOT-TICKET-1";

/// A secret that is valid at all servers of a cluster, until the cluster key changes.
#[derive(Clone, Copy)]
pub(super) struct RootTicket([u8; TICKET_BYTES]);

impl RootTicket {
    pub fn issue(key: &ClusterKey, cluster: &[u8]) -> Self {
        Self(key.sub_key("root ticket", cluster).sign(&[]))
    }

    /// Reads a server's reply, in which zeros stand for no ticket.
    pub fn from_bytes(bytes: [u8; TICKET_BYTES]) -> Option<Self> {
        (bytes != [0; TICKET_BYTES]).then_some(Self(bytes))
    }

    pub const fn to_bytes(self) -> [u8; TICKET_BYTES] {
        self.0
    }

    /// The key that signs a handshake.
    pub fn key(self) -> SubKey {
        SubKey::from_bytes(&self.0)
    }
}

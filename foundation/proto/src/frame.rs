//! The frame: a fixed header of 64 bytes, a body, a payload.

use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::Kind;

/// Length of the header.
pub const HEADER_BYTES: usize = 64;
/// Maximum body length. Longer lists are paginated.
pub const BODY_BYTES_MAX: u32 = 1 << 20;
/// Maximum payload length: one block, or the data of one read-through request.
pub const PAYLOAD_BYTES_MAX: u32 = 1 << 20;
/// Flag: this frame is the reply to the request with the same id.
pub const FLAG_REPLY: u8 = 1;
/// Flag of a reply: the body is a [`crate::Failure`].
pub const FLAG_ERROR: u8 = 2;

const MAGIC: u32 = u32::from_le_bytes(*b"BBF1");

/// The priority of a request, most urgent first. Resources are reserved in the same order.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum ServiceClass {
    /// Map, leases, heartbeats.
    Control = 0,
    /// Replication of metadata.
    Replication = 1,
    /// Freeing, checkpoints, and other work that reclaims space.
    Reclaim = 2,
    /// Requests that applications wait for.
    Client = 3,
    /// Rebuild, prestage, background sync.
    Background = 4,
}

impl ServiceClass {
    const fn from_wire(value: u8) -> Option<Self> {
        Some(match value {
            0 => Self::Control,
            1 => Self::Replication,
            2 => Self::Reclaim,
            3 => Self::Client,
            4 => Self::Background,
            _ => return None,
        })
    }
}

/// A malformed frame. The receiver closes the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// Wrong magic number.
    #[error("not a Burstbay frame")]
    Magic,
    /// Header and body do not match their checksum.
    #[error("frame checksum mismatch")]
    Checksum,
    /// A kind, class or flag that this version does not know.
    #[error("invalid value in frame field {0}")]
    Field(&'static str),
    /// Body or payload longer than permitted.
    #[error("frame of {0} bytes is too long")]
    TooLong(u32),
}

/// The header of a frame, in host form.
///
/// The field descriptions apply to requests. A reply reuses three fields: `fence` is the server's
/// tick, `target` is its load (0 = idle, 1000 = saturated), and `deadline_ms` is its free space in
/// MiB. `credit_bytes` is the payload window that the server grants.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    /// The request type.
    pub kind: Kind,
    /// [`FLAG_REPLY`], [`FLAG_ERROR`].
    pub flags: u8,
    /// The request's priority.
    pub class: ServiceClass,
    /// Length of the body, in bytes.
    pub body_len: u32,
    /// Length of the payload, in bytes.
    pub payload_len: u32,
    /// Matches a reply to its request. Unique per connection.
    pub request: u64,
    /// Configuration number of the addressed partition, incarnation of the addressed device, or 0.
    pub fence: u64,
    /// Partition or device addressed, or 0.
    pub target: u32,
    /// The caller's remaining timeout in milliseconds, or 0 for none. It is relative because clocks
    /// differ.
    pub deadline_ms: u32,
    /// From a client that draws tokens: [`crate::qos::PACED`] and [`crate::qos::Payer::path`].
    pub node: u32,
    /// The user for whom a client sends the request.
    pub uid: u32,
    /// From a client that draws tokens: [`crate::qos::Payer::job`].
    pub job: u64,
    /// In a reply: payload bytes that the caller may have in flight on this connection.
    pub credit_bytes: u32,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned, Clone, Copy)]
#[repr(C)]
struct HeaderWire {
    magic: U32,
    kind: U16,
    flags: u8,
    class: u8,
    body_len: U32,
    payload_len: U32,
    request: U64,
    fence: U64,
    target: U32,
    deadline_ms: U32,
    node: U32,
    uid: U32,
    job: U64,
    credit_bytes: U32,
    /// CRC32C of the preceding 60 bytes and the body. It detects a peer that has lost frame
    /// synchronization, and corruption that the TCP checksum misses. The payload has its own
    /// per-chunk checksums.
    crc: U32,
}

const _: () = assert!(size_of::<HeaderWire>() == HEADER_BYTES);

/// Extends a CRC32C with `bytes`. The caller supplies it, so that this crate needs no
/// implementation.
pub type Crc32c<'a> = &'a dyn Fn(u32, &[u8]) -> u32;

/// The checksum of a frame: CRC32C over the first 60 bytes of the header, then the body.
pub fn frame_crc(header: &[u8; HEADER_BYTES], body: &[u8], crc32c: Crc32c<'_>) -> u32 {
    crc32c(crc32c(0, &header[..HEADER_BYTES - 4]), body)
}

impl Header {
    /// A request header with all other fields zero.
    pub const fn request(kind: Kind, class: ServiceClass) -> Self {
        Self {
            kind,
            flags: 0,
            class,
            body_len: 0,
            payload_len: 0,
            request: 0,
            fence: 0,
            target: 0,
            deadline_ms: 0,
            node: 0,
            uid: 0,
            job: 0,
            credit_bytes: 0,
        }
    }

    /// True for a reply.
    pub const fn is_reply(&self) -> bool {
        self.flags & FLAG_REPLY != 0
    }

    /// Encodes the header, with a checksum that also covers `body`.
    pub fn encode(&self, body: &[u8], crc32c: Crc32c<'_>) -> [u8; HEADER_BYTES] {
        let wire = HeaderWire {
            magic: U32::new(MAGIC),
            kind: U16::new(self.kind as u16),
            flags: self.flags,
            class: self.class as u8,
            body_len: U32::new(self.body_len),
            payload_len: U32::new(self.payload_len),
            request: U64::new(self.request),
            fence: U64::new(self.fence),
            target: U32::new(self.target),
            deadline_ms: U32::new(self.deadline_ms),
            node: U32::new(self.node),
            uid: U32::new(self.uid),
            job: U64::new(self.job),
            credit_bytes: U32::new(self.credit_bytes),
            crc: U32::new(0),
        };
        let mut bytes: [u8; HEADER_BYTES] = zerocopy::transmute!(wire);
        let crc = frame_crc(&bytes, body, crc32c);
        bytes[HEADER_BYTES - 4..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes a header and checks its lengths. The checksum cannot be checked until the body
    /// arrives: see [`Header::verify`].
    ///
    /// # Errors
    /// [`FrameError`] if the header is malformed.
    pub fn decode(bytes: &[u8; HEADER_BYTES]) -> Result<Self, FrameError> {
        let wire: HeaderWire = zerocopy::transmute!(*bytes);
        if wire.magic.get() != MAGIC {
            return Err(FrameError::Magic);
        }
        if wire.body_len.get() > BODY_BYTES_MAX {
            return Err(FrameError::TooLong(wire.body_len.get()));
        }
        if wire.payload_len.get() > PAYLOAD_BYTES_MAX {
            return Err(FrameError::TooLong(wire.payload_len.get()));
        }
        if wire.flags & !(FLAG_REPLY | FLAG_ERROR) != 0 {
            return Err(FrameError::Field("flags"));
        }
        Ok(Self {
            kind: Kind::from_wire(wire.kind.get()).ok_or(FrameError::Field("kind"))?,
            flags: wire.flags,
            class: ServiceClass::from_wire(wire.class).ok_or(FrameError::Field("class"))?,
            body_len: wire.body_len.get(),
            payload_len: wire.payload_len.get(),
            request: wire.request.get(),
            fence: wire.fence.get(),
            target: wire.target.get(),
            deadline_ms: wire.deadline_ms.get(),
            node: wire.node.get(),
            uid: wire.uid.get(),
            job: wire.job.get(),
            credit_bytes: wire.credit_bytes.get(),
        })
    }

    /// Checks header and body against the checksum in the header.
    ///
    /// # Errors
    /// [`FrameError::Checksum`].
    pub fn verify(
        bytes: &[u8; HEADER_BYTES],
        body: &[u8],
        crc32c: Crc32c<'_>,
    ) -> Result<(), FrameError> {
        let wire: HeaderWire = zerocopy::transmute!(*bytes);
        if wire.crc.get() == frame_crc(bytes, body, crc32c) {
            Ok(())
        } else {
            Err(FrameError::Checksum)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checksum(seed: u32, bytes: &[u8]) -> u32 {
        bytes.iter().fold(seed, |a, b| a.rotate_left(5) ^ u32::from(*b))
    }

    #[test]
    fn header_round_trips_and_corruption_is_detected() {
        let mut header = Header::request(Kind::PutBlock, ServiceClass::Client);
        header.body_len = 3;
        header.request = 77;
        header.job = u64::MAX;
        let bytes = header.encode(b"abc", &checksum);
        assert_eq!(Header::decode(&bytes), Ok(header));
        assert_eq!(Header::verify(&bytes, b"abc", &checksum), Ok(()));
        assert_eq!(Header::verify(&bytes, b"abd", &checksum), Err(FrameError::Checksum));
    }

    #[test]
    fn decode_rejects_malformed_headers() {
        let good = Header::request(Kind::Ping, ServiceClass::Control).encode(b"", &checksum);
        let mut bad = good;
        bad[0] ^= 1;
        assert_eq!(Header::decode(&bad), Err(FrameError::Magic));
        bad = good;
        bad[4] = 0xFF;
        assert_eq!(Header::decode(&bad), Err(FrameError::Field("kind")));
        bad = good;
        bad[11] = 0xFF;
        assert!(matches!(Header::decode(&bad), Err(FrameError::TooLong(_))));
    }
}

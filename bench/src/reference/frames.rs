//! Frames for small operations. One system call sends or receives many of them.

use std::io::Read;
use std::net::TcpStream;

use bb_erasure::crc32c;

use super::Fallible;

/// Creates a file. The payload is the number of the server that will store the data, and the path.
pub const CREATE: u8 = 1;
/// Makes the payload durable on this server and on its backup.
pub const WRITE: u8 = 2;
/// Marks this connection as a replication stream. Its records are not forwarded again.
pub const BACKUP: u8 = 3;
/// Reports completion. From a backup, `number` is the count of completed records.
pub const DONE: u8 = 4;
/// Reads a page. The payload is the offset in the server's file.
pub const READ: u8 = 5;
/// Announces a new file from the server that created it to the server that will store its data.
pub const ANNOUNCE: u8 = 6;

/// Header size, the same as in Burstbay's frames.
pub const HEADER_BYTES: usize = 64;
/// Size of the receive buffer. It exceeds all that clients have in flight to one server.
const BUFFER_BYTES: usize = 1 << 20;

/// A frame header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The frame type: one of the constants above.
    pub kind: u8,
    /// The number of the waiting job, or a count of completed records.
    pub number: u32,
    /// Payload length in bytes.
    pub len: u32,
    /// CRC32C of the payload.
    pub crc: u32,
}

impl Header {
    /// Creates the header of a frame without a payload.
    pub fn bare(kind: u8, number: u32) -> Self {
        Self { kind, number, len: 0, crc: 0 }
    }

    /// Encodes the header for the wire and for the log.
    pub fn bytes(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[0] = self.kind;
        bytes[4..8].copy_from_slice(&self.number.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.len.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.crc.to_le_bytes());
        bytes
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let word = |at: usize| Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?));
        Some(Self { kind: *bytes.first()?, number: word(4)?, len: word(8)?, crc: word(12)? })
    }
}

/// Appends a frame.
pub fn put(to: &mut Vec<u8>, kind: u8, number: u32, payload: &[u8]) -> Fallible<()> {
    let head = Header { kind, number, len: u32::try_from(payload.len())?, crc: crc32c(payload) };
    to.extend_from_slice(&head.bytes());
    to.extend_from_slice(payload);
    Ok(())
}

/// A receive buffer that splits a byte stream into frames.
pub struct ReceiveBuffer {
    bytes: Vec<u8>,
    from: usize,
    to: usize,
}

impl ReceiveBuffer {
    /// Creates an empty buffer.
    pub fn new() -> Self {
        Self { bytes: vec![0; BUFFER_BYTES], from: 0, to: 0 }
    }

    /// Compacts the buffer and returns its free space.
    pub fn free_space(&mut self) -> &mut [u8] {
        self.bytes.copy_within(self.from..self.to, 0);
        (self.from, self.to) = (0, self.to - self.from);
        &mut self.bytes[self.to..]
    }

    /// Records that `count` bytes were received into the free space.
    pub fn advance(&mut self, count: usize) {
        self.to += count;
    }

    /// Returns the next complete frame after verifying its checksum.
    pub fn next(&mut self) -> Fallible<Option<(Header, &[u8])>> {
        let rest = &self.bytes[self.from..self.to];
        if rest.len() < HEADER_BYTES {
            return Ok(None);
        }
        let Some(head) = Header::parse(rest) else { return Ok(None) };
        let Some(payload) = rest.get(HEADER_BYTES..HEADER_BYTES + head.len as usize) else {
            return Ok(None);
        };
        if head.len > 0 && crc32c(payload) != head.crc {
            return Err("frame payload: CRC32C mismatch".into());
        }
        self.from += HEADER_BYTES + payload.len();
        Ok(Some((head, payload)))
    }
}

/// The receiving end of a connection. One system call reads all available data.
pub struct Incoming {
    stream: TcpStream,
    received: ReceiveBuffer,
}

impl Incoming {
    /// Wraps a connection.
    pub fn new(stream: TcpStream) -> Self {
        Self { stream, received: ReceiveBuffer::new() }
    }

    /// Waits for more data. Returns false when the connection has closed.
    pub fn receive(&mut self) -> Fallible<bool> {
        let count = match self.stream.read(self.received.free_space()) {
            // The client was killed.
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => 0,
            other => other?,
        };
        self.received.advance(count);
        Ok(count > 0)
    }

    /// Returns the next complete frame after verifying its checksum.
    pub fn next(&mut self) -> Fallible<Option<(Header, &[u8])>> {
        self.received.next()
    }
}

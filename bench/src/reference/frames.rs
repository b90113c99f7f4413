//! Frames of small operations: many are sent and received by one call.

use std::io::Read;
use std::net::TcpStream;

use bb_erasure::crc32c;

use super::Fallible;

/// Make a name. The payload is the number of the server that is to have the bytes, and the path.
pub const CREATE: u8 = 1;
/// Make the payload durable here and at the backup.
pub const WRITE: u8 = 2;
/// What follows on this connection is for this server only: it is the backup.
pub const BACKUP: u8 = 3;
/// It is done; from a backup: so many are.
pub const DONE: u8 = 4;
/// Read a page. The payload is its place in the server's file.
pub const READ: u8 = 5;
/// From a server that has made a name to the one that is to have the bytes: may they come?
pub const ASK: u8 = 6;

/// Bytes before the payload, as of Burstbay's frames.
pub const HEAD: usize = 64;
/// More than all that clients have under way with one server.
const RECEIVED_BYTES: usize = 1 << 20;

/// What stands before the payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// One of the above.
    pub what: u8,
    /// Which of the client's jobs waits, or how many are done.
    pub number: u32,
    /// Bytes of the payload.
    pub len: u32,
    /// CRC32C of the payload.
    pub crc: u32,
}

impl Head {
    /// Without a payload.
    pub fn bare(what: u8, number: u32) -> Self {
        Self { what, number, len: 0, crc: 0 }
    }

    /// As it is sent, and as it stands in a log.
    pub fn bytes(&self) -> [u8; HEAD] {
        let mut bytes = [0; HEAD];
        bytes[0] = self.what;
        bytes[4..8].copy_from_slice(&self.number.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.len.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.crc.to_le_bytes());
        bytes
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let word = |at: usize| Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?));
        Some(Self { what: *bytes.first()?, number: word(4)?, len: word(8)?, crc: word(12)? })
    }
}

/// Appends a frame.
pub fn put(to: &mut Vec<u8>, what: u8, number: u32, payload: &[u8]) -> Fallible<()> {
    let head = Head { what, number, len: u32::try_from(payload.len())?, crc: crc32c(payload) };
    to.extend_from_slice(&head.bytes());
    to.extend_from_slice(payload);
    Ok(())
}

/// What has come on a connection, frame by frame.
pub struct Received {
    bytes: Vec<u8>,
    from: usize,
    to: usize,
}

impl Received {
    /// Nothing has.
    pub fn new() -> Self {
        Self { bytes: vec![0; RECEIVED_BYTES], from: 0, to: 0 }
    }

    /// Where more may be put.
    pub fn room(&mut self) -> &mut [u8] {
        self.bytes.copy_within(self.from..self.to, 0);
        (self.from, self.to) = (0, self.to - self.from);
        &mut self.bytes[self.to..]
    }

    /// So much was put there.
    pub fn came(&mut self, count: usize) {
        self.to += count;
    }

    /// The next whole frame of what has come, checked.
    pub fn next(&mut self) -> Fallible<Option<(Head, &[u8])>> {
        let rest = &self.bytes[self.from..self.to];
        if rest.len() < HEAD {
            return Ok(None);
        }
        let Some(head) = Head::parse(rest) else { return Ok(None) };
        let Some(payload) = rest.get(HEAD..HEAD + head.len as usize) else { return Ok(None) };
        if head.len > 0 && crc32c(payload) != head.crc {
            return Err("a small message was damaged on its way".into());
        }
        self.from += HEAD + payload.len();
        Ok(Some((head, payload)))
    }
}

/// One end of a connection: takes all that has come with one call.
pub struct Incoming {
    stream: TcpStream,
    received: Received,
}

impl Incoming {
    /// Of that connection.
    pub fn new(stream: TcpStream) -> Self {
        Self { stream, received: Received::new() }
    }

    /// Waits for more. False at the end of the connection.
    pub fn receive(&mut self) -> Fallible<bool> {
        let count = match self.stream.read(self.received.room()) {
            // A client that was killed.
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => 0,
            other => other?,
        };
        self.received.came(count);
        Ok(count > 0)
    }

    /// The next whole frame of what has come, checked.
    pub fn next(&mut self) -> Fallible<Option<(Head, &[u8])>> {
        self.received.next()
    }
}

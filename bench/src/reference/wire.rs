//! Block requests of the reference data path, its socket options and its aligned buffers.

use std::io::{Read, Write};
use std::net::TcpStream;

use super::Fallible;

/// Writes a block.
pub const PUT: u8 = 1;
/// Reads a block.
pub const GET: u8 = 2;
/// Header size, the same as in Burstbay's frames.
const HEADER: usize = 64;
/// Size of the reply to a [`PUT`]. The reply to a [`GET`] is the bare block.
pub const REPLY_BYTES: usize = 64;

/// A block request.
#[derive(Clone, Copy)]
pub struct Request {
    /// [`PUT`] or [`GET`].
    pub kind: u8,
    /// Offset in the server's file, in blocks.
    pub slot: u64,
    /// CRC32C of the block.
    pub crc: u32,
}

impl Request {
    /// Sends the request and its payload.
    pub fn send(&self, to: &mut TcpStream, payload: &[u8]) -> Fallible<()> {
        let mut header = [0; HEADER];
        header[0] = self.kind;
        header[8..16].copy_from_slice(&self.slot.to_le_bytes());
        header[16..20].copy_from_slice(&self.crc.to_le_bytes());
        to.write_all(&header)?;
        Ok(to.write_all(payload)?)
    }

    /// Waits for the next request and returns whether it has this kind. The request is not
    /// consumed.
    pub fn next_is(from: &TcpStream, kind: u8) -> Fallible<bool> {
        let mut first = [0];
        Ok(from.peek(&mut first)? == 1 && first == [kind])
    }

    /// Receives the next request. Returns `None` when the connection has closed.
    pub fn receive(from: &mut TcpStream) -> Fallible<Option<Self>> {
        let mut header = [0; HEADER];
        match from.read_exact(&mut header) {
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(None),
            other => other?,
        }
        let slot = u64::from_le_bytes(header[8..16].try_into()?);
        let crc = u32::from_le_bytes(header[16..20].try_into()?);
        Ok(Some(Self { kind: header[0], slot, crc }))
    }
}

/// Sets Burstbay's socket options: TCP_NODELAY and cubic. The test machines' default congestion
/// control is three times slower on loopback.
pub fn tune(stream: &TcpStream) -> Fallible<()> {
    stream.set_nodelay(true)?;
    Ok(rustix::net::sockopt::set_tcp_congestion(stream, "cubic")?)
}

/// Page-aligned memory, as O_DIRECT requires. Alignment also avoids a tenfold slowdown on some
/// processors when copying from a page boundary to a large `malloc` buffer.
pub struct Aligned {
    memory: Vec<u8>,
    start: usize,
    len: usize,
}

impl Aligned {
    /// Allocates `len` zero bytes.
    pub fn new(len: usize) -> Self {
        let memory = vec![0; len + 4096];
        let start = memory.as_ptr().align_offset(4096);
        Self { memory, start, len }
    }

    /// Returns the buffer.
    pub fn bytes(&self) -> &[u8] {
        &self.memory[self.start..self.start + self.len]
    }

    /// Returns the buffer for writing.
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..self.start + self.len]
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn memory_for_direct_io_is_aligned() {
        let mut memory = super::Aligned::new(5000);
        assert_eq!(memory.bytes_mut().as_ptr().align_offset(4096), 0);
        assert_eq!(memory.bytes().len(), 5000);
    }
}

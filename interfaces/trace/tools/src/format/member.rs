//! Frames a chunk as a gzip member whose header has its length. A reader can then skip a damaged
//! member, also in the middle of concatenated traces.

use std::io::{self, Read, Write};

use flate2::{Compression, Crc};
use prost::Message;

use super::Chunk;

/// The version of the format.
pub const VERSION: u8 = 1;

/// gzip's header up to the data of its one extra field, which is the version and the member's length.
const MAGIC: [u8; 16] = [0x1f, 0x8b, 8, 4, 0, 0, 0, 0, 0, 0xff, 9, 0, b'B', b'b', 5, 0];
const HEADER_BYTES: usize = MAGIC.len() + 5;
/// The checksum and the length of the chunk.
const TRAILER_BYTES: usize = 8;
/// The most bytes of a member and of its chunk. The collector's have less than half.
const BYTES_MAX: usize = 4 << 20;
const READ_BYTES: usize = 64 << 10;

fn little_endian(len: usize) -> [u8; 4] {
    u32::try_from(len).unwrap_or(u32::MAX).to_le_bytes()
}

fn trailer(data: &[u8]) -> Vec<u8> {
    let mut crc = Crc::new();
    crc.update(data);
    [crc.sum().to_le_bytes(), little_endian(data.len())].concat()
}

pub(super) fn frame(data: &[u8]) -> Vec<u8> {
    let header = [&MAGIC[..], &[VERSION], &[0; 4]].concat();
    let mut encoder = flate2::write::DeflateEncoder::new(header, Compression::fast());
    // A vector accepts all writes.
    let mut member = encoder.write_all(data).and_then(|()| encoder.finish()).unwrap_or_default();
    member.extend(trailer(data));
    let len = little_endian(member.len());
    member.iter_mut().skip(MAGIC.len() + 1).zip(len).for_each(|(to, byte)| *to = byte);
    member
}

/// The member of a chunk.
pub fn encode(chunk: &Chunk) -> Vec<u8> {
    frame(&chunk.encode_to_vec())
}

fn decode(member: &[u8]) -> Option<Chunk> {
    let (deflated, end) =
        member[HEADER_BYTES..].split_at(member.len() - HEADER_BYTES - TRAILER_BYTES);
    let mut data = Vec::new();
    flate2::bufread::DeflateDecoder::new(deflated)
        .take(BYTES_MAX as u64)
        .read_to_end(&mut data)
        .ok()?;
    let chunk = (trailer(&data) == end).then(|| Chunk::decode(&data[..]).ok()).flatten()?;
    let names = chunk.names.len();
    let has_names = chunk.totals.len() <= names && (chunk.extents.is_empty() || names > 0);
    (has_names && chunk.calls.as_ref().is_none_or(|calls| calls.is_valid(names))).then_some(chunk)
}

/// Reads the chunks of a trace, in bounded memory.
pub struct Reader<R> {
    input: R,
    buffer: Vec<u8>,
    /// The length of the last member, which is still in the buffer.
    last_len: usize,
    /// The bytes that were read.
    pub bytes: u64,
    /// Those among them that belong to no whole member.
    pub skipped: u64,
}

impl<R: Read> Reader<R> {
    /// A reader at the start of `input`.
    pub const fn new(input: R) -> Self {
        Self { input, buffer: Vec::new(), last_len: 0, bytes: 0, skipped: 0 }
    }

    /// Returns false if the input ends before the buffer has `len` bytes.
    fn fill(&mut self, len: usize) -> io::Result<bool> {
        while self.buffer.len() < len {
            let filled = self.buffer.len();
            self.buffer.resize(filled + READ_BYTES, 0);
            let read = self.input.read(&mut self.buffer[filled..]);
            self.buffer.truncate(filled + *read.as_ref().unwrap_or(&0));
            match read {
                Ok(0) => return Ok(false),
                Ok(count) => self.bytes += count as u64,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// Whether the input is empty, or begins as a trace does.
    ///
    /// # Errors
    /// That of the input.
    pub fn is_trace(&mut self) -> io::Result<bool> {
        self.fill(MAGIC.len())?;
        Ok(self.buffer.iter().zip(MAGIC).all(|(found, expected)| *found == expected))
    }

    /// The next whole chunk, or `None` at the end.
    ///
    /// # Errors
    /// That of the input, or `InvalidData` for a later version of the format.
    pub fn next_chunk(&mut self) -> io::Result<Option<Chunk>> {
        self.buffer.drain(..std::mem::take(&mut self.last_len));
        while self.fill(HEADER_BYTES)? {
            if let Some([version, a, b, c, d, ..]) = self.buffer.strip_prefix(&MAGIC) {
                let (version, len) = (*version, u32::from_le_bytes([*a, *b, *c, *d]) as usize);
                // A member that is cut before its version is followed by the magic of the next.
                if version > VERSION && version != MAGIC[0] {
                    let text = format!(
                        "it has format version {version}, and this release reads {VERSION}"
                    );
                    return Err(io::Error::new(io::ErrorKind::InvalidData, text));
                }
                if version == VERSION
                    && (HEADER_BYTES + TRAILER_BYTES..=BYTES_MAX).contains(&len)
                    && self.fill(len)?
                    && let Some(chunk) = decode(&self.buffer[..len])
                {
                    self.last_len = len;
                    return Ok(Some(chunk));
                }
            }
            let next = self.buffer[1..].windows(MAGIC.len()).position(|window| window == MAGIC);
            let len = 1 + next.unwrap_or(self.buffer.len() - MAGIC.len());
            self.skipped += self.buffer.drain(..len).len() as u64;
        }
        self.skipped += self.buffer.drain(..).len() as u64;
        Ok(None)
    }

    /// The member of the last chunk.
    pub fn member(&self) -> &[u8] {
        &self.buffer[..self.last_len]
    }
}

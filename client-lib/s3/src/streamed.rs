//! Parts of an upload that are too large to keep in memory.

use std::io::{self, Cursor, Read};

use md5::{Digest, Md5};

use crate::Error;
use crate::object::unquoted;

/// The size and the checksum of a part. A request must state both before it sends the data.
#[derive(Default)]
pub struct PartChecksum {
    hash: Md5,
    bytes: usize,
}

impl PartChecksum {
    /// Adds the next bytes of the part.
    pub fn add(&mut self, data: &[u8]) {
        self.hash.update(data);
        self.bytes += data.len();
    }

    /// The size of the part so far.
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether a stored part with this ETag has the same data. With some kinds of encryption on the
    /// server, an ETag is no checksum, and the result is always false.
    pub fn matches(&self, etag: &str) -> bool {
        u128::from_str_radix(unquoted(etag), 16) == Ok(u128::from_be_bytes(self.md5()))
    }

    pub(crate) fn md5(&self) -> [u8; 16] {
        self.hash.clone().finalize().into()
    }
}

/// A part that is read while it is sent.
pub struct StreamedPart<'a> {
    /// The server refuses data that differs from this.
    pub checksum: PartChecksum,
    /// Returns the next piece of the part, from an offset in it. An error ends the request.
    pub read_at: &'a dyn Fn(usize) -> Result<Vec<u8>, Error>,
}

impl StreamedPart<'_> {
    pub(crate) fn reader(&self) -> impl Read {
        Reader { part: self, piece: Cursor::default(), offset: 0 }
    }
}

struct Reader<'a> {
    part: &'a StreamedPart<'a>,
    piece: Cursor<Vec<u8>>,
    /// The bytes that were returned.
    offset: usize,
}

impl Read for Reader<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let is_used_up = self.piece.position() == self.piece.get_ref().len() as u64;
        if is_used_up && self.offset < self.part.checksum.bytes {
            self.piece = Cursor::new((self.part.read_at)(self.offset).map_err(io::Error::other)?);
        }
        let count = self.piece.read(out)?;
        self.offset += count;
        Ok(count)
    }
}

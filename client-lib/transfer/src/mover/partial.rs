//! Continues the download of an object from the temporary file of an earlier attempt.
//!
//! That file ends with a [`Mark`], which lies beyond the object's size. The next attempt copies the
//! marked data into a file of its own, because the earlier mover may only be paused.

use std::hash::{Hash, Hasher};

use bb_erasure::crc32c_append;
use bb_staging::error::{Error, Result};
use bb_staging::store::open_file::{CHUNK_BYTES, OpenFile, open_source};

use super::attempt::Attempt;
use super::data::{Outlet, pieces};
use super::draft;
use super::place::{FileName, Item};

const MARK_BYTES: usize = 20;

/// Identifies the contents of an object.
pub fn version_of(object: &Item) -> u64 {
    let mut hasher = siphasher::sip::SipHasher24::new();
    (&object.etag, object.facts.size).hash(&mut hasher);
    hasher.finish()
}

/// How much of an object is durable in a temporary file.
pub struct Mark {
    /// Guards against an object that was replaced between the attempts.
    pub version: u64,
    pub end: u64,
    /// Of the data up to `end`. It guards against a torn mark and a damaged file.
    pub crc: u32,
}

impl Mark {
    pub fn encode(&self) -> Vec<u8> {
        [&self.version.to_le_bytes()[..], &self.end.to_le_bytes(), &self.crc.to_le_bytes()].concat()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (version, rest) = bytes.split_first_chunk()?;
        let (end, crc) = rest.split_first_chunk()?;
        Some(Self {
            version: u64::from_le_bytes(*version),
            end: u64::from_le_bytes(*end),
            crc: u32::from_le_bytes(crc.try_into().ok()?),
        })
    }
}

/// The start of an object, as an earlier attempt has downloaded it.
pub struct Partial {
    name: FileName,
    file: OpenFile,
    mark: Mark,
}

impl Partial {
    pub async fn find(attempt: &Attempt<'_>, target: &FileName, object: &Item) -> Option<Self> {
        for name in draft::earlier_names(attempt, target) {
            if let Some(partial) = Box::pin(Self::open(name, object)).await {
                return Some(partial);
            }
        }
        None
    }

    async fn open(name: FileName, object: &Item) -> Option<Self> {
        let file = open_source(name.session(), &name.at).await.ok()?;
        // In a shared directory, another user could have put a file under this name.
        let owner = match &file {
            OpenFile::Buffer(_) => file.attributes().await?.uid,
            OpenFile::Local(local) | OpenFile::Input(local) => {
                rustix::fs::fstat(local).ok()?.st_uid
            }
        };
        let bytes = file.read(name.session(), object.facts.size, MARK_BYTES).await.ok()?;
        let mark = Mark::decode(&bytes)?;
        let is_usable = owner == rustix::process::geteuid().as_raw()
            && mark.version == version_of(object)
            && mark.end <= object.facts.size;
        is_usable.then_some(Self { name, file, mark })
    }

    pub const fn end(&self) -> u64 {
        self.mark.end
    }

    /// Sends the data, and removes the file. After `ESTALE`, the caller starts the copy again.
    pub async fn send(self, out: &Outlet) -> Result<()> {
        let is_intact = self.send_marked(out).await == Some(self.mark.crc);
        let _ = Box::pin(self.file.close()).await;
        draft::remove(&self.name).await;
        let why = "the data of an earlier attempt is damaged";
        if is_intact { Ok(()) } else { Err(Error::new(libc::ESTALE, why)) }
    }

    /// Returns the checksum, unless a read fails.
    async fn send_marked(&self, out: &Outlet) -> Option<u32> {
        let mut crc = 0;
        for piece in pieces(std::slice::from_ref(&(0..self.mark.end)), CHUNK_BYTES) {
            let length = usize::try_from(piece.end - piece.start).ok()?;
            let read = Box::pin(self.file.read(self.name.session(), piece.start, length)).await;
            let data = read.ok().filter(|data| data.len() == length)?;
            crc = crc32c_append(crc, &data);
            out.send(piece.start, data).await;
        }
        Some(crc)
    }
}

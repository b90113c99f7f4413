//! Data path messages: block reads and writes.

use std::ops::Range;

use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::ids::{Fid, PartitionId, PgId, SessionId, Tick};
use crate::wire::{DecodeError, Reader, Writer};

/// The access rights that a capability grants.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Default)]
pub struct Rights(pub u32);

impl Rights {
    /// Reading the file's data.
    pub const READ: Self = Self(1);
    /// Writing the file's data.
    pub const WRITE: Self = Self(2);
    /// Obtaining [`Self::WRITE`] for a setuid or setgid file, which clears those bits.
    pub const DEFERRED_WRITE: Self = Self(4);
    /// Pinning and unpinning a file that is open only for reading.
    pub const PIN: Self = Self(8);
    /// The first read from the backing file system may already fill the cache, as in a cached tree.
    pub const PROMOTE: Self = Self(16);
    /// The open claims the bytes that it uses. See invariant 27 (claims).
    pub const CLAIM: Self = Self(32);
    /// Writes leave the setuid and setgid bits alone. Only root's opens get it.
    pub const KEEP_SET_ID: Self = Self(64);
    /// All rights. Used between servers.
    pub const SERVER: Self = Self(1 << 31);

    /// True if every right in `wanted` is granted.
    pub const fn allows(self, wanted: Self) -> bool {
        self.0 & Self::SERVER.0 != 0 || self.0 & wanted.0 == wanted.0
    }

    /// These rights and `more`.
    #[must_use]
    pub const fn with(self, more: Self) -> Self {
        Self(self.0 | more.0)
    }

    /// These rights, with [`Self::WRITE`] if they include [`Self::DEFERRED_WRITE`].
    #[must_use]
    pub const fn after_exchange(self) -> Self {
        if self.allows(Self::DEFERRED_WRITE) { self.with(Self::WRITE) } else { self }
    }
}

/// A session's permission to access one file. It is issued at open and accompanies every request
/// for the file's data.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Default)]
pub struct Capability {
    /// The session it was issued to.
    pub session: SessionId,
    /// The file.
    pub fid: Fid,
    /// The rights it grants.
    pub rights: Rights,
    /// Signature of the issuing server. Zero if authentication is off.
    pub signature: [u8; 16],
}

impl Capability {
    /// The capability that a server presents to other servers for `fid`.
    pub const fn server(fid: Fid) -> Self {
        Self { session: SessionId(0), fid, rights: Rights::SERVER, signature: [0; 16] }
    }

    /// Reads only the capability of an encoded [`PutBlock`] or [`GetBlock`].
    pub fn in_block_request(body: &[u8]) -> Option<Self> {
        Self::in_commit(body.get(size_of::<PgIdWire>()..)?)
    }

    /// Reads only the capability of an encoded [`crate::Commit`].
    pub fn in_commit(body: &[u8]) -> Option<Self> {
        Reader::new(body).take::<CapabilityWire>().ok().map(Self::from)
    }
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned, Clone, Copy)]
#[repr(C)]
pub(crate) struct PgIdWire {
    slot: U64,
    session: U64,
    sequence: U32,
    home: U32,
}

impl From<PgId> for PgIdWire {
    fn from(id: PgId) -> Self {
        Self {
            slot: U64::new(id.slot.0),
            session: U64::new(id.session.0),
            sequence: U32::new(id.sequence),
            home: U32::new(id.home.0),
        }
    }
}

impl From<&PgIdWire> for PgId {
    fn from(wire: &PgIdWire) -> Self {
        Self {
            slot: Tick(wire.slot.get()),
            session: SessionId(wire.session.get()),
            sequence: wire.sequence.get(),
            home: PartitionId(wire.home.get()),
        }
    }
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned, Clone, Copy)]
#[repr(C)]
pub(crate) struct CapabilityWire {
    session: U64,
    fid: [u8; 16],
    rights: U32,
    signature: [u8; 16],
}

impl From<&Capability> for CapabilityWire {
    fn from(cap: &Capability) -> Self {
        Self {
            session: U64::new(cap.session.0),
            fid: cap.fid.0.to_le_bytes(),
            rights: U32::new(cap.rights.0),
            signature: cap.signature,
        }
    }
}

impl From<&CapabilityWire> for Capability {
    fn from(wire: &CapabilityWire) -> Self {
        Self {
            session: SessionId(wire.session.get()),
            fid: Fid(u128::from_le_bytes(wire.fid)),
            rights: Rights(wire.rights.get()),
            signature: wire.signature,
        }
    }
}

/// Writes one block of a parity group. The payload is the block, of `2^block_log2` bytes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PutBlock {
    /// The group.
    pub pg: PgId,
    /// Permission to write the file.
    pub capability: Capability,
    /// Index of the block in the group: `0..N` is data, `N..N+K` is parity.
    pub index: u8,
    /// log2 of the block's size in bytes, 12 to 20.
    pub block_log2: u8,
    /// log2 of the chunk's size in bytes, 12 to `block_log2`.
    pub chunk_log2: u8,
    /// CRC32C of each chunk of the block.
    pub chunk_crcs: Vec<u32>,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned, Clone, Copy)]
#[repr(C)]
struct PutBlockWire {
    pg: PgIdWire,
    capability: CapabilityWire,
    index: u8,
    block_log2: u8,
    chunk_log2: u8,
    reserved: u8,
}

const _: () = assert!(size_of::<PutBlockWire>() == 72);

impl PutBlock {
    /// Encodes the request body.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Writer::with_capacity(size_of::<PutBlockWire>() + 4 * self.chunk_crcs.len());
        out.put(&PutBlockWire {
            pg: self.pg.into(),
            capability: (&self.capability).into(),
            index: self.index,
            block_log2: self.block_log2,
            chunk_log2: self.chunk_log2,
            reserved: 0,
        });
        put_crcs(&mut out, &self.chunk_crcs);
        out.finish()
    }

    /// Decodes a request body and checks that its sizes are consistent. The receiver must check
    /// them against the payload.
    ///
    /// # Errors
    /// [`DecodeError`].
    pub fn decode(body: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(body);
        let wire: &PutBlockWire = reader.take()?;
        if usize::from(wire.index) >= crate::MEMBERS_MAX {
            return Err(DecodeError::Field("index"));
        }
        check_log2_sizes(wire.block_log2, wire.chunk_log2)?;
        let chunk_crcs = take_crcs(&mut reader, 1 << (wire.block_log2 - wire.chunk_log2))?;
        reader.finish()?;
        Ok(Self {
            pg: (&wire.pg).into(),
            capability: (&wire.capability).into(),
            index: wire.index,
            block_log2: wire.block_log2,
            chunk_log2: wire.chunk_log2,
            chunk_crcs,
        })
    }

    /// Size of the block, in bytes.
    pub const fn block_bytes(&self) -> usize {
        1 << self.block_log2
    }
}

pub(crate) fn check_log2_sizes(block_log2: u8, chunk_log2: u8) -> Result<(), DecodeError> {
    if !(12..=20).contains(&block_log2) {
        return Err(DecodeError::Field("block_log2"));
    }
    if !(12..=block_log2).contains(&chunk_log2) {
        return Err(DecodeError::Field("chunk_log2"));
    }
    Ok(())
}

fn put_crcs(out: &mut Writer, crcs: &[u32]) {
    for crc in crcs {
        out.put(&U32::new(*crc));
    }
}

fn take_crcs(reader: &mut Reader<'_>, count: usize) -> Result<Vec<u32>, DecodeError> {
    Ok(reader.take_slice::<U32>(count)?.iter().map(|crc| crc.get()).collect())
}

/// log2 of the page size in bytes. A page is the smallest part of a chunk that can be read.
pub const PAGE_LOG2: u8 = 12;

/// Reads whole chunks of a block, or some pages of one chunk. The reply has a [`GetBlockReply`] as
/// its body and the data as its payload.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GetBlock {
    /// The group.
    pub pg: PgId,
    /// Permission to read the file.
    pub capability: Capability,
    /// Index of the block in the group.
    pub index: u8,
    /// log2 of the chunk size in bytes, from the group's record.
    pub chunk_log2: u8,
    /// First chunk.
    pub chunk_first: u16,
    /// Number of chunks, at least 1.
    pub chunk_count: u16,
    /// Further runs of chunks as (first, count), in ascending order. Their data follows in the
    /// payload.
    pub extra_runs: Vec<(u16, u16)>,
    /// For a single-chunk request: read only these pages, of `2^PAGE_LOG2` bytes each. Empty to
    /// read whole chunks.
    pub pages: Range<u8>,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned, Clone, Copy)]
#[repr(C)]
struct GetBlockWire {
    pg: PgIdWire,
    capability: CapabilityWire,
    index: u8,
    chunk_log2: u8,
    chunk_first: zerocopy::little_endian::U16,
    chunk_count: zerocopy::little_endian::U16,
    page_first: u8,
    page_end: u8,
}

const _: () = assert!(size_of::<GetBlockWire>() == 76);

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned, Clone, Copy)]
#[repr(C)]
struct RunWire {
    first: zerocopy::little_endian::U16,
    count: zerocopy::little_endian::U16,
}

const _: () = assert!(size_of::<RunWire>() == 4);

impl GetBlock {
    /// Encodes the request body.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Writer::with_capacity(
            size_of::<GetBlockWire>() + size_of::<RunWire>() * self.extra_runs.len(),
        );
        out.put(&GetBlockWire {
            pg: self.pg.into(),
            capability: (&self.capability).into(),
            index: self.index,
            chunk_log2: self.chunk_log2,
            chunk_first: self.chunk_first.into(),
            chunk_count: self.chunk_count.into(),
            page_first: self.pages.start,
            page_end: self.pages.end,
        });
        for (first, count) in &self.extra_runs {
            out.put(&RunWire { first: (*first).into(), count: (*count).into() });
        }
        out.finish()
    }

    /// The requested runs of chunks.
    pub fn runs(&self) -> impl Iterator<Item = Range<usize>> + '_ {
        let first = (self.chunk_first, self.chunk_count);
        std::iter::once(first).chain(self.extra_runs.iter().copied()).map(|(first, count)| {
            let first = usize::from(first);
            first..first + usize::from(count)
        })
    }

    /// The requested byte range within the chunk, or `None` if whole chunks are requested.
    pub fn part(&self) -> Option<Range<usize>> {
        let at = |page: u8| usize::from(page) << PAGE_LOG2;
        (!self.pages.is_empty()).then(|| at(self.pages.start)..at(self.pages.end))
    }

    /// Decodes a request body.
    ///
    /// # Errors
    /// [`DecodeError`].
    pub fn decode(body: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(body);
        let wire: &GetBlockWire = reader.take()?;
        let rest = body.len().saturating_sub(size_of::<GetBlockWire>());
        let more = reader.take_slice::<RunWire>(rest / size_of::<RunWire>())?;
        let more: Vec<(u16, u16)> = more.iter().map(|r| (r.first.get(), r.count.get())).collect();
        reader.finish()?;
        if usize::from(wire.index) >= crate::MEMBERS_MAX {
            return Err(DecodeError::Field("index"));
        }
        check_log2_sizes(20, wire.chunk_log2)?;
        let get = Self {
            pg: (&wire.pg).into(),
            capability: (&wire.capability).into(),
            index: wire.index,
            chunk_log2: wire.chunk_log2,
            chunk_first: wire.chunk_first.get(),
            chunk_count: wire.chunk_count.get(),
            extra_runs: more,
            pages: wire.page_first..wire.page_end,
        };
        let mut end = 0;
        for run in get.runs() {
            if run.is_empty() || run.start < end {
                return Err(DecodeError::Field("chunks"));
            }
            end = run.end;
        }
        let pages = 1_usize << (get.chunk_log2 - PAGE_LOG2);
        let of_one = get.chunk_count == 1 && get.extra_runs.is_empty();
        let fits = get.pages.start < get.pages.end && usize::from(get.pages.end) <= pages;
        if get.pages != (0..0) && !(of_one && fits) {
            return Err(DecodeError::Field("pages"));
        }
        Ok(get)
    }
}

/// The checksums of the reply's payload.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GetBlockReply {
    /// One CRC32C per chunk, in payload order. A request for pages gets a single CRC32C.
    pub chunk_crcs: Vec<u32>,
}

impl GetBlockReply {
    /// Encodes the reply body.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Writer::with_capacity(4 * self.chunk_crcs.len());
        put_crcs(&mut out, &self.chunk_crcs);
        out.finish()
    }

    /// Decodes a reply body.
    ///
    /// # Errors
    /// [`DecodeError`].
    pub fn decode(body: &[u8]) -> Result<Self, DecodeError> {
        Ok(Self { chunk_crcs: Self::crcs(body)?.collect() })
    }

    /// Iterates over the checksums in a reply body without allocating.
    ///
    /// # Errors
    /// [`DecodeError`].
    pub fn crcs(body: &[u8]) -> Result<impl Iterator<Item = u32>, DecodeError> {
        let mut reader = Reader::new(body);
        let crcs = reader.take_slice::<U32>(body.len() / 4)?;
        reader.finish()?;
        Ok(crcs.iter().map(|crc| crc.get()))
    }
}

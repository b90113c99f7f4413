//! Reads a file's data on a server. Any problem declines a query, because the client's ordinary
//! read knows how to retry, repair and report it.

use std::ops::Range;
use std::time::Duration;

use bb_context::Context;
use bb_erasure::crc32c;
use bb_files::FileContext;
use bb_pgio::{Limits, PgIo, ReadOptions};
use bb_proto::engine::ReadBytes;
use bb_proto::lease::CONTENTS_BYTES_MAX;
use bb_proto::meta::{
    FileHandle, FileSize, FileStart, FileState, Lookup, ReadThrough, ReadThroughReply, decode,
    encode,
};
use bb_proto::{
    Capability, Fragment, Kind, LookupReply, PgBody, PgDescriptor, RegionIndex, Rights,
    ServiceClass,
};
use bb_runtime::sync::Semaphore;
use bb_runtime::{BufMut, BufPool};
use bb_transport::{CallReply, Outgoing};

const TIMEOUT: Duration = Duration::from_secs(10);
/// Limits the buffers that reads take from the shard's pool.
const BYTES_IN_FLIGHT: u64 = 4 << 20;

/// The fragment map of a small file, if it covers all its `size` bytes.
pub(crate) fn places_of(start: FileStart, size: u64) -> Option<Vec<u8>> {
    let map = LookupReply::decode(&start.fragments).ok()?;
    let buffered: u64 = map.fragments.iter().map(|(one, _)| u64::from(one.len)).sum();
    (buffered == size && size <= map.zeros_from).then_some(start.fragments)
}

/// The sources of a read of all of a small file.
fn whole_read(file: &FileHandle) -> ReadBytes {
    let map = file.start.as_ref().and_then(|start| LookupReply::decode(&start.fragments).ok());
    let fragments = map.iter().flat_map(|map| &map.fragments);
    let buffer = fragments.map(|(one, _)| u64::from(one.len)).sum();
    ReadBytes { buffer, backing: file.size.saturating_sub(buffer) }
}

pub(super) struct Reader {
    ctx: FileContext,
    pub pool: BufPool,
    io: PgIo,
    budget: Semaphore,
}

impl Reader {
    pub fn new(ctx: &Context) -> Self {
        let Context { rt, pool, caller, shared, .. } = ctx.clone();
        Self {
            ctx: ctx.into(),
            io: PgIo::new(rt, pool.clone(), caller, shared, Limits::default()),
            pool,
            budget: Semaphore::new(BYTES_IN_FLIGHT),
        }
    }

    /// Returns the contents of an open file if it has `size` bytes, all in its first region.
    pub async fn read_and_close(&self, file: &FileHandle, size: u64) -> Option<Vec<u8>> {
        let capability = Capability::from(&file.capability);
        let contents = match size {
            _ if size != file.size || size > CONTENTS_BYTES_MAX => None,
            0 => Some(Vec::new()),
            _ => self.read(capability, size, file.start.as_ref()).await,
        };
        self.close(file, contents.is_some());
        contents
    }

    /// Closes a file in the background. `is_read` is true if the client gets its data or its places.
    pub fn close(&self, file: &FileHandle, is_read: bool) {
        let (ctx, open_id) = (self.ctx.clone(), file.open_id);
        let fid = file.capability.fid.into();
        let close = FileSize {
            capability: file.capability.clone(),
            open_id,
            ends_holder: open_id,
            reads: is_read.then(|| whole_read(file)),
            ..FileSize::default()
        };
        // If this fails, the open ends with the client's session.
        self.ctx.rt.spawn(async move {
            drop(ctx.call_file::<_, FileState>(Kind::FileClose, fid, &close).await);
        });
    }

    async fn read(
        &self,
        capability: Capability,
        size: u64,
        start: Option<&FileStart>,
    ) -> Option<Vec<u8>> {
        let _permit = self.budget.acquire(size).await;
        let map = match start {
            Some(start) => LookupReply::decode(&start.fragments).ok()?,
            None => self.lookup(&capability, RegionIndex(0), 0..size).await?,
        };
        let inline = start.map_or(&[][..], |start| &start.contents);
        if map.end < size || map.zeros_from < size {
            return None;
        }
        let buffered: u64 = map.fragments.iter().map(|(one, _)| u64::from(one.len)).sum();
        let len = u32::try_from(size).ok()?;
        let mut contents = match buffered < size {
            true => self.read_through(capability, len).await?,
            false => vec![0; len as usize],
        };
        for (fragment, group) in &map.fragments {
            let (group, start) =
                (&map.groups[*group as usize].0, usize::try_from(fragment.offset).ok()?);
            let out = contents.get_mut(start..start + fragment.len as usize)?;
            let pg_offset = fragment.pg_offset as usize;
            let options = ReadOptions::OPTIONAL;
            match group.body {
                PgBody::Inline { len, crc }
                    if len as usize == inline.len() && crc == crc32c(inline) =>
                {
                    out.copy_from_slice(inline.get(pg_offset..pg_offset + out.len())?);
                }
                _ => _ = self.io.read(&capability, group, pg_offset, out, options).await.ok()?,
            }
        }
        Some(contents)
    }

    /// A page of the fragments in a range of one region.
    pub async fn lookup(
        &self,
        capability: &Capability,
        region: RegionIndex,
        range: Range<u64>,
    ) -> Option<LookupReply> {
        let lookup = Lookup {
            capability: capability.into(),
            offset: range.start,
            len: range.end - range.start,
            ..Lookup::default()
        };
        let reply = self.call(capability, region, Kind::Lookup, encode(&lookup), None).await?;
        LookupReply::decode(&reply.body).ok()
    }

    /// Reads buffered data.
    pub async fn read_fragment(
        &self,
        capability: &Capability,
        group: &PgDescriptor,
        fragment: Fragment,
    ) -> Option<Vec<u8>> {
        let mut data = vec![0; fragment.len as usize];
        self.io
            .read(capability, group, fragment.pg_offset as usize, &mut data, ReadOptions::default())
            .await
            .ok()?;
        Some(data)
    }

    /// Also offers the file to the cache, so that the devices have it after an eviction from memory.
    async fn read_through(&self, capability: Capability, len: u32) -> Option<Vec<u8>> {
        let capability =
            Capability { rights: capability.rights.with(Rights::PROMOTE), ..capability };
        let read = ReadThrough { capability: (&capability).into(), len, ..ReadThrough::default() };
        let mut sink = self.pool.alloc(len as usize).await;
        sink.set_len(len as usize);
        let reply = self
            .call(&capability, RegionIndex(0), Kind::ReadThrough, encode(&read), Some(sink))
            .await?;
        let (crc, bytes) = (decode::<ReadThroughReply>(&reply.body).ok()?.crc, reply.payload?);
        (bytes.len() == len as usize && crc32c(&bytes) == crc).then(|| bytes.to_vec())
    }

    async fn call(
        &self,
        capability: &Capability,
        region: RegionIndex,
        kind: Kind,
        body: Vec<u8>,
        sink: Option<BufMut>,
    ) -> Option<CallReply> {
        let FileContext { rt, caller, shared, .. } = &self.ctx;
        let request = Outgoing { sink, ..Outgoing::new(kind, ServiceClass::Client, TIMEOUT, body) };
        let partition = self.ctx.partition_of(capability.fid, region);
        shared.call_primary(rt, &**caller, partition, request).await.ok()
    }
}

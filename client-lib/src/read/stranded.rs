//! Reads the buffered data of a stranded file. The file is not open and has no copy on the backing
//! file system, so this bypasses the inode table, the caches and read-through.

use std::collections::BTreeMap;
use std::ops::Range;

use bb_pgio::{ReadError, ReadOptions};
use bb_proto::meta::{self, FileStat, FileState, Lookup};
use bb_proto::stranded::{Cause, RecoverableFile, StrandedFile};
use bb_proto::{Capability, Fragment, Kind, LookupReply, RegionIndex, partition_of};
use futures_util::stream::{self, StreamExt};

use super::cache::SEGMENT_BYTES;
use super::index;
use super::map_cache::GrantedGroup;
use super::retry::{ATTEMPTS_MAX, confirm_descriptor};
use crate::client::Client;
use crate::connection::rpc::Request;
use crate::error::{Error, Result};

/// A batch ends after this many bytes.
const BATCH_BYTES: u64 = 8 << 20;
/// Maximum number of parity groups that one reader fetches concurrently.
const GROUPS_IN_FLIGHT: usize = 8;

/// A buffered range of a stranded file.
#[derive(Debug)]
#[non_exhaustive]
pub struct StrandedExtent {
    /// The range in the file, in bytes.
    pub range: Range<u64>,
    /// The data, or `None` if its parity group has lost too many blocks.
    pub data: Option<Vec<u8>>,
}

/// Reads all buffered ranges of a stranded file, dirty and clean, in ascending order.
pub struct StrandedReader {
    client: Client,
    file: RecoverableFile,
    /// Everything below this offset has been returned.
    offset: u64,
    returned_bytes: u64,
}

impl Client {
    /// Starts reading a file that this client has listed. Reading does not change the file.
    pub fn read_stranded(&self, file: &StrandedFile) -> StrandedReader {
        self.read_recoverable(&file.clone().into())
    }

    /// Like [`Self::read_stranded`], also for retained data.
    pub fn read_recoverable(&self, file: &RecoverableFile) -> StrandedReader {
        StrandedReader { client: self.clone(), file: file.clone(), offset: 0, returned_bytes: 0 }
    }
}

impl StrandedReader {
    /// Returns the next few megabytes of extents, or `None` after the last.
    ///
    /// # Errors
    /// [`Error`]. `ESTALE` if the file was truncated, purged or discarded since it was listed.
    pub async fn next_batch(&mut self) -> Result<Option<Vec<StrandedExtent>>> {
        let (mut attempt, mut deadline) = (0, None);
        while let Some((region, range)) = self.next_range()? {
            let (reply, end) = self.lookup(region, range).await?;
            let Some(extents) = self.fetch(reply, attempt).await? else {
                // The server has packed the data into another parity group.
                let rpc = &self.client.inner.rpc;
                let wait = rpc.wait_until(*deadline.get_or_insert_with(|| rpc.deadline()));
                rpc.waiting(wait, crate::waiting::Cause::BlocksMoved);
                rpc.back_off(attempt).await;
                attempt += 1;
                continue;
            };
            self.offset = end;
            self.returned_bytes += extents.iter().map(|e| e.range.end - e.range.start).sum::<u64>();
            if !extents.is_empty() {
                return Ok(Some(extents));
            }
        }
        self.check_unchanged().await.map(|()| None)
    }

    /// The first region that can hold data at or after the offset, and the range to read in it.
    fn next_range(&self) -> Result<Option<(RegionIndex, Range<u64>)>> {
        let log2 = self.file.region_log2;
        if !(20..=40).contains(&log2) {
            return Err(Error::Protocol("the region size is out of range".to_owned()));
        }
        let Ok(current) = u32::try_from(self.offset >> log2) else { return Ok(None) };
        let mut spans = self.file.regions.iter();
        let span = spans.find(|span| current < span.first.saturating_add(span.count));
        let Some(region) = span.map(|span| span.first.max(current)) else { return Ok(None) };
        let start = u64::from(region).saturating_mul(1 << log2);
        let range = start.max(self.offset)..start.saturating_add(1 << log2).min(self.file.size);
        Ok((!range.is_empty()).then_some((RegionIndex(region), range)))
    }

    /// Returns the first batch of fragments in `range`, and the offset up to which it is complete.
    async fn lookup(&self, region: RegionIndex, range: Range<u64>) -> Result<(LookupReply, u64)> {
        let (rpc, file) = (&self.client.inner.rpc, &self.file);
        let partition = partition_of(file.fid(), region, rpc.map().partition_count());
        let (capability, len) = (file.capability.clone(), range.end - range.start);
        let body = meta::encode(&Lookup {
            capability,
            offset: range.start,
            len,
            readahead: 0,
            rest_of_group: None,
            records: None,
        });
        let response = rpc.call(partition, &Request::new(Kind::Lookup, body)).await?;
        let mut reply = LookupReply::decode(&response.body)
            .map_err(|error| Error::Protocol(format!("fragment map: {error}")))?;
        let is_outside = |(fragment, _): &(Fragment, u32)| {
            fragment.offset < range.start || fragment.end() > reply.end
        };
        if !(range.start + 1..=range.end).contains(&reply.end)
            || reply.fragments.iter().any(is_outside)
        {
            return Err(Error::Protocol("fragment map: outside the requested range".to_owned()));
        }
        if let Some(size) = file.truncating.filter(|_| reply.epoch < file.epoch) {
            reply.fragments.retain_mut(|(fragment, _)| {
                let kept = size.saturating_sub(fragment.offset);
                fragment.len = fragment.len.min(u32::try_from(kept).unwrap_or(u32::MAX));
                fragment.len > 0
            });
        }
        let mut bytes = 0;
        let excess = reply.fragments.iter().position(|(fragment, _)| {
            let is_full = bytes >= BATCH_BYTES;
            bytes += u64::from(fragment.len);
            is_full
        });
        let end = excess.map_or(reply.end, |at| reply.fragments[at].0.offset);
        reply.fragments.truncate(excess.unwrap_or(usize::MAX));
        Ok((reply, end))
    }

    /// Fetches the data of the fragments. Returns `None` if they must be looked up again.
    async fn fetch(&self, reply: LookupReply, attempt: u32) -> Result<Option<Vec<StrandedExtent>>> {
        let mut by_group: BTreeMap<usize, Vec<Fragment>> = BTreeMap::new();
        for (fragment, group) in reply.fragments {
            by_group.entry(group as usize).or_default().push(fragment);
        }
        let fetches = by_group.into_iter().map(|(group, fragments)| {
            let (descriptor, permission) = reply.groups[group].clone();
            self.fetch_group(GrantedGroup { descriptor, permission }, fragments, attempt)
        });
        let mut fetched = stream::iter(fetches).buffer_unordered(GROUPS_IN_FLIGHT);
        let mut extents = Vec::new();
        while let Some(group) = fetched.next().await {
            let Some(group) = group? else { return Ok(None) };
            extents.extend(group);
        }
        extents.sort_by_key(|extent: &StrandedExtent| extent.range.start);
        Ok(Some(extents))
    }

    /// Fetches the part of a group that spans all of `fragments`.
    async fn fetch_group(
        &self,
        group: GrantedGroup,
        fragments: Vec<Fragment>,
        attempt: u32,
    ) -> Result<Option<Vec<StrandedExtent>>> {
        let inner = &self.client.inner;
        let within = |f: &Fragment| f.pg_offset as usize..f.pg_offset as usize + f.len as usize;
        let start = fragments.iter().map(|f| within(f).start).min().unwrap_or(0);
        let end = fragments.iter().map(|f| within(f).end).max().unwrap_or(0);
        // If the home partition confirms the group, a member without its block has lost it.
        let confirmed = if attempt > 1 {
            confirm_descriptor(&inner.rpc, group.descriptor.pg).await?
        } else {
            None
        };
        let options = ReadOptions { stale_is_missing: confirmed.is_some(), is_optional: false };
        let descriptor = confirmed.as_ref().unwrap_or(&group.descriptor);
        let share = ((end - start + 2 * SEGMENT_BYTES) as u64).min(inner.buffers.read_bytes_max());
        let _permit = inner.buffers.read_budget().acquire(share).await;
        let capability = group.capability(&Capability::from(&self.file.capability));
        let mut bytes = vec![0; end - start];
        let is_readable =
            match inner.io.read(&capability, descriptor, start, &mut bytes, options).await {
                Ok(_) => true,
                Err(ReadError::Stale) if attempt < ATTEMPTS_MAX => return Ok(None),
                Err(ReadError::Stale | ReadError::Lost { .. }) => false,
                Err(error) => return Err(error.into()),
            };
        let extent = |fragment: &Fragment| {
            let from = within(fragment).start - start;
            let data = is_readable.then(|| bytes[from..][..index(fragment.len.into())].to_vec());
            StrandedExtent { range: fragment.offset..fragment.end(), data }
        };
        Ok(Some(fragments.iter().map(extent).collect()))
    }

    /// Data that left the buffer during the read looks like a hole, so check that none did.
    async fn check_unchanged(&self) -> Result<()> {
        let (inner, file) = (&self.client.inner, &self.file);
        let epoch = if file.cause() == Cause::Stranded {
            let query = FileStat { fid: file.fid().into(), ..FileStat::default() };
            let request = Request::new(Kind::FileStat, meta::encode(&query));
            let reply = inner.rpc.call(inner.rpc.record_partition(file.fid()), &request).await?;
            let state: FileState = meta::decode(&reply.body)?;
            state.known.then_some(state.epoch)
        } else {
            // An emptied file may have got new data, and a replaced one has no state.
            match self.client.stranded_file(file.fid()).await {
                Ok(now) => (now.stamp == file.stamp).then_some(now.epoch),
                Err(error)
                    if [libc::ENOENT, libc::EINVAL, libc::EPERM].contains(&error.errno()) =>
                {
                    None
                }
                Err(error) => return Err(error),
            }
        };
        let has_all = file.truncating.is_some() || self.returned_bytes >= file.buffered_bytes();
        if epoch == Some(file.epoch) && has_all {
            return Ok(());
        }
        Err(Error::errno_of(libc::ESTALE, "the file changed in the buffer while it was being read"))
    }
}

//! Writes an object, in parts if it is large.

use std::collections::VecDeque;

use bb_staging::error::{Error, Result};
use bb_staging::store::open_file::CHUNK_BYTES;
use bb_staging::store::tree::SourceAttributes;
use futures_util::future::LocalBoxFuture;

use super::attempt::Attempt;
use super::data::Chunk;
use super::object::{Metadata, Object, PART_BYTES, PARTS_IN_FLIGHT, SECOND_NS, metadata};

const PART_BYTES_MAX: usize = 1 << 30;
/// S3 allows 10,000 parts. Those of a stream of unknown size double after each tenth of that.
const PARTS_MAX: usize = 10_000;

/// An object that is being written. It appears only when it is complete.
pub struct Upload<'a> {
    attempt: &'a Attempt<'a>,
    object: &'a Object,
    metadata: Metadata,
    /// The size of the first parts.
    part_bytes: usize,
    has_size: bool,
    buffer: Vec<u8>,
    /// The bytes that were added.
    end: u64,
    /// The id of a multipart upload.
    id: Option<String>,
    in_flight: VecDeque<LocalBoxFuture<'static, Result<String>>>,
    etags: Vec<String>,
}

impl<'a> Upload<'a> {
    pub fn new(
        attempt: &'a Attempt<'a>,
        object: &'a Object,
        facts: &SourceAttributes,
        size: Option<u64>,
    ) -> Self {
        let size = usize::try_from(size.unwrap_or(0)).unwrap_or(usize::MAX);
        let part_bytes = size.div_ceil(PARTS_MAX).clamp(PART_BYTES, PART_BYTES_MAX);
        Self {
            attempt,
            object,
            metadata: metadata(facts, libc::S_IFREG),
            part_bytes,
            has_size: size > 0,
            buffer: Vec::with_capacity(size.min(part_bytes)),
            end: 0,
            id: None,
            in_flight: VecDeque::new(),
            etags: Vec::new(),
        }
    }

    fn parts(&self) -> usize {
        self.etags.len() + self.in_flight.len()
    }

    fn next_part_bytes(&self) -> usize {
        let doublings = if self.has_size { 0 } else { self.parts() / (PARTS_MAX / 10) };
        (self.part_bytes << doublings).min(PART_BYTES_MAX)
    }

    /// Waits until at most `count` parts are in flight.
    async fn drain(&mut self, count: usize) -> Result<()> {
        while self.in_flight.len() > count
            && let Some(part) = self.in_flight.pop_front()
        {
            self.etags.push(part.await?);
        }
        Ok(())
    }

    async fn send_part(&mut self) -> Result<()> {
        let (attempt, object) = (self.attempt, self.object);
        if self.id.is_none() {
            let (metadata, since_ns) = (self.metadata.clone(), attempt.started_ns - SECOND_NS);
            if attempt.grant.attempt > 1 {
                // The user may lack the right to list uploads.
                let _ = object
                    .request(attempt, move |bucket, key| bucket.abort_uploads(key, since_ns))
                    .await;
            }
            self.id = Some(
                object
                    .request(attempt, move |bucket, key| bucket.begin_upload(key, &metadata))
                    .await?,
            );
        }
        self.drain((PART_BYTES * PARTS_IN_FLIGHT / self.next_part_bytes()).saturating_sub(1))
            .await?;
        let number =
            u16::try_from(self.parts() + 1).ok().filter(|it| usize::from(*it) <= PARTS_MAX);
        let number = number.ok_or_else(|| Error::from_errno(libc::EFBIG))?;
        let (id, data) = (self.id.clone().unwrap_or_default(), std::mem::take(&mut self.buffer));
        self.in_flight.push_back(
            object.request(attempt, move |bucket, key| bucket.put_part(key, &id, number, &data)),
        );
        Ok(())
    }

    async fn append(&mut self, mut data: &[u8]) -> Result<()> {
        while !data.is_empty() {
            if self.buffer.len() == self.next_part_bytes() {
                self.send_part().await?;
                self.buffer.reserve_exact(self.next_part_bytes());
            }
            let (now, later) =
                data.split_at(data.len().min(self.next_part_bytes() - self.buffer.len()));
            self.buffer.extend_from_slice(now);
            (self.end, data) = (self.end + now.len() as u64, later);
        }
        Ok(())
    }

    /// An object has no holes.
    async fn fill_to(&mut self, offset: u64) -> Result<()> {
        while self.end < offset {
            let count = usize::try_from(offset - self.end).unwrap_or(usize::MAX).min(CHUNK_BYTES);
            self.attempt.pace(count as u64).await;
            self.append(&vec![0; count]).await?;
        }
        Ok(())
    }

    pub async fn write(&mut self, chunk: &Chunk) -> Result<()> {
        self.fill_to(chunk.offset).await?;
        self.append(&chunk.data).await
    }

    async fn send_rest(&mut self, size: u64) -> Result<()> {
        self.fill_to(size).await?;
        if self.id.is_some() {
            self.send_part().await?;
        }
        self.drain(0).await?;
        self.attempt.await_lease().await
    }

    pub async fn publish(mut self, size: u64) -> Result<()> {
        let attempt = self.attempt;
        let mut result = attempt.until_stopped(self.send_rest(size)).await;
        if result.is_ok() {
            let (id, metadata) = (self.id.clone(), self.metadata.clone());
            let (etags, data) = (std::mem::take(&mut self.etags), std::mem::take(&mut self.buffer));
            let last = self.object.request(attempt, move |bucket, key| match id {
                Some(id) => bucket.complete_upload(key, &id, &etags),
                None => bucket.put(key, &metadata, &data),
            });
            result = last.await;
        }
        if result.is_err() {
            self.abandon().await;
        }
        result
    }

    pub async fn abandon(self) {
        let Some(id) = self.id else { return };
        // A part that ends after the abort would stay in the bucket.
        futures_util::future::join_all(self.in_flight).await;
        let _ = self
            .object
            .request(self.attempt, move |bucket, key| bucket.abort_upload(key, &id))
            .await;
    }
}

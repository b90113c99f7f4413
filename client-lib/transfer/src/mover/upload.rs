//! Writes an object, in parts if it is large.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use bb_s3::PartChecksum;
use bb_staging::error::{Error, Result};
use bb_staging::store::open_file::CHUNK_BYTES;
use bb_staging::store::tree::SourceAttributes;
use futures_util::future::LocalBoxFuture;

use super::attempt::Attempt;
use super::data::Chunk;
use super::object::{Metadata, Object, PART_BYTES, SECOND_NS, metadata, parts_in_flight};
use super::place::FileName;
use super::streamed::{Part, SourceFile};

const PART_BYTES_MAX: usize = 1 << 30;
/// S3 allows 10,000 parts. Those of a stream of unknown size double after each tenth of that.
const PARTS_MAX: usize = 10_000;
/// If the memory holds fewer parts, they are streamed from their file.
const PARTS_IN_MEMORY_MIN: usize = 7;
/// The memory for a streamed part: a chunk, its predecessor and the buffers of its connection.
const STREAM_BYTES: usize = 3 * CHUNK_BYTES;

/// An object that is being written. It appears only when it is complete.
pub struct Upload<'a> {
    attempt: &'a Attempt<'a>,
    object: &'a Object,
    metadata: Metadata,
    /// The size of the first parts.
    part_bytes: usize,
    has_size: bool,
    window_bytes: usize,
    /// The source has not changed since the first attempt, whose upload therefore has its metadata.
    may_resume: bool,
    /// The ETags of the parts that earlier attempts have stored, by their numbers.
    stored: BTreeMap<u16, String>,
    /// Set if the parts are streamed. `checksum` then takes the place of `buffer`.
    source: Option<Rc<SourceFile>>,
    checksum: PartChecksum,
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
        window_bytes: usize,
    ) -> Self {
        let size = usize::try_from(size.unwrap_or(0)).unwrap_or(usize::MAX);
        let part_bytes = size.div_ceil(PARTS_MAX).clamp(PART_BYTES, PART_BYTES_MAX);
        Self {
            attempt,
            object,
            metadata: metadata(facts, libc::S_IFREG),
            part_bytes,
            has_size: size > 0,
            window_bytes,
            may_resume: facts.ctime_ns < attempt.started_ns,
            stored: BTreeMap::new(),
            source: None,
            checksum: PartChecksum::default(),
            buffer: Vec::with_capacity(size.min(part_bytes)),
            end: 0,
            id: None,
            in_flight: VecDeque::new(),
            etags: Vec::new(),
        }
    }

    /// Tells the upload that its data is the whole of `file`, so that it need not keep large parts.
    pub async fn set_source(&mut self, file: &FileName, size: u64) -> Result<()> {
        let is_large = size > self.window_bytes.max(self.part_bytes) as u64;
        if is_large && parts_in_flight(self.window_bytes, self.part_bytes) < PARTS_IN_MEMORY_MIN {
            self.buffer = Vec::new();
            self.source = Some(SourceFile::open(file).await?);
        }
        Ok(())
    }

    /// The bytes that the current part lacks.
    fn room(&self) -> usize {
        self.next_part_bytes() - self.buffer.len() - self.checksum.bytes()
    }

    fn take_part(&mut self) -> Part {
        let Some(source) = &self.source else {
            return Part::InMemory(std::mem::take(&mut self.buffer));
        };
        let checksum = std::mem::take(&mut self.checksum);
        Part::InFile {
            reader: source.reader(),
            start: self.end - checksum.bytes() as u64,
            checksum,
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

    /// Takes over the upload of an earlier attempt, or starts one. Returns its id.
    async fn begin(&mut self) -> Result<String> {
        let attempt = self.attempt;
        let since_ns = attempt.started_ns - SECOND_NS;
        // Errors are ignored, because the user may lack the right to list uploads.
        if attempt.grant.attempt > 1 {
            if self.may_resume {
                let found = self
                    .object
                    .request(attempt, move |bucket, key| bucket.unfinished_upload(key, since_ns));
                if let Ok(Some(upload)) = found.await {
                    self.stored = upload.etags;
                    return Ok(upload.id);
                }
            }
            let _ = self
                .object
                .request(attempt, move |bucket, key| bucket.abort_uploads(key, since_ns))
                .await;
        }
        let metadata = self.metadata.clone();
        self.object.request(attempt, move |bucket, key| bucket.begin_upload(key, &metadata)).await
    }

    async fn send_part(&mut self) -> Result<()> {
        if self.id.is_none() {
            self.id = Some(self.begin().await?);
        }
        let held_bytes = if self.source.is_some() { STREAM_BYTES } else { self.next_part_bytes() };
        self.drain(parts_in_flight(self.window_bytes, held_bytes) - 1).await?;
        let number =
            u16::try_from(self.parts() + 1).ok().filter(|it| usize::from(*it) <= PARTS_MAX);
        let number = number.ok_or_else(|| Error::from_errno(libc::EFBIG))?;
        let id = self.id.clone().unwrap_or_default();
        let part = self.take_part();
        let stored = self.stored.remove(&number);
        self.in_flight.push_back(self.object.request(self.attempt, move |bucket, key| {
            match stored.filter(|etag| part.has_etag(etag)) {
                Some(etag) => Ok(etag),
                None => part.send(bucket, key, &id, number),
            }
        }));
        Ok(())
    }

    async fn append(&mut self, mut data: &[u8]) -> Result<()> {
        while !data.is_empty() {
            if self.room() == 0 {
                self.send_part().await?;
                if self.source.is_none() {
                    self.buffer.reserve_exact(self.next_part_bytes());
                }
            }
            let (now, later) = data.split_at(data.len().min(self.room()));
            match self.source {
                Some(_) => self.checksum.add(now),
                None => self.buffer.extend_from_slice(now),
            }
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
            // A large hole needs no reads, and would keep the mover from renewing its claim.
            self.attempt.rt.yield_to_io().await;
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
        drop(self.source);
        let Some(id) = self.id.filter(|_| !self.attempt.will_resume()) else { return };
        // A part that ends after the abort would stay in the bucket.
        futures_util::future::join_all(self.in_flight).await;
        let _ = self
            .object
            .request(self.attempt, move |bucket, key| bucket.abort_upload(key, &id))
            .await;
    }
}

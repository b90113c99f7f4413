//! Uploads parts without keeping them in memory.
//!
//! S3 allows 10,000 parts, so those of a huge file have hundreds of megabytes. The copy then only
//! computes their checksums, and each request reads its part from the source a second time.

use std::rc::{Rc, Weak};
use std::sync::mpsc::{SyncSender, sync_channel};

use bb_s3::{Bucket, PartChecksum, StreamedPart};
use bb_staging::error::{Error, Result};
use bb_staging::store::open_file::{CHUNK_BYTES, OpenFile, open_source};
use futures_channel::mpsc::{UnboundedSender, unbounded};
use futures_util::stream::StreamExt;

use super::data::changed;
use super::place::FileName;

/// The source of an upload. When it is dropped, the requests in flight fail at their next read.
pub struct SourceFile {
    name: FileName,
    file: OpenFile,
}

/// A read that the thread of a request waits for.
struct Read {
    offset: u64,
    length: usize,
    reply: SyncSender<Result<Vec<u8>>>,
}

/// Gives the thread of a request access to the source.
pub struct Reader(UnboundedSender<Read>);

fn cancelled() -> Error {
    Error::from_errno(libc::ECANCELED)
}

impl SourceFile {
    pub async fn open(name: &FileName) -> Result<Rc<Self>> {
        let file = Box::pin(open_source(name.session(), &name.at)).await?;
        Ok(Rc::new(Self { name: name.clone(), file }))
    }

    /// Starts a task that serves reads until the reader is dropped.
    pub fn reader(self: &Rc<Self>) -> Reader {
        let (sender, mut reads) = unbounded::<Read>();
        let source = Rc::downgrade(self);
        self.name.session().rt.spawn(async move {
            while let Some(read) = reads.next().await {
                let _ = read.reply.send(Self::read(&source, &read).await);
            }
        });
        Reader(sender)
    }

    async fn read(source: &Weak<Self>, read: &Read) -> Result<Vec<u8>> {
        let source = source.upgrade().ok_or_else(cancelled)?;
        let session = source.name.session();
        let data = Box::pin(source.file.read(session, read.offset, read.length)).await?;
        if data.len() == read.length { Ok(data) } else { Err(changed()) }
    }
}

impl Reader {
    fn read(&self, offset: u64, length: usize) -> Result<Vec<u8>> {
        let (reply, result) = sync_channel(1);
        self.0.unbounded_send(Read { offset, length, reply }).map_err(|_| cancelled())?;
        result.recv().map_err(|_| cancelled())?
    }
}

/// A complete part of an upload.
pub enum Part {
    InMemory(Vec<u8>),
    InFile { reader: Reader, start: u64, checksum: PartChecksum },
}

impl Part {
    pub fn has_etag(&self, etag: &str) -> bool {
        match self {
            Self::InMemory(data) => {
                let mut checksum = PartChecksum::default();
                checksum.add(data);
                checksum.matches(etag)
            }
            Self::InFile { checksum, .. } => checksum.matches(etag),
        }
    }

    /// Blocks until the part is stored, and returns its ETag.
    pub fn send(
        self,
        bucket: &Bucket,
        key: &str,
        upload: &str,
        number: u16,
    ) -> std::result::Result<String, bb_s3::Error> {
        match self {
            Self::InMemory(data) => bucket.put_part(key, upload, number, &data),
            Self::InFile { reader, start, checksum } => {
                let size = checksum.bytes();
                let read_at = &|offset: usize| {
                    let read = reader.read(start + offset as u64, CHUNK_BYTES.min(size - offset));
                    read.map_err(|why| bb_s3::Error {
                        errno: why.errno().unwrap_or(libc::EIO),
                        message: format!("cannot read the source: {why}"),
                    })
                };
                bucket.put_streamed_part(key, upload, number, &StreamedPart { checksum, read_at })
            }
        }
    }
}

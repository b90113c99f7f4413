//! An open file, local or in the buffer, and a reader that skips its holes.

use std::borrow::Borrow;
use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::ops::Range;
use std::os::fd::{AsRawFd, IntoRawFd};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::sync::Arc;

use bb_proto::meta::Attributes;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use super::location::Location;
use super::tree::SourceAttributes;
use crate::error::Error;
use crate::invariant::check;
use crate::session::Session;

/// The size of one read: half a parity group.
pub const CHUNK_BYTES: usize = 1 << 20;
/// The smallest copy buffer. A file that has grown since its stat is read in chunks of at least
/// this size.
const BUFFER_BYTES_MIN: usize = 32 << 10;
/// A file above this size is searched for holes whatever its block count says. That count can be too
/// high, for example after a preallocation, and the search costs little beside the copy.
const ALWAYS_SEEK_BYTES: u64 = 16 << 20;
/// Data ranges are extended to a multiple of this size. The buffer's holes can be as small as a byte,
/// and finding one takes several requests.
const HOLE_ALIGNMENT_BYTES: u64 = 4096;

/// An open file, local or in the buffer.
pub enum OpenFile {
    /// A file of this host.
    Local(Arc<File>),
    /// A file of a cluster.
    Buffer(bb_client::File),
    /// Standard input. It is read sequentially from its current position.
    Input(Arc<File>),
}

/// Whether a copy should search the file for holes.
pub const fn may_be_sparse(facts: &SourceAttributes) -> bool {
    facts.blocks.saturating_mul(512) < facts.size || facts.size > ALWAYS_SEEK_BYTES
}

/// Reads the data of a file in order, and skips its holes.
pub struct Chunks<'a> {
    session: &'a Session,
    reader: &'a OpenFile,
    /// The expected size of the file.
    size: u64,
    /// The end of the latest chunk. After the last chunk, it is the end of the file.
    pub offset: u64,
    /// The offset at which the next hole may begin.
    data_end: u64,
    ended: bool,
}

impl<'a> Chunks<'a> {
    /// Starts at the beginning of a file that is expected to have `size` bytes.
    pub const fn new(
        session: &'a Session,
        reader: &'a OpenFile,
        size: u64,
        skips_holes: bool,
    ) -> Self {
        let data_end = if skips_holes { 0 } else { u64::MAX };
        Self { session, reader, size, offset: 0, data_end, ended: false }
    }

    /// Returns the next chunk, which is empty at the end of the file.
    pub async fn next(&mut self) -> Result<Vec<u8>, Error> {
        if !self.ended && self.offset >= self.data_end {
            let data = self.reader.next_data(self.session, self.offset).await?;
            self.ended = data.is_empty();
            self.offset = self.offset.max(data.start);
            // If the data reaches the end of the file, a short read ends the copy without a search.
            let aligned = data.end.checked_next_multiple_of(HOLE_ALIGNMENT_BYTES);
            self.data_end = aligned.filter(|_| data.end < self.size).unwrap_or(u64::MAX);
        }
        if self.ended {
            return Ok(Vec::new());
        }
        // The caller would take an empty chunk for the end of the file.
        check(self.offset < self.data_end, "a read starts before the next hole")?;
        let left = usize::try_from(self.data_end - self.offset).unwrap_or(usize::MAX);
        let len = chunk_len(self.size, self.offset).min(left);
        check((1..=buffer_bytes(self.size)).contains(&len), "a read fits its copy buffer")?;
        let chunk = self.reader.read(self.session, self.offset, len).await?;
        self.ended = chunk.len() < len;
        self.offset += chunk.len() as u64;
        Ok(chunk)
    }
}

/// The copy buffer size for a file of `size` bytes.
pub fn buffer_bytes(size: u64) -> usize {
    let whole = usize::try_from(size.saturating_add(1)).unwrap_or(CHUNK_BYTES);
    whole.clamp(BUFFER_BYTES_MIN, CHUNK_BYTES)
}

/// The number of bytes to read at `offset`. It includes one byte past the expected size, so that
/// the last chunk also detects end of file. If that byte exists, the file has grown by an unknown
/// amount.
fn chunk_len(size: u64, offset: u64) -> usize {
    match size.checked_sub(offset) {
        Some(left) => usize::try_from(left.saturating_add(1))
            .map_or(CHUNK_BYTES, |left| left.min(buffer_bytes(size))),
        None => buffer_bytes(size),
    }
}

/// Opens a file for reading.
pub async fn open_source(session: &Session, side: &Location) -> Result<OpenFile, Error> {
    match side {
        Location::Buffer(path) => {
            let file = session.client.open(path, libc::O_RDONLY, 0).await;
            file.map(OpenFile::Buffer).map_err(Error::from)
        }
        Location::Local(path) => {
            let path = path.clone();
            // O_NONBLOCK: if a FIFO has replaced the file, a plain open would block.
            let open =
                move || OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(&path);
            let file = session.local(open).await?;
            Ok(OpenFile::Local(Arc::new(file)))
        }
    }
}

impl OpenFile {
    /// Reads `len` bytes, or fewer at the end of the file.
    pub async fn read(&self, session: &Session, offset: u64, len: usize) -> Result<Vec<u8>, Error> {
        match self {
            Self::Buffer(file) => {
                let mut chunk = vec![0; len];
                let read = file.pread(&mut chunk, offset).await;
                chunk.truncate(read?);
                Ok(chunk)
            }
            Self::Input(file) => {
                let file = file.clone();
                Ok(session.local(move || read_input(&file, len)).await?)
            }
            Self::Local(file) => {
                let file = file.clone();
                let read = session.local(move || read_chunk(&file, offset, len)).await;
                read.map_err(Error::from)
            }
        }
    }

    /// Writes a whole chunk.
    pub async fn write(
        &self,
        session: &Session,
        offset: u64,
        chunk: impl Borrow<Vec<u8>> + Send + 'static,
    ) -> Result<(), Error> {
        match self {
            Self::Buffer(file) => {
                let chunk = chunk.borrow();
                // After a short write, the next one reports the reason.
                let mut done = 0;
                while done < chunk.len() {
                    let write = file.pwrite(&chunk[done..], offset + done as u64);
                    let written = session.stalls.timed(write).await?;
                    let left = chunk.len() - done;
                    check((1..=left).contains(&written), "a write takes a part of its data")?;
                    done += written;
                }
                Ok(())
            }
            Self::Local(file) | Self::Input(file) => {
                let file = file.clone();
                let written =
                    session.local(move || file.write_all_at(chunk.borrow(), offset)).await;
                written.map_err(Error::from)
            }
        }
    }

    /// Finds the first range of data at or after `offset`. If there is none, the result is an empty
    /// range at the end of the file.
    async fn next_data(&self, session: &Session, offset: u64) -> Result<Range<u64>, Error> {
        let found = match self {
            Self::Buffer(file) => next_buffer_data(file, offset).await.map_err(Error::from),
            Self::Local(file) => {
                let file = file.clone();
                let found = session.local(move || next_local_data(&file, offset)).await;
                found.map_err(Error::from)
            }
            Self::Input(_) => return Ok(offset..u64::MAX),
        };
        match found {
            // The server or the file system cannot report holes.
            Err(why) if matches!(why.errno(), Some(libc::EOPNOTSUPP | libc::EINVAL)) => {
                Ok(offset..u64::MAX)
            }
            found => found,
        }
    }

    /// False for a device, on which a skipped range would keep its old contents.
    pub async fn can_have_holes(&self, session: &Session) -> bool {
        match self {
            Self::Buffer(_) => true,
            Self::Local(file) | Self::Input(file) => {
                let file = file.clone();
                session.local(move || file.metadata()).await.is_ok_and(|of| of.is_file())
            }
        }
    }

    /// Truncates or extends the file.
    pub async fn set_len(&self, session: &Session, size: u64) -> Result<(), Error> {
        match self {
            Self::Buffer(file) => Ok(session.stalls.timed(file.truncate(size)).await?),
            Self::Local(file) | Self::Input(file) => {
                let file = file.clone();
                Ok(session.local(move || file.set_len(size)).await?)
            }
        }
    }

    /// Makes the written data durable.
    pub async fn fsync(&self, session: &Session) -> Result<(), Error> {
        match self {
            Self::Buffer(file) => {
                let synced = session.stalls.timed(file.fsync()).await;
                synced.map_err(Error::from)
            }
            Self::Local(file) | Self::Input(file) => {
                let file = file.clone();
                let synced = session.local(move || file.sync_all()).await;
                synced.map_err(Error::from)
            }
        }
    }

    /// The attributes of a file in the buffer; `None` for a local file.
    pub async fn attributes(&self) -> Option<Attributes> {
        match self {
            Self::Buffer(file) => file.fstat().await.ok(),
            Self::Local(_) | Self::Input(_) => None,
        }
    }

    /// Closes the target. For a file in the buffer, this first flushes the remaining writes.
    pub async fn close_written(self, session: &Session) -> Result<(), Error> {
        match self {
            Self::Buffer(_) => session.stalls.timed(self.close()).await,
            // All calls have completed, so no other thread holds a reference.
            Self::Local(file) | Self::Input(file) => match Arc::into_inner(file) {
                Some(file) => {
                    let closed = session.local(move || close_local(file)).await;
                    closed.map_err(Error::from)
                }
                None => Ok(()),
            },
        }
    }

    /// Closes a file that was only read.
    pub async fn close(self) -> Result<(), Error> {
        match self {
            Self::Buffer(file) => file.close().await.map_err(Error::from),
            Self::Local(_) | Self::Input(_) => Ok(()),
        }
    }
}

async fn next_buffer_data(file: &bb_client::File, offset: u64) -> bb_client::Result<Range<u64>> {
    let data = async {
        // The result comes from servers, and must not move the copy backwards.
        let start = file.seek_data(offset).await?.max(offset);
        Ok::<_, bb_client::Error>(start..file.seek_hole(start).await?.max(start + 1))
    };
    match data.await {
        Err(error) if error.errno() == libc::ENXIO => Ok(file.size_hint()..file.size_hint()),
        data => data,
    }
}

fn next_local_data(file: &File, offset: u64) -> io::Result<Range<u64>> {
    let data = seek(file, SeekFrom::Data(offset))
        .and_then(|start| Ok(start..seek(file, SeekFrom::Hole(start))?));
    match data {
        Ok(data) if data.start >= offset && !data.is_empty() => Ok(data),
        // Some file systems accept any seek without carrying it out.
        Ok(_) | Err(Errno::SPIPE) => Ok(offset..u64::MAX),
        Err(Errno::NXIO) => file.metadata().map(|of| of.len()..of.len()),
        Err(errno) => Err(errno.into()),
    }
}

/// Closes a file and returns the result of close(2), where NFS reports ENOSPC.
fn close_local(file: File) -> io::Result<()> {
    // SAFETY: `into_raw_fd` transfers ownership of the descriptor to this call.
    if unsafe { libc::close(file.into_raw_fd()) } == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Reads `len` bytes, or fewer at end of file.
fn read_chunk(file: &File, offset: u64, len: usize) -> io::Result<Vec<u8>> {
    let mut chunk = vec![0; len];
    let mut done = 0;
    while done < len {
        match file.read_at(&mut chunk[done..], offset + done as u64) {
            Ok(0) => break,
            Ok(count) => done += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    chunk.truncate(done);
    Ok(chunk)
}

/// Reads the next `len` bytes of a stream, or fewer at its end.
fn read_input(file: &File, len: usize) -> io::Result<Vec<u8>> {
    let mut chunk = Vec::with_capacity(len);
    let mut rest = file.take(len as u64);
    loop {
        match rest.read_to_end(&mut chunk) {
            // Another process that shares the pipe can make it non-blocking.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                let mut wait =
                    libc::pollfd { fd: file.as_raw_fd(), events: libc::POLLIN, revents: 0 };
                // SAFETY: the pointer is to one `pollfd` that outlives the call.
                unsafe { libc::poll(&raw mut wait, 1, -1) };
            }
            result => return result.map(|_| chunk),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::FromRawFd;

    use super::*;

    #[test]
    fn grown_file_is_read_in_full_chunks() {
        assert_eq!(chunk_len(100, 0), 101);
        assert_eq!(chunk_len(100, 101), BUFFER_BYTES_MIN);
        assert_eq!(chunk_len(0, 1), BUFFER_BYTES_MIN);
        assert_eq!(chunk_len(u64::MAX, 0), CHUNK_BYTES);
        let size = 3 * CHUNK_BYTES as u64;
        assert_eq!(chunk_len(size, size), 1);
        assert_eq!(chunk_len(size, size + 1), CHUNK_BYTES);
    }

    #[test]
    fn close_errors_are_reported() {
        // SAFETY: this descriptor number cannot be open, so no descriptor in use is closed.
        let file = unsafe { File::from_raw_fd(i32::MAX) };
        let error = close_local(file).expect_err("it was never open");
        assert_eq!(error.raw_os_error(), Some(libc::EBADF));
    }
}

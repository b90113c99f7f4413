//! Copies one file for `bbctl cp`, reading the next chunk while the previous one is written.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek};
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, IntoRawFd};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown};
use std::path::Path;
use std::sync::Arc;

use bb_proto::meta::Attributes;
use futures_util::future::join;
use rustix::fs::{AtFlags, CWD, SeekFrom, Timespec, Timestamps, seek, utimensat};
use rustix::io::Errno;

use crate::copy::Copy;
use crate::copy_links;
use crate::error::CommandError;
use crate::location::Location;
use crate::progress::Total;
use crate::session::Session;
use crate::tree::{self, SourceAttributes};

/// The size of one read: half a parity group.
const CHUNK_BYTES: usize = 1 << 20;
/// The smallest copy buffer. A file that has grown since its stat is read in chunks of at least
/// this size.
const BUFFER_BYTES_MIN: usize = 32 << 10;
/// Total memory for copy buffers: enough for 32 large files, or for the maximum `--jobs` of small
/// ones.
pub const BUFFERS_BYTES_MAX: u64 = 64 << 20;
/// A file above this size is searched for holes whatever its block count says. That count can be too
/// high, for example after a preallocation, and the search costs little beside the copy.
const ALWAYS_SEEK_BYTES: u64 = 16 << 20;
/// Data ranges are extended to a multiple of this size. The buffer's holes can be as small as a byte,
/// and finding one takes several requests.
const HOLE_ALIGNMENT_BYTES: u64 = 4096;

/// An open file, local or in the buffer.
enum OpenFile {
    Local(Arc<File>),
    Buffer(bb_client::File),
    /// Standard input. It is read sequentially from its current position.
    Input(Arc<File>),
}

/// How a copy treats a link at its destination.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ExistingLink {
    /// Write to the file that it names.
    Follow,
    /// Replace a symbolic or hard link with a new file. The check costs a request.
    Replace,
    /// Expect none, and fail on a symbolic link.
    Refuse,
}

/// Copies one file. The error is a complete message for the user.
pub async fn copy(
    run: &Copy<'_>,
    from: &Location,
    to: &Location,
    facts: &SourceAttributes,
    existing: ExistingLink,
) -> Result<(), CommandError> {
    // One chunk is read while another is written.
    let _memory = run.memory.acquire(buffer_bytes(facts.size) as u64 * 2).await;
    let reader = open_source(run.session, from).await;
    let reader = reader.map_err(|why| from.error("cannot open", why))?;
    // The source is open first, so that an unreadable source does not cost the old copy.
    if existing == ExistingLink::Replace
        && let Err(why) = copy_links::remove_if_link(run.session, to, facts).await
    {
        let _ = reader.close().await;
        return Err(why);
    }
    copy_from(run, reader, from, to, facts, existing == ExistingLink::Follow).await
}

/// Starts the progress bar, and copies standard input to a file.
pub async fn copy_input(run: &Copy<'_>, to: &Location) -> Result<(), CommandError> {
    let failed = |error| CommandError::from(error).context("cannot read standard input");
    let mut input = File::from(io::stdin().as_fd().try_clone_to_owned().map_err(failed)?);
    let metadata = input.metadata().map_err(failed)?;
    // The first read would fail too, but only after the target was truncated.
    if metadata.is_dir() {
        return Err(failed(io::Error::from_raw_os_error(libc::EISDIR)));
    }
    let position = input.stream_position().ok().filter(|_| metadata.is_file());
    let left = position.map(|position| metadata.len().saturating_sub(position));
    run.progress.start(left.map_or(Total::Unknown, Total::Bytes));
    let facts = SourceAttributes { size: u64::MAX, mode: 0o666, ..(&metadata).into() };
    let reader = OpenFile::Input(Arc::new(input));
    copy_from(run, reader, &Location::Local("-".into()), to, &facts, true).await
}

async fn copy_from(
    run: &Copy<'_>,
    reader: OpenFile,
    from: &Location,
    to: &Location,
    facts: &SourceAttributes,
    follow: bool,
) -> Result<(), CommandError> {
    let session = run.session;
    let writer = create(session, to, facts.mode, run.options.preserve, follow).await;
    let writer = match writer {
        Ok(writer) => writer,
        Err(why) => {
            let _ = reader.close().await;
            return Err(to.error("cannot create", why));
        }
    };
    let (source, target) = ((&reader, from), (&writer, to));
    if let Err(why) = truncate_target(session, source, target, facts).await {
        let _ = writer.close().await;
        let _ = reader.close().await;
        return Err(why);
    }
    let copied = copy_data(run, &reader, &writer, facts).await.map_err(|problem| match problem {
        CopyError::Reading(why) => from.error("error reading", why),
        CopyError::Writing(why) => to.error("error writing", why),
    });
    let written = match (&copied, run.options.fsync) {
        (Ok(()), true) => writer.fsync(session).await,
        _ => Ok(()),
    };
    let now = if run.options.preserve { writer.attributes().await } else { None };
    let closed = writer.close_written(session).await;
    // The source was only read, so a failed close cannot lose data.
    let _ = reader.close().await;
    copied?;
    written.map_err(|why| to.error("error syncing", why))?;
    closed.map_err(|why| to.error("error closing", why))?;
    if run.options.preserve {
        let finished = match to {
            Location::Buffer(path) => finish_in_buffer(session, path, facts, now).await,
            Location::Local(path) => finish_locally(path, facts),
        };
        finished.map_err(|why| to.error("cannot preserve attributes of", why))?;
    }
    Ok(())
}

enum CopyError {
    Reading(CommandError),
    Writing(CommandError),
}

async fn copy_data(
    run: &Copy<'_>,
    reader: &OpenFile,
    writer: &OpenFile,
    facts: &SourceAttributes,
) -> Result<(), CopyError> {
    let session = run.session;
    let may_be_sparse =
        facts.blocks.saturating_mul(512) < facts.size || facts.size > ALWAYS_SEEK_BYTES;
    let skips_holes = may_be_sparse && writer.can_have_holes(session).await;
    let data_end = if skips_holes { 0 } else { u64::MAX };
    let mut chunks =
        Chunks { session, reader, size: facts.size, offset: 0, data_end, ended: false };
    let mut written_end = 0;
    let mut chunk = chunks.next().await.map_err(CopyError::Reading)?;
    while !chunk.is_empty() {
        let end = chunks.offset;
        let write = writer.write(session, end - chunk.len() as u64, chunk);
        let (next, written) = join(chunks.next(), write).await;
        written.map_err(CopyError::Writing)?;
        chunk = next.map_err(CopyError::Reading)?;
        run.count_bytes(end - written_end);
        written_end = end;
    }
    if chunks.offset > written_end {
        writer.set_len(session, chunks.offset).await.map_err(CopyError::Writing)?;
        run.count_bytes(chunks.offset - written_end);
    }
    Ok(())
}

/// Reads the data of a file in order, and skips its holes.
struct Chunks<'a> {
    session: &'a Session,
    reader: &'a OpenFile,
    /// The expected size of the file.
    size: u64,
    /// The end of the latest chunk. After the last chunk, it is the end of the file.
    offset: u64,
    /// The offset at which the next hole may begin.
    data_end: u64,
    ended: bool,
}

impl Chunks<'_> {
    /// Returns the next chunk, which is empty at the end of the file.
    async fn next(&mut self) -> Result<Vec<u8>, CommandError> {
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
        let left = usize::try_from(self.data_end - self.offset).unwrap_or(usize::MAX);
        let len = chunk_len(self.size, self.offset).min(left);
        let chunk = self.reader.read(self.session, self.offset, len).await?;
        self.ended = chunk.len() < len;
        self.offset += chunk.len() as u64;
        Ok(chunk)
    }
}

/// The copy buffer size for a file of `size` bytes.
fn buffer_bytes(size: u64) -> usize {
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

/// Truncates the target. Fails if the target is the source, whose data would be lost before it is
/// read.
async fn truncate_target(
    session: &Session,
    (reader, from): (&OpenFile, &Location),
    (writer, to): (&OpenFile, &Location),
    facts: &SourceAttributes,
) -> Result<(), CommandError> {
    let failed = |why| to.error("cannot truncate", why);
    let local = |file: &Arc<File>| {
        let file = file.clone();
        session.local(move || file.metadata())
    };
    let (size, same) = match (reader, writer) {
        (OpenFile::Buffer(source), OpenFile::Buffer(target)) => {
            (target.size_hint(), source.fid() == target.fid())
        }
        (OpenFile::Local(source) | OpenFile::Input(source), OpenFile::Buffer(target)) => {
            let size = target.size_hint();
            // Skip the stat for an empty target, which is the common case of a new file.
            (size, size > 0 && is_same_file(session, source, to).await.map_err(failed)?)
        }
        (_, OpenFile::Local(target) | OpenFile::Input(target)) => {
            let found = local(target).await.map_err(|error| failed(error.into()))?;
            let alike = found.ino() == facts.inode;
            (found.len(), alike && is_same_file(session, target, from).await.map_err(failed)?)
        }
    };
    if same {
        return Err(from.same_file_error(to));
    }
    if size == 0 {
        return Ok(());
    }
    writer.set_len(session, 0).await.map_err(failed)
}

/// Whether a local file is the buffer's file at `side`, reached through a mount of the backing file
/// system. A file elsewhere can have the same inode number by coincidence, but not the same ctime
/// as well. A concurrent sync can change the ctime, so the local file is checked before and after.
async fn is_same_file(
    session: &Session,
    file: &Arc<File>,
    side: &Location,
) -> Result<bool, CommandError> {
    let Location::Buffer(path) = side else { return Ok(false) };
    let stat_local = || {
        let file = file.clone();
        session.local(move || file.metadata().map(|of| (of.ino(), tree::changed_ns(&of))))
    };
    let (inode, before) = stat_local().await?;
    let shown = session.client.stat(path).await?;
    if shown.inode != inode {
        return Ok(false);
    }
    let backing_ns = session.client.backing_ctime_ns(path).await?;
    let (_, after) = stat_local().await?;
    Ok([shown.ctime_ns, backing_ns].iter().any(|ctime_ns| (before..=after).contains(ctime_ns)))
}

async fn open_source(session: &Session, side: &Location) -> Result<OpenFile, CommandError> {
    match side {
        Location::Buffer(path) => {
            let file = session.client.open(path, libc::O_RDONLY, 0).await;
            file.map(OpenFile::Buffer).map_err(CommandError::from)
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

/// Opens or creates the target without truncating it, because it may be the source.
async fn create(
    session: &Session,
    side: &Location,
    mode: u32,
    preserve: bool,
    follow: bool,
) -> Result<OpenFile, CommandError> {
    let flags = libc::O_CREAT | if follow { 0 } else { libc::O_NOFOLLOW };
    // Start with owner-only permissions, so that a private file is never briefly readable.
    let mode = if preserve { mode & 0o700 | 0o200 } else { mode & 0o777 };
    match side {
        Location::Buffer(path) => {
            let flags = libc::O_WRONLY | flags;
            let file = session.stalls.timed(session.client.open(path, flags, mode)).await;
            file.map(OpenFile::Buffer).map_err(CommandError::from)
        }
        Location::Local(path) => {
            let path = path.clone();
            let open =
                move || OpenOptions::new().write(true).custom_flags(flags).mode(mode).open(&path);
            let file = session.local(open).await?;
            Ok(OpenFile::Local(Arc::new(file)))
        }
    }
}

impl OpenFile {
    async fn read(
        &self,
        session: &Session,
        offset: u64,
        len: usize,
    ) -> Result<Vec<u8>, CommandError> {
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
                read.map_err(CommandError::from)
            }
        }
    }

    async fn write(
        &self,
        session: &Session,
        offset: u64,
        chunk: Vec<u8>,
    ) -> Result<(), CommandError> {
        match self {
            Self::Buffer(file) => {
                // After a short write, the next one reports the reason.
                let mut done = 0;
                while done < chunk.len() {
                    let write = file.pwrite(&chunk[done..], offset + done as u64);
                    done += session.stalls.timed(write).await?;
                }
                Ok(())
            }
            Self::Local(file) | Self::Input(file) => {
                let file = file.clone();
                let written = session.local(move || file.write_all_at(&chunk, offset)).await;
                written.map_err(CommandError::from)
            }
        }
    }

    /// Finds the first range of data at or after `offset`. If there is none, the result is an empty
    /// range at the end of the file.
    async fn next_data(&self, session: &Session, offset: u64) -> Result<Range<u64>, CommandError> {
        let found = match self {
            Self::Buffer(file) => next_buffer_data(file, offset).await.map_err(CommandError::from),
            Self::Local(file) => {
                let file = file.clone();
                let found = session.local(move || next_local_data(&file, offset)).await;
                found.map_err(CommandError::from)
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
    async fn can_have_holes(&self, session: &Session) -> bool {
        match self {
            Self::Buffer(_) => true,
            Self::Local(file) | Self::Input(file) => {
                let file = file.clone();
                session.local(move || file.metadata()).await.is_ok_and(|of| of.is_file())
            }
        }
    }

    async fn set_len(&self, session: &Session, size: u64) -> Result<(), CommandError> {
        match self {
            Self::Buffer(file) => Ok(session.stalls.timed(file.truncate(size)).await?),
            Self::Local(file) | Self::Input(file) => {
                let file = file.clone();
                Ok(session.local(move || file.set_len(size)).await?)
            }
        }
    }

    async fn fsync(&self, session: &Session) -> Result<(), CommandError> {
        match self {
            Self::Buffer(file) => {
                let synced = session.stalls.timed(file.fsync()).await;
                synced.map_err(CommandError::from)
            }
            Self::Local(file) | Self::Input(file) => {
                let file = file.clone();
                let synced = session.local(move || file.sync_all()).await;
                synced.map_err(CommandError::from)
            }
        }
    }

    /// The attributes of a file in the buffer; `None` for a local file.
    async fn attributes(&self) -> Option<Attributes> {
        match self {
            Self::Buffer(file) => file.fstat().await.ok(),
            Self::Local(_) | Self::Input(_) => None,
        }
    }

    /// Closes the target. For a file in the buffer, this first flushes the remaining writes.
    async fn close_written(self, session: &Session) -> Result<(), CommandError> {
        match self {
            Self::Buffer(_) => session.stalls.timed(self.close()).await,
            // All calls have completed, so no other thread holds a reference.
            Self::Local(file) | Self::Input(file) => match Arc::into_inner(file) {
                Some(file) => {
                    let closed = session.local(move || close_local(file)).await;
                    closed.map_err(CommandError::from)
                }
                None => Ok(()),
            },
        }
    }

    async fn close(self) -> Result<(), CommandError> {
        match self {
            Self::Buffer(file) => file.close().await.map_err(CommandError::from),
            Self::Local(_) | Self::Input(_) => Ok(()),
        }
    }
}

async fn next_buffer_data(file: &bb_client::File, offset: u64) -> bb_client::Result<Range<u64>> {
    let data = async {
        let start = file.seek_data(offset).await?;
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

/// Sets the owner, permissions and timestamps of a file or directory in the buffer. `now` holds its
/// current attributes, if known.
pub async fn finish_in_buffer(
    session: &Session,
    path: &[u8],
    facts: &SourceAttributes,
    now: Option<Attributes>,
) -> Result<(), CommandError> {
    let client = &session.client;
    let is_theirs = now.as_ref().is_some_and(|a| (a.uid, a.gid) == (facts.uid, facts.gid));
    let give = !is_theirs && facts.should_preserve_owner();
    let given = give && client.chown(path, Some(facts.uid), Some(facts.gid)).await.is_ok();
    let mode = facts.mode_for(is_theirs || given);
    // chown clears the setuid and setgid bits.
    if given || now.is_none_or(|a| a.mode & 0o7777 != mode) {
        let changed = client.chmod(path, mode).await;
        changed?;
    }
    let timed = client.utimens(path, Some(facts.atime_ns), Some(facts.mtime_ns)).await;
    timed.map_err(CommandError::from)
}

/// Sets the owner, permissions and timestamps of a local file or directory.
pub fn finish_locally(path: &Path, facts: &SourceAttributes) -> Result<(), CommandError> {
    let given =
        facts.should_preserve_owner() && chown(path, Some(facts.uid), Some(facts.gid)).is_ok();
    let permissions = std::fs::Permissions::from_mode(facts.mode_for(given));
    std::fs::set_permissions(path, permissions)?;
    Ok(set_times(path, facts, AtFlags::empty())?)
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

/// Sets the atime and mtime of a local file.
pub fn set_times(path: &Path, facts: &SourceAttributes, flags: AtFlags) -> io::Result<()> {
    let time = |ns: i64| Timespec {
        tv_sec: ns.div_euclid(1_000_000_000),
        tv_nsec: ns.rem_euclid(1_000_000_000),
    };
    let times =
        Timestamps { last_access: time(facts.atime_ns), last_modification: time(facts.mtime_ns) };
    Ok(utimensat(CWD, path, &times, flags)?)
}

/// Bytes per second.
#[expect(clippy::cast_precision_loss, reason = "for display only")]
pub fn rate(bytes: u64, seconds: f64) -> f64 {
    if seconds > 0.0 { bytes as f64 / seconds } else { 0.0 }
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

//! Copies one file for `bbctl cp`, reading the next chunk while the previous one is written.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek};
use std::os::fd::{AsFd, AsRawFd, IntoRawFd};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown};
use std::path::Path;
use std::sync::Arc;

use bb_proto::meta::Attributes;
use futures_util::future::join;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, utimensat};

use crate::copy::Copy;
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

/// An open file, local or in the buffer.
enum OpenFile {
    Local(Arc<File>),
    Buffer(bb_client::File),
    /// Standard input. It is read sequentially from its current position.
    Input(Arc<File>),
}

/// Copies one file. The error is a complete message for the user.
pub async fn copy(
    run: &Copy<'_>,
    from: &Location,
    to: &Location,
    facts: &SourceAttributes,
) -> Result<(), CommandError> {
    // One chunk is read while another is written.
    let _memory = run.memory.acquire(buffer_bytes(facts.size) as u64 * 2).await;
    let reader = open_source(run.session, from).await;
    let reader = reader.map_err(|why| from.error("cannot open", why))?;
    copy_from(run, reader, from, to, facts).await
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
    copy_from(run, reader, &Location::Local("-".into()), to, &facts).await
}

async fn copy_from(
    run: &Copy<'_>,
    reader: OpenFile,
    from: &Location,
    to: &Location,
    facts: &SourceAttributes,
) -> Result<(), CommandError> {
    let session = run.session;
    let writer = create(session, to, facts.mode, run.options.preserve).await;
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
    let mut offset = 0;
    let mut len = chunk_len(facts.size, offset);
    let mut chunk = reader.read(session, offset, len).await.map_err(CopyError::Reading)?;
    while !chunk.is_empty() {
        let count = chunk.len() as u64;
        let end = chunk.len() < len;
        let next_offset = offset + count;
        len = chunk_len(facts.size, next_offset);
        let next = async {
            if end { Ok(Vec::new()) } else { reader.read(session, next_offset, len).await }
        };
        let (next, written) = join(next, writer.write(session, offset, chunk)).await;
        written.map_err(CopyError::Writing)?;
        chunk = next.map_err(CopyError::Reading)?;
        offset = next_offset;
        run.bytes.set(run.bytes.get() + count);
        run.progress.advance(count);
    }
    Ok(())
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
        let why = format!("'{}' and '{}' are the same file", from.display(), to.display());
        return Err(CommandError::new(libc::EINVAL, why).at(to.as_bytes()));
    }
    if size == 0 {
        return Ok(());
    }
    let emptied = match writer {
        OpenFile::Buffer(file) => {
            let emptied = session.stalls.timed(file.truncate(0)).await;
            emptied.map_err(CommandError::from)
        }
        OpenFile::Local(file) | OpenFile::Input(file) => {
            let file = file.clone();
            let emptied = session.local(move || file.set_len(0)).await;
            emptied.map_err(CommandError::from)
        }
    };
    emptied.map_err(failed)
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
    let (_, after) = stat_local().await?;
    Ok((before..=after).contains(&shown.ctime_ns))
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
) -> Result<OpenFile, CommandError> {
    // Start with owner-only permissions, so that a private file is never briefly readable.
    let mode = if preserve { mode & 0o700 | 0o200 } else { mode & 0o777 };
    match side {
        Location::Buffer(path) => {
            let flags = libc::O_WRONLY | libc::O_CREAT;
            let file = session.stalls.timed(session.client.open(path, flags, mode)).await;
            file.map(OpenFile::Buffer).map_err(CommandError::from)
        }
        Location::Local(path) => {
            let path = path.clone();
            let open = move || {
                OpenOptions::new().write(true).create(true).truncate(false).mode(mode).open(&path)
            };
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
    Ok(set_times(path, facts)?)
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
fn set_times(path: &Path, facts: &SourceAttributes) -> io::Result<()> {
    let time = |ns: i64| Timespec {
        tv_sec: ns.div_euclid(1_000_000_000),
        tv_nsec: ns.rem_euclid(1_000_000_000),
    };
    let times =
        Timestamps { last_access: time(facts.atime_ns), last_modification: time(facts.mtime_ns) };
    Ok(utimensat(CWD, path, &times, AtFlags::empty())?)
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

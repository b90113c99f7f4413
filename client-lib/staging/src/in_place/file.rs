//! Copies one file for `bbctl cp`, reading the next chunk while the previous one is written.

use std::fs::{File, OpenOptions};
use std::io::{self, Seek};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::sync::Arc;

use bb_proto::write_back::may_be_in_tree;
use futures_util::future::join;

use super::{Copy, links};
use crate::error::Error;
use crate::events::Total;
use crate::invariant::check;
use crate::session::Session;
use crate::store::location::Location;
use crate::store::open_file::{Chunks, OpenFile, buffer_bytes, may_be_sparse, open_source};
use crate::store::tree::{self, SourceAttributes};
use crate::store::{finish_in_buffer, finish_locally};

/// Total memory for copy buffers: enough for 32 large files, or for the maximum `--jobs` of small
/// ones.
pub const BUFFERS_BYTES_MAX: u64 = 64 << 20;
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
pub(super) async fn copy(
    run: &Copy<'_>,
    from: &Location,
    to: &Location,
    facts: &SourceAttributes,
    existing: ExistingLink,
) -> Result<(), Error> {
    // One chunk is read while another is written.
    let _memory = run.memory.acquire(buffer_bytes(facts.size) as u64 * 2).await;
    let reader = open_source(run.session, from).await;
    let reader = reader.map_err(|why| from.error("cannot open", why))?;
    // The source is open first, so that an unreadable source does not cost the old copy.
    if existing == ExistingLink::Replace
        && let Err(why) = links::remove_if_link(run.session, (from, facts), to).await
    {
        let _ = reader.close().await;
        return Err(why);
    }
    copy_from(run, reader, from, to, facts, existing == ExistingLink::Follow).await
}

/// Starts the progress bar, and copies standard input to a file.
pub(super) async fn copy_input(run: &Copy<'_>, to: &Location) -> Result<(), Error> {
    let failed = |error| Error::from(error).context("cannot read standard input");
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
) -> Result<(), Error> {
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
    Reading(Error),
    Writing(Error),
}

async fn copy_data(
    run: &Copy<'_>,
    reader: &OpenFile,
    writer: &OpenFile,
    facts: &SourceAttributes,
) -> Result<(), CopyError> {
    let session = run.session;
    let skips_holes = may_be_sparse(facts) && writer.can_have_holes(session).await;
    let mut chunks = Chunks::new(session, reader, facts.size, skips_holes);
    let mut written_end = 0;
    let mut chunk = chunks.next().await.map_err(CopyError::Reading)?;
    while !chunk.is_empty() {
        let end = chunks.offset;
        let start = end - chunk.len() as u64;
        check_order(written_end, start, skips_holes)?;
        let write = writer.write(session, start, chunk);
        let (next, written) = join(chunks.next(), write).await;
        written.map_err(CopyError::Writing)?;
        chunk = next.map_err(CopyError::Reading)?;
        run.count_bytes(end - written_end);
        written_end = end;
    }
    check_order(written_end, chunks.offset, skips_holes)?;
    if chunks.offset > written_end {
        writer.set_len(session, chunks.offset).await.map_err(CopyError::Writing)?;
        run.count_bytes(chunks.offset - written_end);
    }
    Ok(())
}

/// Checks the offset of the next chunk, or of the file's end, against the end of the last write.
fn check_order(written_end: u64, next: u64, skips_holes: bool) -> Result<(), CopyError> {
    check(next >= written_end, "a copy never moves backwards").map_err(CopyError::Reading)?;
    check(skips_holes || next == written_end, "only a hole is skipped").map_err(CopyError::Reading)
}

/// Truncates the target. Fails if the target is the source, whose data would be lost before it is
/// read.
async fn truncate_target(
    session: &Session,
    (reader, from): (&OpenFile, &Location),
    (writer, to): (&OpenFile, &Location),
    facts: &SourceAttributes,
) -> Result<(), Error> {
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
            let alike =
                found.ino() == facts.inode || found.len() > 0 && may_be_in_tree(facts.inode);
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
async fn is_same_file(session: &Session, file: &Arc<File>, side: &Location) -> Result<bool, Error> {
    let Location::Buffer(path) = side else { return Ok(false) };
    let stat_local = || {
        let file = file.clone();
        session.local(move || file.metadata().map(|of| (of.ino(), tree::changed_ns(&of))))
    };
    let (inode, before) = stat_local().await?;
    let shown = session.client.stat(path).await?;
    let backing_ns = if shown.inode == inode {
        session.client.backing_ctime_ns(path).await?
    } else {
        match links::backing_in_tree(session, side, shown.inode).await? {
            Some(backing) if backing.inode == inode => backing.ctime_ns,
            _ => return Ok(false),
        }
    };
    let (_, after) = stat_local().await?;
    Ok([shown.ctime_ns, backing_ns].iter().any(|ctime_ns| (before..=after).contains(ctime_ns)))
}

/// Opens or creates the target without truncating it, because it may be the source.
async fn create(
    session: &Session,
    side: &Location,
    mode: u32,
    preserve: bool,
    follow: bool,
) -> Result<OpenFile, Error> {
    let flags = libc::O_CREAT | if follow { 0 } else { libc::O_NOFOLLOW };
    // Start with owner-only permissions, so that a private file is never briefly readable.
    let mode = if preserve { mode & 0o700 | 0o200 } else { mode & 0o777 };
    match side {
        Location::Buffer(path) => {
            let flags = libc::O_WRONLY | flags;
            let file = session.stalls.timed(session.client.open(path, flags, mode)).await;
            file.map(OpenFile::Buffer).map_err(Error::from)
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

//! Writes a file or a link under a temporary name, and gives it its own when it is complete.

use std::fs::{File, OpenOptions};
use std::hash::{Hash, Hasher};
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::sync::Arc;
use std::time::Duration;

use bb_erasure::crc32c_append;
use bb_runtime::Instant;
use bb_staging::error::{Error, Result};
use bb_staging::store;
use bb_staging::store::location::Location;
use bb_staging::store::open_file::{CHUNK_BYTES, OpenFile};
use bb_staging::store::tree::SourceAttributes;
use futures_util::stream::StreamExt;
use rustix::fs::{Advice, fadvise};

use super::attempt::Attempt;
use super::data::Chunk;
use super::extended::Extended;
use super::partial::Mark;
use super::place::{FileName, Place};
use super::residency;
use crate::plan::Actions;

/// The temporary names of so many earlier attempts are removed.
const EARLIER_ATTEMPTS_MAX: usize = 24;

/// An interrupted download loses the work of this time. Each mark costs two flushes.
const MARK_INTERVAL: Duration = Duration::from_secs(5);

fn name_in_attempt(attempt: &Attempt<'_>, target: &FileName, number: u32) -> FileName {
    let mut hasher = siphasher::sip::SipHasher24::new();
    target.at.name().hash(&mut hasher);
    let name = format!("{}-{number}-{:016x}", attempt.temporary_prefix(), hasher.finish());
    target.with(target.at.ancestor(1).join(name.as_bytes()))
}

/// The temporary names that earlier attempts have used for `target`, the latest first.
pub fn earlier_names(attempt: &Attempt<'_>, target: &FileName) -> Vec<FileName> {
    let numbers = (1..attempt.grant.attempt).rev().take(EARLIER_ATTEMPTS_MAX);
    numbers.map(|number| name_in_attempt(attempt, target, number)).collect()
}

/// The temporary name for `target`. Each claim has its own, so that a mover that was paused cannot
/// write into the file of its successor.
pub async fn temporary_name(attempt: &Attempt<'_>, target: &FileName) -> FileName {
    for earlier in earlier_names(attempt, target) {
        remove(&earlier).await;
    }
    name_in_attempt(attempt, target, attempt.grant.attempt)
}

/// Removes the temporary files of earlier attempts from a tree. Their sources may be gone by now.
pub async fn remove_earlier(attempt: &Attempt<'_>, root: &Place) {
    let Place::File(directory) = root else { return };
    let prefix = format!("{}-", attempt.temporary_prefix());
    let number_of = |path: &[u8]| {
        let name = str::from_utf8(path.rsplit(|byte| *byte == b'/').next()?).ok()?;
        name.strip_prefix(&prefix)?.split_once('-')?.0.parse::<u32>().ok()
    };
    let mut items = root.walk_all(attempt);
    while let Some(item) = items.next().await.filter(|_| !attempt.is_stopped()) {
        if let Ok(item) = item
            && number_of(&item.relative).is_some_and(|number| number < attempt.grant.attempt)
        {
            remove(&directory.with(directory.at.join(&item.relative))).await;
        }
    }
}

pub async fn remove(name: &FileName) {
    let _ = store::unlink(name.session(), &name.at).await;
}

/// Renames a finished temporary name, or removes it after an error.
async fn publish(
    attempt: &Attempt<'_>,
    made: Result<()>,
    temporary: &FileName,
    target: &FileName,
) -> Result<()> {
    let published = async {
        made?;
        attempt.await_lease().await?;
        temporary.rename(target).await
    };
    let published = published.await;
    if published.is_err() {
        remove(temporary).await;
    }
    published
}

pub async fn symbolic_link(
    attempt: &Attempt<'_>,
    target: &FileName,
    text: &[u8],
    facts: &SourceAttributes,
) -> Result<()> {
    let (session, temporary) = (target.session(), temporary_name(attempt, target).await);
    store::create_symbolic(session, text, &temporary.at).await?;
    let finished = store::finish_symbolic(session, &temporary.at, facts).await;
    publish(attempt, finished, &temporary, target).await
}

/// Gives `first` the further name `target`. Returns false if the file must be copied instead.
pub async fn hard_link(attempt: &Attempt<'_>, first: &FileName, target: &FileName) -> Result<bool> {
    let temporary = temporary_name(attempt, target).await;
    match store::create_hard(target.session(), &first.at, &temporary.at).await {
        Err(why) if why.errno().is_some_and(|it| store::CANNOT_LINK.contains(&it)) => {
            return Ok(false);
        }
        linked => publish(attempt, linked, &temporary, target).await?,
    }
    // A rename between two names of one file keeps both.
    remove(&temporary).await;
    Ok(true)
}

/// A file that is being written.
pub struct Draft {
    target: FileName,
    temporary: FileName,
    file: OpenFile,
    /// The end of the written data.
    end: u64,
    /// For a local file or a download: the ranges that were written, and the checksum of their data.
    written: Vec<Range<u64>>,
    crc: u32,
    download: Option<Download>,
    has_mark: bool,
}

/// An object that a later attempt can continue to download.
struct Download {
    version: u64,
    size: u64,
    next_mark: Instant,
}

impl Draft {
    pub async fn create(attempt: &Attempt<'_>, target: &FileName) -> Result<Self> {
        let (session, temporary) = (target.session(), temporary_name(attempt, target).await);
        let flags = libc::O_CREAT | libc::O_EXCL;
        let file = match temporary.at.clone() {
            Location::Buffer(path) => OpenFile::Buffer(
                Box::pin(session.client.open(&path, flags | libc::O_WRONLY, 0o600)).await?,
            ),
            Location::Local(path) => {
                let create = move || {
                    OpenOptions::new()
                        .read(true)
                        .write(true)
                        .custom_flags(flags)
                        .mode(0o600)
                        .open(path)
                };
                OpenFile::Local(Arc::new(session.local(create).await?))
            }
        };
        Ok(Self {
            target: target.clone(),
            temporary,
            file,
            end: 0,
            written: Vec::new(),
            crc: 0,
            download: None,
            has_mark: false,
        })
    }

    /// Records the progress in the file from now on, for [`Partial`](super::partial::Partial).
    pub fn mark_progress(&mut self, version: u64, size: u64) {
        let next_mark = self.target.session().rt.now() + MARK_INTERVAL;
        self.download = Some(Download { version, size, next_mark });
    }

    /// Records the progress of a download.
    pub async fn mark(&mut self) -> Result<()> {
        let session = self.target.session();
        let Some(download) = &mut self.download else { return Ok(()) };
        if self.end == download.size {
            return Ok(());
        }
        let mark = Mark { version: download.version, end: self.end, crc: self.crc };
        self.file.fsync(session).await?;
        self.has_mark = true;
        self.file.write(session, download.size, mark.encode()).await?;
        self.file.fsync(session).await?;
        download.next_mark = session.rt.now() + MARK_INTERVAL;
        Ok(())
    }

    /// Whether a later attempt can use the file.
    pub const fn has_mark(&self) -> bool {
        self.has_mark
    }

    pub async fn write(&mut self, Chunk { offset, data }: &Chunk) -> Result<()> {
        self.end = offset + data.len() as u64;
        if matches!(self.file, OpenFile::Local(_)) || self.download.is_some() {
            self.crc = crc32c_append(self.crc, data);
            match self.written.last_mut().filter(|last| last.end == *offset) {
                Some(last) => last.end = self.end,
                None => self.written.push(*offset..self.end),
            }
        }
        self.file.write(self.target.session(), *offset, data.clone()).await?;
        if let Some(download) = &self.download
            && download.next_mark <= self.target.session().rt.now()
        {
            Box::pin(self.mark()).await?;
        }
        Ok(())
    }

    /// Makes the data durable, and verifies it. A cluster has compared the checksum of each block
    /// with the writer's before it acknowledged that block, so only a local file is read back.
    async fn complete(&mut self, size: u64) -> Result<()> {
        let session = self.target.session();
        if self.end < size || self.has_mark {
            self.file.set_len(session, size).await?;
        }
        self.file.fsync(session).await?;
        let is_intact = match &self.file {
            OpenFile::Buffer(file) => file.size_hint() == size,
            OpenFile::Local(file) | OpenFile::Input(file) => {
                let (file, written) = (file.clone(), std::mem::take(&mut self.written));
                session.local(move || read_back(&file, &written)).await? == (size, self.crc)
            }
        };
        let why = "the written data does not read back as it was written";
        if is_intact { Ok(()) } else { Err(Error::new(libc::EIO, why)) }
    }

    /// Completes the file, renames it, and runs `actions` on it.
    pub async fn publish(
        mut self,
        attempt: &Attempt<'_>,
        size: u64,
        facts: SourceAttributes,
        extended: &Extended,
        actions: &Actions,
    ) -> Result<()> {
        // In a write-back tree, a sync would publish the temporary name. A later one is atomic too.
        let deferred = Actions { before_rename: Vec::new(), after_rename: actions.all() };
        let is_deferred = !actions.before_rename.is_empty() && self.is_in_tree().await;
        let actions = if is_deferred { &deferred } else { actions };
        let finished = async {
            self.complete(size).await?;
            extended.finish(attempt, &self.temporary, &self.target, facts).await?;
            if let OpenFile::Buffer(file) = &self.file {
                for action in
                    actions.before_rename.iter().filter(|_| !self.target.cluster.is_scratch)
                {
                    residency::act(attempt, file, *action, 0, 0, |_| ()).await?;
                }
            }
            Ok(())
        };
        let finished: Result<()> = Box::pin(finished).await;
        let closed = Box::pin(self.file.close_written(self.target.session())).await;
        publish(attempt, finished.and(closed), &self.temporary, &self.target).await?;
        Box::pin(residency::act_on_name(attempt, &self.target, &actions.after_rename)).await
    }

    async fn is_in_tree(&self) -> bool {
        let Location::Buffer(path) = &self.temporary.at else { return false };
        let client = &self.temporary.session().client;
        Box::pin(client.is_in_tree(bb_client::Place::NoFollow(path))).await.unwrap_or(false)
    }

    pub async fn abandon(self) {
        remove(&self.temporary).await;
        // The close may wait for space in a full buffer.
        drop(self.file);
    }
}

/// The size of a synced file, and the checksum of these ranges on its device.
fn read_back(file: &File, ranges: &[Range<u64>]) -> std::io::Result<(u64, u32)> {
    let _ = fadvise(file, 0, None, Advice::DontNeed);
    let size = file.metadata()?.len();
    let (mut buffer, mut crc) =
        (vec![0; usize::try_from(size).unwrap_or(usize::MAX).min(CHUNK_BYTES)], 0);
    for range in ranges.iter().filter(|range| range.end <= size) {
        for offset in range.clone().step_by(CHUNK_BYTES) {
            let count = usize::try_from(range.end - offset).unwrap_or(usize::MAX).min(CHUNK_BYTES);
            file.read_exact_at(&mut buffer[..count], offset)?;
            crc = crc32c_append(crc, &buffer[..count]);
        }
    }
    Ok((size, crc))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_back_notices_a_changed_byte_and_a_short_file() {
        let (file, data) = (tempfile::tempfile().unwrap(), vec![7; CHUNK_BYTES + 5]);
        let ranges = [0..3, 4096..4096 + data.len() as u64];
        file.write_all_at(b"abc", 0).unwrap();
        file.write_all_at(&data, 4096).unwrap();
        let intact = (ranges[1].end, crc32c_append(crc32c_append(0, b"abc"), &data));
        assert_eq!(read_back(&file, &ranges).unwrap(), intact);
        file.write_all_at(b"x", ranges[1].end - 1).unwrap();
        assert_ne!(read_back(&file, &ranges).unwrap(), intact);
        file.set_len(5000).unwrap();
        assert_ne!(read_back(&file, &ranges).unwrap(), intact);
    }
}

//! Lists and discards stranded files: files that have unsynced changes in the buffer, but cannot be
//! reached on the backing file system. An ordinary user sees only their own files.

use std::time::Duration;

use bb_proto::meta::{self, PFid};
use bb_proto::stranded::{
    Cause, RecoverableFile, StrandedDiscard, StrandedFile, StrandedList, StrandedListReply,
};
use bb_proto::{Fid, Kind, PartitionId};
use futures_util::stream::{self, StreamExt};

use crate::client::Client;
use crate::connection::rpc::Request;
use crate::error::{Error, Result};

/// Maximum number of partitions that are listed concurrently.
pub(crate) const PARTITIONS_IN_FLIGHT: usize = 64;
/// Extra time for a reply. The server checks a page of files on the backing file system, and may
/// wait a minute for a region.
const SERVER_WAIT: Duration = Duration::from_secs(90);

/// The result of a search for stranded files.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct StrandedListing {
    /// The stranded files, ordered by path. Among files with the same path, the newest is first.
    pub stranded: Vec<RecoverableFile>,
    /// The files that were replaced, deleted or emptied within the last ten minutes, and whose data
    /// the buffer still has. They are ordered in the same way.
    pub retained: Vec<RecoverableFile>,
    /// Number of files that could not be checked, and may be stranded too.
    pub unchecked_files: u64,
    /// Number of partitions that could not be listed to their end.
    pub unchecked_partitions: u32,
    /// The reason for one of the unchecked files or partitions, or empty.
    pub problem: String,
}

impl Client {
    /// Checks every buffered file on the backing file system, and returns the stranded ones and
    /// the retained data. A failure that affects only some files is reported in the listing.
    ///
    /// # Errors
    /// `EPERM` if the servers refuse the caller's credentials.
    pub async fn stranded_files(&self) -> Result<StrandedListing> {
        let list = async |partition| {
            let (mut pages, mut after) = (Vec::new(), None);
            loop {
                match self.list_stranded(PartitionId(partition), after, None, &[]).await {
                    Ok(page) => {
                        after = page.next;
                        pages.push(page);
                    }
                    Err(error) => return (pages, Some(error)),
                }
                if after.is_none() {
                    return (pages, None);
                }
            }
        };
        let partitions = stream::iter(0..self.map().partition_count());
        let mut replies = partitions.map(list).buffer_unordered(PARTITIONS_IN_FLIGHT);
        let mut listing = StrandedListing::default();
        while let Some((pages, error)) = replies.next().await {
            for mut page in pages {
                for file in page.take_files() {
                    match file.cause() {
                        Cause::Stranded => listing.stranded.push(file),
                        _ => listing.retained.push(file),
                    }
                }
                if page.unchecked > 0 {
                    listing.unchecked_files += page.unchecked;
                    listing.problem = page.problem;
                }
            }
            match error {
                Some(error) if error.errno() == libc::EPERM => return Err(error),
                Some(error) => {
                    listing.unchecked_partitions += 1;
                    listing.problem = error.to_string();
                }
                None => {}
            }
        }
        for files in [&mut listing.stranded, &mut listing.retained] {
            files.sort_by(|a, b| {
                (&a.path, b.mtime_ns, a.fid()).cmp(&(&b.path, a.mtime_ns, b.fid()))
            });
        }
        Ok(listing)
    }

    /// Checks one file on the backing file system, and describes it.
    ///
    /// # Errors
    /// `EPERM` unless the caller is the file's owner or an administrator, `ENOENT` for an unknown
    /// file, and `EINVAL` if the file is not stranded and has no retained data.
    pub async fn stranded_file(&self, fid: Fid) -> Result<StrandedFile> {
        Ok(self.recoverable_file(fid).await?.file)
    }

    /// Like [`Self::stranded_file`], with the cause and the owner.
    ///
    /// # Errors
    /// As [`Self::stranded_file`].
    pub async fn recoverable_file(&self, fid: Fid) -> Result<RecoverableFile> {
        let partition = self.inner.rpc.record_partition(fid);
        let file =
            self.list_stranded(partition, None, Some(fid.into()), &[]).await?.take_files().pop();
        file.ok_or_else(|| Error::Protocol("the reply describes no file".to_owned()))
    }

    /// Drops a stranded file from the buffer. Its unsynced changes are lost.
    ///
    /// # Errors
    /// As [`Self::stranded_file`], and `EBUSY` if a client has the file open.
    pub async fn discard_stranded(&self, fid: Fid) -> Result<()> {
        self.discard(fid, false).await
    }

    /// Like [`Self::discard_stranded`], but also for retained data, and for an unreachable file
    /// that has only clean data.
    ///
    /// # Errors
    /// As [`Self::discard_stranded`].
    pub async fn purge_stale(&self, fid: Fid) -> Result<()> {
        self.discard(fid, true).await
    }

    async fn discard(&self, fid: Fid, even_if_clean: bool) -> Result<()> {
        let request = |is_retry| {
            let credentials = self.inner.session.identity.credentials(&self.credentials);
            let fid = fid.into();
            let body = meta::encode(&StrandedDiscard { credentials, fid, is_retry, even_if_clean });
            Request { server_wait: SERVER_WAIT, ..Request::new(Kind::StrandedDiscard, body) }
        };
        self.inner.rpc.call_with(self.inner.rpc.record_partition(fid), request).await.map(drop)
    }

    pub(crate) async fn list_stranded(
        &self,
        partition: PartitionId,
        after: Option<PFid>,
        only: Option<PFid>,
        below: &[Vec<u8>],
    ) -> Result<StrandedListReply> {
        let credentials = self.inner.session.identity.credentials(&self.credentials);
        let session = self.inner.session.id().0;
        let body = meta::encode(&StrandedList {
            credentials,
            session,
            after,
            only,
            below: below.to_vec(),
            with_retained: below.is_empty(),
        });
        let request =
            Request { server_wait: SERVER_WAIT, ..Request::new(Kind::StrandedList, body) };
        Ok(meta::decode(&self.inner.rpc.call(partition, &request).await?.body)?)
    }
}

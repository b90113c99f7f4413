//! Writes back files without a call on them: before they get a new name, and for a dying process.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bb_proto::Fid;
use futures_util::stream::{FuturesUnordered, StreamExt};

use crate::client::Client;
use crate::error::{Error, Result};
use crate::file::inode::Inode;
use crate::namespace::place::Place;

/// The interval at which [`Client::write_back_all`] looks for progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

impl Client {
    /// Sends this client's buffered writes to the file at `place`. For a directory, sends those to
    /// all files. Call this before [`Self::rename_at`] or [`Self::link`], so that the new name shows
    /// the data to other clients.
    ///
    /// # Errors
    /// [`Error`], including those of the file's earlier writes. A missing file is no error.
    pub async fn write_back_at(&self, place: Place<'_>) -> Result<()> {
        let unsaved = self.inner.inodes.select(Inode::is_unsaved);
        if unsaved.is_empty() {
            return Ok(());
        }
        let entry = match self.uncounted_lookup(place).await {
            Err(error) if error.errno() == libc::ENOENT => return Ok(()),
            Err(error) if error.errno() == libc::ETIMEDOUT => return Err(error),
            entry => entry.ok().filter(|it| it.attributes.mode & libc::S_IFMT != libc::S_IFDIR),
        };
        let Some(entry) = entry else {
            // A failed file may lie elsewhere. Its fsync or close reports the error.
            self.write_back_all(self.inner.options.command_timeout, || ()).await;
            return Ok(());
        };
        match self.inner.inodes.select(|inode| inode.fid == entry.handle.fid()).pop() {
            Some(inode) => self.inner.writer.write_back(&inode, false).await,
            None => Ok(()),
        }
    }

    /// Sends the buffered data, size and mtime of all files concurrently. Calls `note_progress`
    /// while that advances, and stops waiting after `patience` without progress. Returns the files
    /// that were not saved.
    pub async fn write_back_all(
        &self,
        patience: Duration,
        note_progress: impl Fn(),
    ) -> Vec<(Fid, Error)> {
        let created =
            self.inner.rt().timeout(patience, self.inner.trees.register_local_writers()).await;
        let (rt, mut left) = (self.inner.rt(), self.inner.inodes.select(Inode::is_unsaved));
        let start = |inode: &Rc<Inode>| {
            let (inner, inode) = (self.inner.clone(), inode.clone());
            async move { (inode.fid, Box::pin(inner.writer.write_back(&inode, false)).await) }
        };
        let mut results = pin!(left.iter().map(start).collect::<FuturesUnordered<_>>());
        let (mut failed, mut least, mut deadline) = (
            created.unwrap_or_else(|_| self.inner.trees.uncreated_files()),
            usize::MAX,
            rt.now() + patience,
        );
        while !left.is_empty() && rt.now() < deadline {
            let began = rt.now();
            if let Ok(Some((fid, result))) = rt.timeout(PROGRESS_INTERVAL, results.next()).await {
                left.retain(|inode| inode.fid != fid);
                failed.extend(result.err().map(|error| (fid, error)));
            }
            // Any longer time was a suspension of the process.
            deadline = deadline + rt.now().since(began).saturating_sub(2 * PROGRESS_INTERVAL);
            let work: usize = left.iter().map(|inode| 1 + inode.groups.borrow().len()).sum();
            if work < least && std::mem::replace(&mut least, work) != usize::MAX {
                deadline = rt.now() + patience;
                note_progress();
            }
        }
        let timed_out = Error::errno_of(libc::ETIMEDOUT, "the cluster does not accept writes");
        failed.extend(left.iter().map(|inode| (inode.fid, timed_out.clone())));
        failed
    }
}

impl Inode {
    fn is_unsaved(&self) -> bool {
        (self.has_unsent_writes() || self.check().is_err()) && !self.opens.borrow().is_empty()
    }
}

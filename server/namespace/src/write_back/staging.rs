//! The *staging directory* in a tree's root holds the backing files that have no name on the BFS.
//!
//! Only the servers can enter it. They create files in its subdirectories with the owner's
//! credentials, so that the owner's quota applies.

use bb_bfs::anchor::anchored;
use bb_bfs::{BfsError, FoundFile, STAGING_DIRECTORY, confirmed};
use bb_files::context::to_failure;
use bb_files::needs_barrier;
use bb_partition::names::records::Backing;
use bb_proto::Failure;
use bb_proto::meta::{Attributes, BfsHandle, Credentials};

use super::view::View;

/// The number of its subdirectories, which keep the servers from waiting for one lock.
pub const SUBDIRECTORIES: u64 = 16;
/// A lookup on the BFS can lose a race and miss an existing entry.
const LOOKUP_ATTEMPTS: u32 = 3;

/// The name of a backing file in the staging directory.
pub fn staged_name(inode: u64, nonce: u32) -> Vec<u8> {
    format!("{inode:016x}.{nonce:08x}").into_bytes()
}

/// The inode number in a result of [`staged_name`].
pub fn staged_inode(name: &[u8]) -> Option<u64> {
    u64::from_str_radix(str::from_utf8(name.get(..16)?).ok()?, 16).ok()
}

impl View {
    /// The attributes of a backing file, unless it was deleted.
    pub async fn backing_attributes(
        &self,
        backing: &Backing,
    ) -> Result<Option<Attributes>, Failure> {
        match self.on_bfs(|| self.trees.ctx.bfs.stat(&backing.handle)).await {
            Err(failure) if failure.kind() == bb_proto::Code::StaleFile => Ok(None),
            found => found.map(Some),
        }
    }

    /// Makes a call on the BFS, and repeats it after an `ESTALE`, which may be transient.
    pub(super) async fn on_bfs<T, F: Future<Output = Result<T, BfsError>>>(
        &self,
        call: impl Fn() -> F,
    ) -> Result<T, Failure> {
        self.trees.ctx.retry_if_stale(call).await.map_err(|error| to_failure(&error))
    }

    /// Looks up a name on the BFS as the server.
    pub(super) async fn find(&self, path: &[u8]) -> Result<Option<FoundFile>, Failure> {
        let (bfs, server) = (&*self.trees.ctx.bfs, Credentials::default());
        for _ in 0..LOOKUP_ATTEMPTS {
            match self.on_bfs(|| bfs.lookup(&server, path, true)).await {
                Err(failure) if failure.errno == libc::ENOENT => {}
                found => return found.map(Some),
            }
        }
        Ok(None)
    }

    /// Makes the names in a directory durable.
    pub(super) async fn flush(&self, directory: &BfsHandle) -> Result<(), Failure> {
        let (bfs, path) = (&*self.trees.ctx.bfs, anchored(directory, b""));
        if needs_barrier(bfs) {
            return self.on_bfs(|| bfs.commit_metadata()).await;
        }
        let flush = async || match bfs.fsync_removals(Some(&path)).await? {
            true => Ok(()),
            false => Err(BfsError::Errno(libc::ESTALE)),
        };
        self.on_bfs(flush).await
    }

    /// Finds or creates a directory of the server. A user may have put another in its place.
    pub(super) async fn own_directory(
        &self,
        parent: &BfsHandle,
        name: &[u8],
        mode: u32,
    ) -> Result<FoundFile, Failure> {
        let (bfs, path) = (&*self.trees.ctx.bfs, anchored(parent, name));
        let found = match self.find(&path).await? {
            Some(found) => found,
            None => {
                match confirmed(bfs, bfs.mkdir(&Credentials::default(), &path, mode).await).await {
                    Ok(found) => found,
                    // Another server was faster, or the call has failed after it took effect.
                    Err(error) => self.find(&path).await?.ok_or_else(|| to_failure(&error))?,
                }
            }
        };
        self.flush(parent).await.map(|()| found)
    }

    /// Checks that only the server controls a directory that should be the staging directory.
    pub(super) fn check_staging(&self, found: FoundFile) -> Result<BfsHandle, Failure> {
        let attributes = found.attributes;
        if attributes.mode & (libc::S_IFMT | 0o077) == libc::S_IFDIR
            && attributes.uid == self.trees.ctx.bfs.server_uid()
        {
            return Ok(found.bfs_handle);
        }
        let why = "the root has a .burstbay-hidden.tree that is not the servers'; remove it there";
        Err(Failure::errno(libc::EEXIST, why))
    }

    /// The directory in which the backing file of an inode is staged. This creates it.
    pub(super) async fn staging(&self, inode: u64) -> Result<BfsHandle, Failure> {
        let key = (self.tree.id, inode % SUBDIRECTORIES);
        if let Some(known) = self.trees.staging.get(&key) {
            return Ok(known);
        }
        let top = self.own_directory(&self.tree.details().root, STAGING_DIRECTORY, 0o700).await?;
        let (top, name) = (self.check_staging(top)?, format!("{:x}", key.1));
        let found = self.own_directory(&top, name.as_bytes(), 0o1733).await?.bfs_handle;
        self.trees.staging.set(key, found.clone());
        Ok(found)
    }

    /// Makes the next call look for the directory again. An administrator may have removed it.
    pub(super) fn forget_staging(&self, inode: u64) {
        self.trees.staging.remove(&(self.tree.id, inode % SUBDIRECTORIES));
    }

    /// The anchored path of a backing file in the staging directory.
    pub(super) async fn staged_path(&self, inode: u64, nonce: u32) -> Result<Vec<u8>, Failure> {
        Ok(anchored(&self.staging(inode).await?, &staged_name(inode, nonce)))
    }
}

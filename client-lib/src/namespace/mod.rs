//! Namespace operations. Each has a sequence number, so that a retry is executed only once.

pub(crate) mod attributes;
pub(crate) mod by_handle;
pub(crate) mod directory_reader;
pub(crate) mod entries;
pub(crate) mod name_hints;
pub(crate) mod open_ahead;
mod parents;
pub(crate) mod place;
pub(crate) mod removed;
pub(crate) mod sender;
pub(crate) mod temporary;

use std::rc::Rc;

use bb_proto::activity::Timed;
use bb_proto::meta::{
    Attributes, DirEntry, NamespaceOp, NamespaceReply, OpChown, OpMode, OpPath, OpReaddir,
    OpRename, OpTimes, Space,
};
use bb_proto::{Capability, Fid};

use self::place::Place;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::file::inode::Inode;

/// The longest path that open(2) accepts. It always fits in a frame body.
const PATH_BYTES_MAX: usize = 4095;

/// What a reply says about the file that the operation found or created.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplyDetail {
    Attributes,
    Entry,
    EntryAndXattrNames,
    /// The same, and a lookup may open its file. See [`Namespace::opens_ahead`].
    EntryAndOpen,
}

impl ReplyDetail {
    pub const fn has_xattr_names(self) -> bool {
        !matches!(self, Self::Attributes | Self::Entry)
    }
}

/// How a cache takes account of an operation.
#[derive(Clone, Copy, Default)]
pub(crate) struct Tracking {
    /// In a write-back tree. See [`Namespace::holder`].
    pub holder: u64,
    pub follows: bool,
    /// The holder and the directory of a lookup that asks for a lease.
    pub lease: Option<(u64, Fid)>,
}

/// Validates a path for the protocol: it must be absolute, with no ".." component and no NUL.
pub(crate) fn validate_path(path: &[u8]) -> Result<Vec<u8>> {
    if path.is_empty() {
        return Err(Error::errno_of(libc::ENOENT, "empty path"));
    }
    if path.len() > PATH_BYTES_MAX {
        return Err(Error::errno_of(libc::ENAMETOOLONG, "path longer than 4095 bytes"));
    }
    if path.contains(&0) || path[0] != b'/' {
        return Err(Error::errno_of(libc::EINVAL, "path must be absolute and contain no NUL byte"));
    }
    if path.split(|b| *b == b'/').any(|part| part == b"..") {
        return Err(Error::errno_of(libc::EINVAL, "path must not contain a \"..\" component"));
    }
    Ok(path.to_vec())
}

fn path_op(path: &[u8]) -> Result<OpPath> {
    Ok(OpPath { path: validate_path(path)?, no_follow: false })
}

fn missing(what: &str) -> Error {
    Error::Protocol(format!("missing {what}"))
}

impl Client {
    pub(crate) async fn namespace_op(&self, op: NamespaceOp) -> Result<NamespaceReply> {
        self.meter.count_namespace(&op);
        let request = std::pin::pin!(self.admitted_op(op, ReplyDetail::Attributes));
        self.meter.time(Timed::Metadata, request).await
    }

    /// Returns a file's attributes. The size includes this client's buffered writes.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn stat(&self, path: &[u8]) -> Result<Attributes> {
        self.stat_op(path_op(path)?).await
    }

    /// Like [`Self::stat`], but does not follow a final symbolic link.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn lstat(&self, path: &[u8]) -> Result<Attributes> {
        self.stat_op(OpPath { path: validate_path(path)?, no_follow: true }).await
    }

    /// The file's ctime on the backing file system, in nanoseconds since 1970. Unlike that of
    /// [`Self::stat`], it changes with a sync and not with a buffered write.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn backing_ctime_ns(&self, path: &[u8]) -> Result<i64> {
        // A sync recalls no lease.
        let reply = self.uncached_stat(path_op(path)?).await?;
        reply.backing_ctime_ns.ok_or_else(|| missing("backing ctime"))
    }

    /// The birth time on the backing file system, in nanoseconds since 1970, if that file system and
    /// the server know it. A final symbolic link is not followed.
    ///
    /// # Errors
    /// [`Error`].
    #[doc(hidden)]
    pub async fn birth_time_ns(&self, path: &[u8]) -> Result<Option<i64>> {
        let op = OpPath { path: validate_path(path)?, no_follow: true };
        Ok(Some(self.uncached_stat(op).await?.backing_birth_ns).filter(|birth_ns| *birth_ns != 0))
    }

    async fn uncached_stat(&self, op: OpPath) -> Result<NamespaceReply> {
        let mut op = NamespaceOp::Stat(op);
        self.meter.count_namespace(&op);
        Box::pin(self.admit_op(&mut op)).await?;
        let request =
            self.inner.files.send_namespace_op(&self.credentials, op, ReplyDetail::Attributes);
        self.meter.time(Timed::Metadata, std::pin::pin!(request)).await
    }

    /// Returns the attributes with this client's writes. The match is by file id, because the inode
    /// number of a removed file may be reused while this client still has its state.
    async fn stat_op(&self, op: OpPath) -> Result<Attributes> {
        let (sent_at, fid, mut attributes) = loop {
            let sent_at = self.inner.rt().now();
            let in_flight = self.inner.inodes.begin_request();
            let reply = self.namespace_op(NamespaceOp::Stat(op.clone())).await?;
            let attributes = reply.attributes.ok_or_else(|| missing("attributes"))?;
            let fid = reply.file.map(|handle| Capability::from(&handle.capability).fid);
            if !fid.is_some_and(|fid| in_flight.was_evicted(fid)) {
                break (sent_at, fid, attributes);
            }
        };
        let inode = fid.and_then(|fid| self.inner.inodes.borrow().get(&fid).cloned());
        if let Some(inode) = &inode {
            inode.add_local_writes(&mut attributes, sent_at);
        }
        Ok(attributes)
    }

    /// Creates a directory.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn mkdir(&self, path: &[u8], mode: u32) -> Result<()> {
        let op = OpMode { path: validate_path(path)?, mode };
        self.namespace_op(NamespaceOp::Mkdir(op)).await.map(drop)
    }

    /// Removes an empty directory.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn rmdir(&self, path: &[u8]) -> Result<()> {
        self.namespace_op(NamespaceOp::Rmdir(path_op(path)?)).await.map(drop)
    }

    /// Removes a name.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn unlink(&self, path: &[u8]) -> Result<()> {
        self.namespace_op(NamespaceOp::Unlink(path_op(path)?)).await?;
        self.inner.name_hints.remove(path);
        Ok(())
    }

    /// Renames a file or directory, replacing the target. `flags` are those of renameat2(2).
    ///
    /// # Errors
    /// [`Error`].
    pub async fn rename(&self, from: &[u8], to: &[u8], flags: u32) -> Result<()> {
        let (from, to) = (validate_path(from)?, validate_path(to)?);
        let moved = if flags & libc::RENAME_EXCHANGE == 0 { &[&from][..] } else { &[&from, &to] };
        for path in moved {
            Box::pin(self.write_back_at(crate::Place::NoFollow(path))).await?;
        }
        let op = OpRename { from: from.clone(), to: to.clone(), flags };
        self.namespace_op(NamespaceOp::Rename(op)).await?;
        self.inner.name_hints.remove(&from);
        for inode in self.inner.inodes.borrow().values() {
            let mut path = inode.path.borrow_mut();
            if let Some(rest) = path.strip_prefix(&from[..])
                && (rest.is_empty() || rest[0] == b'/')
            {
                *path = [&to[..], rest].concat();
            }
        }
        Ok(())
    }

    /// All entries of a directory, in byte order of their names.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn readdir(&self, path: &[u8]) -> Result<Vec<DirEntry>> {
        let mut entries = Vec::new();
        let mut after = Vec::new();
        let (path, listing) = (validate_path(path)?, self.inner.rt().random_u64());
        loop {
            let op = OpReaddir { path: path.clone(), after: after.clone(), listing };
            let NamespaceReply { entries: page, last, .. } =
                self.namespace_op(NamespaceOp::Readdir(op)).await?;
            let Some(end) = page.last().map(|e| e.name.clone()) else { return Ok(entries) };
            entries.extend(page);
            if last || end <= after {
                return Ok(entries);
            }
            after = end;
        }
    }

    /// Changes permissions.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn chmod(&self, path: &[u8], mode: u32) -> Result<()> {
        let op = OpMode { path: validate_path(path)?, mode };
        if attributes::has_set_id_bit(mode) {
            Box::pin(self.flush_at(crate::Place::Path(path))).await?;
        }
        self.namespace_op(NamespaceOp::Chmod(op)).await.map(drop)
    }

    /// Changes the owner and group. `None` leaves a value unchanged.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn chown(&self, path: &[u8], uid: Option<u32>, gid: Option<u32>) -> Result<()> {
        let op = OpChown { path: validate_path(path)?, uid, gid };
        self.namespace_op(NamespaceOp::Chown(op)).await.map(drop)
    }

    /// Sets the access and modification times, in nanoseconds since 1970. `None` leaves a value
    /// unchanged.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn utimens(&self, path: &[u8], atime: Option<i64>, mtime: Option<i64>) -> Result<()> {
        let path = validate_path(path)?;
        // Flush first, so that earlier writes do not overwrite the mtime set here.
        self.flush_path(&path).await?;
        let op = OpTimes { path, atime_ns: atime, mtime_ns: mtime };
        self.namespace_op(NamespaceOp::Utimens(op)).await.map(drop)
    }

    /// Checks permissions. `mode` is a mask of `R_OK`, `W_OK` and `X_OK`, or 0 to test for
    /// existence.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn access(&self, path: &[u8], mode: u32) -> Result<()> {
        let op = OpMode { path: validate_path(path)?, mode };
        self.namespace_op(NamespaceOp::Access(op)).await.map(drop)
    }

    /// Returns the space and the inode usage of the file system, or of a scratch directory.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn statvfs(&self, path: &[u8]) -> Result<Space> {
        self.statvfs_at(Place::Path(&validate_path(path)?)).await
    }

    /// Truncates by path.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn truncate(&self, path: &[u8], size: u64) -> Result<()> {
        Box::pin(self.truncate_at(Place::Path(&validate_path(path)?), size)).await
    }

    async fn flush_path(&self, path: &[u8]) -> Result<()> {
        let same = |n: &&Rc<Inode>| *n.path.borrow() == path;
        let inode = self.inner.inodes.borrow().values().find(same).cloned();
        if let Some(inode) = inode {
            self.inner.writer.flush(&inode).await?;
            // Treat the write time as sent.
            inode.mtime_ns.set(0);
        }
        Ok(())
    }
}

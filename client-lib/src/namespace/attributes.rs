//! Changes a file's attributes, and reads and changes its extended attributes.

use bb_proto::meta::{NamespaceOp, NewTime, OpMode, OpSetAttributes, OpXattr};

use super::place::{Entry, Place};
use crate::client::Client;
use crate::error::{Error, Result};

/// Linux's limits for the name and value of an extended attribute, in bytes.
const XATTR_NAME_BYTES_MAX: usize = 255;
const XATTR_VALUE_BYTES_MAX: usize = 64 << 10;

/// A new value of a timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetTime {
    /// The current time.
    Now,
    /// Nanoseconds since 1970.
    At(i64),
}

/// The changes that [`Client::set_attributes`] makes. `None` leaves an attribute as it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AttributeChanges {
    /// Permissions.
    pub mode: Option<u32>,
    /// Owner. `u32::MAX` leaves it, but still has the other effects of chown(2).
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// Access time.
    pub atime: Option<SetTime>,
    /// Modification time.
    pub mtime: Option<SetTime>,
}

fn xattr_op(place: Place<'_>, name: &[u8]) -> Result<OpXattr> {
    if !(1..=XATTR_NAME_BYTES_MAX).contains(&name.len()) {
        return Err(Error::errno_of(libc::ERANGE, "an attribute's name has 1 to 255 bytes"));
    }
    let (path, no_follow) = (place.path()?, place.no_follow());
    Ok(OpXattr { path, no_follow, name: name.to_vec(), ..OpXattr::default() })
}

pub(super) const fn has_set_id_bit(mode: u32) -> bool {
    mode & (libc::S_ISUID | libc::S_ISGID) != 0
}

impl Client {
    /// Changes the owner, then the mode, then the times, and returns the file's new entry.
    ///
    /// # Errors
    /// [`Error`]. The changes before the one that failed stay.
    pub async fn set_attributes(
        &self,
        place: Place<'_>,
        changes: AttributeChanges,
    ) -> Result<Entry> {
        if changes.mtime.is_some() || changes.mode.is_some_and(has_set_id_bit) {
            self.flush_at(place).await?;
        }
        let new = |time| match time {
            SetTime::Now => NewTime { ns: None },
            SetTime::At(ns) => NewTime { ns: Some(ns) },
        };
        let AttributeChanges { mode, uid, gid, atime, mtime } = changes;
        let (path, no_follow) = (place.path()?, place.no_follow());
        let (atime, mtime) = (atime.map(new), mtime.map(new));
        let op = OpSetAttributes { path, no_follow, mode, uid, gid, atime, mtime };
        self.entry_of(place.wrap(None, NamespaceOp::SetAttributes(op))).await
    }

    /// Sends the file's buffered writes and their time, which would otherwise replace a new time, or
    /// clear a new setuid bit.
    pub(super) async fn flush_at(&self, place: Place<'_>) -> Result<()> {
        let has_writes = self.inner.inodes.borrow().values().any(|inode| inode.has_unsent_writes());
        let fid = match place {
            Place::Handle(handle) => handle.fid(),
            _ if has_writes => self.lookup(place).await?.handle.fid(),
            _ => return Ok(()),
        };
        let inode = self.inner.inodes.borrow().get(&fid).cloned();
        match inode.filter(|inode| inode.has_unsent_writes()) {
            Some(inode) => self.inner.writer.write_back(&inode, false).await,
            None => Ok(()),
        }
    }

    /// Truncates or extends a file.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn truncate_at(&self, place: Place<'_>, size: u64) -> Result<()> {
        self.truncate_at_after(place, size, std::future::ready(())).await
    }

    /// Like [`Self::truncate_at`], with the `queued_writes` of [`File::truncate_after`](crate::File).
    ///
    /// # Errors
    /// [`Error`].
    #[doc(hidden)]
    pub async fn truncate_at_after(
        &self,
        place: Place<'_>,
        size: u64,
        queued_writes: impl Future<Output = ()>,
    ) -> Result<()> {
        let opened = match place {
            // The reply to this open is smaller, because it has no entry.
            Place::Path(path) => self.open(path, libc::O_WRONLY, 0).await,
            _ => self.open_at(place, libc::O_WRONLY, 0).await.map(|(file, _)| file),
        };
        let file = match opened {
            Err(error) if matches!(error.errno(), libc::EOPNOTSUPP | libc::ENXIO) => {
                return Err(Error::errno_of(libc::EINVAL, "not a regular file"));
            }
            opened => opened?,
        };
        let truncated = file.truncate_after(size, queued_writes).await;
        if file.has_page_cache() {
            // The close may wait for a page whose read waits for this call. The drop runs it later.
            return truncated;
        }
        truncated.and(file.close().await)
    }

    /// Checks permissions. `mode` is a mask of `R_OK`, `W_OK` and `X_OK`.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn access_at(&self, place: Place<'_>, mode: u32) -> Result<()> {
        let entry;
        let place = if let Place::NoFollow(_) = place {
            entry = self.lookup(place).await?;
            Place::Handle(&entry.handle)
        } else {
            place
        };
        self.op_at(place, NamespaceOp::Access(OpMode { path: place.path()?, mode })).await.map(drop)
    }

    /// Returns the value of an extended attribute.
    ///
    /// # Errors
    /// [`Error`], with `ENODATA` if the file has no such attribute.
    pub async fn get_xattr(&self, place: Place<'_>, name: &[u8]) -> Result<Vec<u8>> {
        Ok(self.op_at(place, NamespaceOp::GetXattr(xattr_op(place, name)?)).await?.bytes)
    }

    /// Sets an extended attribute. `flags` are those of setxattr(2).
    ///
    /// # Errors
    /// [`Error`].
    pub async fn set_xattr(
        &self,
        place: Place<'_>,
        name: &[u8],
        value: &[u8],
        flags: u32,
    ) -> Result<()> {
        if value.len() > XATTR_VALUE_BYTES_MAX {
            return Err(Error::errno_of(libc::E2BIG, "an attribute's value has at most 64 KiB"));
        }
        let op = OpXattr { value: value.to_vec(), flags, ..xattr_op(place, name)? };
        self.op_at(place, NamespaceOp::SetXattr(op)).await.map(drop)
    }

    /// Returns the names of the extended attributes, each followed by a NUL.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn list_xattr(&self, place: Place<'_>) -> Result<Vec<u8>> {
        let op =
            OpXattr { path: place.path()?, no_follow: place.no_follow(), ..OpXattr::default() };
        Ok(self.op_at(place, NamespaceOp::ListXattr(op)).await?.bytes)
    }

    /// Removes an extended attribute.
    ///
    /// # Errors
    /// [`Error`], with `ENODATA` if the file has no such attribute.
    pub async fn remove_xattr(&self, place: Place<'_>, name: &[u8]) -> Result<()> {
        self.op_at(place, NamespaceOp::RemoveXattr(xattr_op(place, name)?)).await.map(drop)
    }
}

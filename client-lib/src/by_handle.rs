//! Namespace operations on an open file, which the server finds by its BFS handle.
//!
//! An open of a setuid or setgid file grants only [`Rights::DEFERRED_WRITE`]. The client exchanges
//! that right before its first write or truncate, and the server then clears the bits.

use bb_proto::meta::{Attributes, NamespaceOp, Reopen};
use bb_proto::{Capability, Code, Rights};

use crate::error::{Error, Result};
use crate::file::File;
use crate::inode::{Inode, InodeOpen};

impl InodeOpen {
    /// True if this open must call [`File::begin_write`] before it changes the file.
    pub fn is_deferred(&self) -> bool {
        let rights = self.capability.get().rights;
        !rights.allows(Rights::WRITE) && rights.allows(Rights::DEFERRED_WRITE)
    }

    /// True if this open has not written and another has. That one sends the data, size and mtime.
    pub fn leaves_writes_to_another(&self, inode: &Inode) -> bool {
        self.is_deferred() && inode.write_capability.get().rights.allows(Rights::WRITE)
    }
}

impl File {
    fn proof(&self) -> Option<Reopen> {
        let capability = (&self.opened.capability.get()).into();
        Some(Reopen { capability, bfs_handle: self.inode.bfs_handle.clone()? })
    }

    /// Obtains the right to write, if the open deferred it.
    pub(crate) async fn begin_write(&self) -> Result<()> {
        let inner = &self.client.inner;
        let missing = |what| Error::Protocol(format!("missing {what}"));
        while self.opened.is_deferred() {
            let op = NamespaceOp::BeginWrite(self.proof().ok_or_else(|| missing("BFS handle"))?);
            let reply = inner.namespace_op(&self.opened.credentials, op).await?;
            let granted = reply.capability.as_ref().map(Capability::from);
            let granted = granted.filter(|granted| granted.rights.allows(Rights::WRITE));
            let granted = granted.ok_or_else(|| missing("write capability"))?;
            // The reply to a reopen that is in flight would bring the deferred right back.
            let _no_reopen = inner.recovering.acquire(1).await;
            if granted.session == inner.session.id() {
                self.opened.capability.set(granted);
                self.inode.write_capability.set(granted);
                // A server at which the open was reclaimed does not know that it writes.
                self.inode.reclaimed_at.set(None);
            }
        }
        Ok(())
    }

    /// The current attributes on the backing file system. Returns `None` if the file cannot be
    /// reached there, or if the server is too old to report them.
    pub(crate) async fn query_attributes(&self) -> Result<Option<Attributes>> {
        let Some(proof) = self.proof() else { return Ok(None) };
        let op = NamespaceOp::Fstat(proof);
        match self.client.inner.namespace_op(&self.opened.credentials, op).await {
            Err(error) if error.is(Code::Unsupported) => Ok(None),
            reply => Ok(reply?.attributes),
        }
    }

    /// Queries the size. Unlike [`Self::fstat`], this does not involve the backing file system.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn size(&self) -> Result<u64> {
        self.client.inner.query_size(&self.inode).await?;
        Ok(self.inode.size())
    }
}

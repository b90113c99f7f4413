//! What a cache above the client needs for close-to-open consistency.

use std::pin::pin;

use bb_proto::activity::Timed;
use bb_proto::meta::{Attributes, ContentsState};
use bb_runtime::Instant;

use super::File;
use super::inode::Inode;
use crate::error::Result;

/// Identifies the contents of a file. Two opens with equal versions saw the same bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ContentsVersion {
    size: u64,
    mtime_ns: i64,
    ctime_ns: i64,
}

impl ContentsVersion {
    pub(crate) fn of(attributes: &Attributes, state: Option<ContentsState>) -> Option<Self> {
        let Attributes { size, mtime_ns, ctime_ns, .. } = *attributes;
        state?.is_settled.then_some(Self { size, mtime_ns, ctime_ns })
    }
}

impl File {
    /// The version of the contents when [`Client::open_at`](crate::Client::open_at) opened the
    /// file. `None` if they could change without a new version, as while a client writes.
    pub const fn version_at_open(&self) -> Option<ContentsVersion> {
        self.version
    }

    /// Has the effects of a close on data, size and mtime, but leaves the file open. Does nothing
    /// for a read-only open.
    ///
    /// # Errors
    /// [`Error`](crate::Error), including errors of earlier writes.
    pub async fn write_back(&self) -> Result<()> {
        if self.flags() & libc::O_ACCMODE == libc::O_RDONLY {
            return Ok(());
        }
        let Some(Self { inode, opened, .. }) = self.saved().await? else { return Ok(()) };
        let sending =
            pin!(self.client.inner.writer.write_back(inode, !inode.name_is_durable.get()));
        let sent = match inode.has_unsent_writes() {
            // On the mount, an application's close waits here.
            true => self.client.meter.time(Timed::Flush, sending).await,
            false => sending.await,
        };
        opened.check().and(sent)
    }

    /// Makes the next read fetch the size and the fragment map again, so that it sees the data that
    /// other clients have made durable.
    pub fn discard_cached_state(&self) {
        let file = self.current();
        file.inode.maps.borrow_mut().invalidate();
        file.inode.size_requested_at.set(Instant::ZERO);
    }
}

impl Inode {
    /// True if the servers lack data, the size or the mtime of one of this client's writes.
    pub fn has_unsent_writes(&self) -> bool {
        self.is_dirty() || self.mtime_ns.get() != 0 || self.background.is_sending.get()
    }

    /// The pending mtime if all writes are committed, and otherwise 0. A size update that overtakes a
    /// commit must leave the mtime pending, so that another one follows that commit.
    pub fn committed_mtime(&self) -> i64 {
        if self.is_flushed() { self.mtime_ns.get() } else { 0 }
    }

    /// Records that a size update has carried `mtime_ns`. If the close sent it again, it would
    /// replace the time of another client's later change.
    pub fn mtime_acknowledged(&self, mtime_ns: i64) {
        if self.mtime_ns.get() == mtime_ns && self.is_flushed() {
            self.mtime_ns.set(0);
        }
    }

    /// Adds this client's writes to the attributes that a request sent at `sent_at` has returned.
    pub fn add_local_writes(&self, attributes: &mut Attributes, sent_at: Instant) {
        // Buffered writes within an earlier, larger size count too: another client may have
        // truncated the file since.
        attributes.size = attributes.size.max(self.unacked_end.get()).max(self.dirty_end());
        // So do writes that were acknowledged while the request was in flight. The size in
        // another reply does not, because it may predate another client's truncate.
        let (acknowledged_at, end) = self.last_extension.get();
        if acknowledged_at >= sent_at {
            attributes.size = attributes.size.max(end.min(self.size()));
        }
        if let mtime_ns @ 1.. = self.mtime_ns.get() {
            attributes.mtime_ns = attributes.mtime_ns.max(mtime_ns);
            attributes.ctime_ns = attributes.ctime_ns.max(mtime_ns);
        }
    }
}

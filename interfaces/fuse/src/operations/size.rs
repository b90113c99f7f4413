//! Answers the kernel's question for a file's size, which precedes a seek or a read.
//!
//! The kernel discards the reply if the file meanwhile gets a write, other attributes or a
//! notification. The call then goes on with the old size and the old pages. So the mount raises
//! the size by a notification, which always takes effect. A [smaller size](super::shrink) needs
//! further calls.

use std::ops::Range;
use std::time::Duration;

use fuser::{Errno, FileAttr};

use super::self_copy::refuse_size_of_self_copy;
use super::shrink::{Request, Shrinkage};
use super::{FileCall, errno};
use crate::attributes::to_kernel;
use crate::mount::lock;
use crate::nodes::Node;

/// How long the kernel may read a file without writers from its cache before it asks again.
const READER_SIZE_TTL: Duration = Duration::from_secs(1);

/// A notification raises the size at once, but then waits for the lock of the last page. A read of
/// pages waits this long for it, because another read may have that lock.
const RAISE_WAIT_MAX: Duration = Duration::from_millis(100);

/// The mount's knowledge of the kernel's size and pages of a file.
#[derive(Clone, Copy, Default)]
pub struct KernelFile {
    /// The kernel's size is at least this. `None` until its first attributes, which always apply.
    size_min: Option<u64>,
    /// The kernel's size, unless it has discarded a reply.
    size_expected: u64,
    /// The size at the last open, which has dropped or validated all pages, until it changes.
    pub size_at_open: u64,
    pub shrinkage: Shrinkage,
}

/// The way in which a size reaches the kernel.
#[derive(Debug, PartialEq, Eq)]
enum Delivery {
    Reply,
    Notification { drops_pages: bool },
}

impl KernelFile {
    /// Records the size in a reply.
    pub fn note_reply(&mut self, size: u64) {
        self.size_min = Some(self.size_min.map_or(size, |min| min.min(size)));
        self.size_expected = size;
        self.shrinkage.note_size(size);
        if size != self.size_at_open {
            self.size_at_open = 0;
        }
    }

    /// Records that the kernel raises its size to `end`, which the file has reached.
    pub fn note_extension(&mut self, end: u64) {
        self.note_write(end);
        self.shrinkage.note_size(end);
    }

    /// Records the arrival of a write, after which the kernel raises its size to `end`.
    pub fn note_write(&mut self, end: u64) {
        self.size_min = self.size_min.max(Some(end));
        self.size_expected = self.size_expected.max(end);
    }

    fn delivery(&self, size: u64) -> Delivery {
        let is_known = self.size_min.is_some_and(|min| size <= min);
        if size < self.size_expected || is_known {
            return Delivery::Reply;
        }
        // The page at the old end of the file has zeros in place of the new bytes.
        Delivery::Notification { drops_pages: size != self.size_at_open }
    }
}

impl Node {
    /// See [`Shrinkage::padded_range`].
    pub fn padded_range(&self, size: u64) -> Option<Range<u64>> {
        let may_have_pages = self.cached_opens > 0 || self.has_read_pages;
        self.kernel.shrinkage.padded_range(size).filter(|_| may_have_pages)
    }
}

impl FileCall {
    /// Gives the kernel the client's size if that is larger, for a mapping or a splice, which do not
    /// ask for it. The caller may be reading the pages `locked`.
    pub(super) async fn raise_size(&self, locked: &Range<u64>) {
        let size = self.open.file.size_hint();
        let id = self.open.node;
        let padded = {
            let mut nodes = lock(&self.mount.nodes);
            let is_larger = |node: &&mut Node| node.kernel.size_min.is_some_and(|min| min < size);
            let Some(node) = nodes.get(id).filter(is_larger) else { return };
            node.kernel.note_extension(size);
            node.padded_range(size)
        };
        let unlocked =
            |range: Range<u64>| [range.start..locked.start, range.start.max(locked.end)..range.end];
        let pages = padded.into_iter().flat_map(unlocked).collect();
        let raised = self.mount.invalidator.pages_and_size(id, pages, size);
        if !locked.contains(&(size - 1)) {
            let _ = self.worker.rt.timeout(RAISE_WAIT_MAX, raised).await;
        }
    }

    /// Returns the node's attributes with the current size. That needs no backing file system.
    pub async fn refresh_size(self, pid: u32) -> Result<(FileAttr, Duration), Errno> {
        let file = &self.open.file;
        let id = self.open.node;
        // The kernel asks before each read of such an open, so the claims answer if they can.
        let is_cached_writer = self.open.is_cached && self.open.is_writable() && file.is_coherent();
        if is_cached_writer { file.await_size().await } else { file.size().await.map(drop) }
            .map_err(errno)?;
        // Each wait can let a write or a truncate pass.
        let current_size = || lock(&self.mount.early_writes).size(id, file.size_hint());
        if current_size() == 0 {
            refuse_size_of_self_copy(&self.mount, &self.worker.client, pid, id).await?;
        }
        self.lower_size(current_size(), pid, Request::Size).await;
        let mut size = current_size();
        let (delivery, padded) = {
            let mut nodes = lock(&self.mount.nodes);
            let node = nodes.get(id).ok_or(Errno::ESTALE)?;
            (node.kernel.delivery(size), node.padded_range(size))
        };
        if delivery != Delivery::Reply || padded.is_some() {
            // Another writer has had to recall the pages that it has changed.
            let drops_all = delivery == Delivery::Notification { drops_pages: true }
                && !file.are_pages_claimed();
            if let Some(pages) = if drops_all { Some(0..u64::MAX) } else { padded } {
                let _ = self.mount.invalidator.pages(id, pages).await;
                size = size.min(current_size());
            }
            let _ = self.mount.invalidator.pages_and_size(id, Vec::new(), size).await;
            if current_size() < size {
                // A truncate has come while the notification waited for a page.
                self.with_shrinkage(|shrinkage| shrinkage.note_size(size));
                size = current_size();
                self.lower_size(size, pid, Request::Size).await;
            }
        }
        let mut nodes = lock(&self.mount.nodes);
        let number = nodes.shown_number(id);
        let node = nodes.get(id).ok_or(Errno::ESTALE)?;
        node.attributes.size = size;
        let attributes = node.attributes;
        if delivery == Delivery::Reply {
            node.kernel.note_reply(size);
        } else {
            node.kernel.note_extension(size);
        }
        let is_asked_at_each_read = node.writers == 0 && node.cached_opens == node.opens;
        let may_keep =
            is_asked_at_each_read && (node.unclaimed_opens == node.opens || file.adopt_pages());
        let ttl = if may_keep { READER_SIZE_TTL } else { Duration::ZERO };
        Ok((to_kernel(number, &attributes, &self.mount.callers), ttl))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_smaller_or_a_known_size_is_left_to_the_reply() {
        let mut kernel = KernelFile::default();
        kernel.note_reply(10);
        kernel.note_extension(20);
        assert_eq!(kernel.delivery(20), Delivery::Reply);
        assert_eq!(kernel.delivery(15), Delivery::Reply);
        // The kernel may discard this one.
        kernel.note_reply(30);
        kernel.size_at_open = 30;
        assert_eq!(kernel.delivery(30), Delivery::Notification { drops_pages: false });
        assert_eq!(kernel.delivery(40), Delivery::Notification { drops_pages: true });
    }
}

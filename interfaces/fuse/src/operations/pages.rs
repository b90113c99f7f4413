//! Keeps the kernel's pages under the client's claims. See invariant 28 (readers and pages).

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bb_client::{File, PageCache, WritePass};
use bb_runtime::Rt;
use fuser::Errno;
use futures_util::future::LocalBoxFuture;

use super::{Call, FileCall, ReadData, errno};
use crate::mount::{Mount, lock};

/// The pause after a drop for which no thread could be started.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

fn page_bytes() -> u64 {
    rustix::param::page_size() as u64
}

/// The kernel's pages of one node.
#[derive(Clone)]
struct KernelPages {
    mount: Arc<Mount>,
    rt: Rt,
    node: u64,
}

impl PageCache for KernelPages {
    fn drop_pages(&self, ranges: Vec<Range<u64>>) -> LocalBoxFuture<'static, ()> {
        let Self { mount, rt, node } = self.clone();
        Box::pin(async move {
            // The notification also ends the validity of the kernel's attributes.
            if let Some(node) = lock(&mount.nodes).get(node) {
                node.validity.note_change();
            }
            while mount.invalidator.pages_and_size(node, ranges.clone(), 0).await.is_err() {
                rt.sleep(RETRY_PAUSE).await;
            }
        })
    }
}

impl Call {
    /// Lets the recalls of `file` reach the pages of its node.
    pub(super) fn attach_pages(&self, node: u64, file: &File) {
        file.attach_pages(|| {
            Rc::new(KernelPages { mount: self.mount.clone(), rt: self.worker.rt.clone(), node })
        });
    }
}

impl FileCall {
    /// Serves a read into the page cache.
    pub async fn read_pages(&self, offset: u64, len: usize, pid: u32) -> Result<ReadData, Errno> {
        let file = &self.open.file;
        let pages = offset..(offset + len as u64).next_multiple_of(page_bytes());
        let fill = file.claim_pages(pages.clone()).await.map_err(errno)?;
        self.catch_up_with_kernel(pages.end);
        // These pages may refer to later ones, and a mapping faults beyond the kernel's size.
        self.raise_size(&pages).await;
        let mut buffer = self.mount.buffers.take(len);
        let read = file.read_pages(fill, &mut buffer[..len], offset).await.map_err(errno)?;
        if read.0 < len {
            self.prepare_padding(file.size_hint().min(offset + read.0 as u64), pid).await;
        }
        Ok(ReadData::new(self.worker.clone(), buffer, read))
    }

    /// Keeps the bytes of a write claimed, if it comes from the page cache or has gone through it.
    /// `flags` are as for [`Self::write`].
    pub(super) async fn pass_pages(
        &self,
        range: &Range<u64>,
        flags: Option<i32>,
    ) -> Result<Option<WritePass>, Errno> {
        let file = &self.open.file;
        match flags {
            _ if range.is_empty() => Ok(None),
            None => file.pass_write_back(range),
            Some(flags)
                if self.open.is_cached && flags & (libc::O_APPEND | libc::O_DIRECT) == 0 =>
            {
                Box::pin(file.pass_cached_write(range, page_bytes())).await
            }
            Some(_) => Ok(None),
        }
        .map_err(errno)
    }

    /// Drops a range of the file from the page cache, if that may have any of it.
    pub(super) async fn drop_cached_pages(&self, range: Range<u64>) {
        let id = self.open.node;
        let has_cached_opens =
            lock(&self.mount.nodes).get(id).is_some_and(|node| node.cached_opens > 0);
        if has_cached_opens || self.open.file.has_pages(&range) {
            let _ = self.mount.invalidator.pages(id, range).await;
        }
    }

    /// Writes back and drops the pages and attributes that no claim keeps current, for a lock or an
    /// fsync.
    pub(super) async fn drop_unclaimed_pages(&self) {
        if !self.open.file.are_pages_claimed() {
            self.mount.expire_attributes(self.open.node);
            self.drop_cached_pages(0..u64::MAX).await;
        }
    }

    /// Makes the kernel send the pages in `range` that a mapping has changed.
    pub(super) async fn collect_mapped_pages(&self, range: Range<u64>) {
        let id = self.open.node;
        if lock(&self.mount.nodes).get(id).is_some_and(|node| node.mappable_opens > 0) {
            let _ = self.mount.invalidator.pages(id, range).await;
        }
    }
}

//! Answers the kernel's question for a file's size, which precedes a seek or a read.
//!
//! The kernel discards the reply if any notification for the file arrives meanwhile. So stale pages
//! are not dropped from here. The reply has a new mtime instead, for which the kernel drops them.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bb_proto::meta::Attributes;
use fuser::{Errno, FileAttr};

use super::{FileCall, errno};
use crate::attributes::to_kernel;
use crate::mount::lock;

/// How long an old kernel may read a file without writers from its cache before it asks again.
const READER_SIZE_TTL: Duration = Duration::from_secs(1);

/// The state of the pages that a kernel before Linux 6.6 caches for a file's writers.
#[derive(Clone, Copy, Default)]
pub struct WriterPages {
    /// The [`bb_client::File::claimed_version`] under which they were read.
    claimed_version: Option<u64>,
    /// Rises whenever they may be stale. It is added to the mtime, but never to that of a stat.
    generation: i64,
}

impl WriterPages {
    fn generation_for(&mut self, claimed_version: Option<u64>) -> i64 {
        if claimed_version.is_none() || claimed_version != self.claimed_version {
            self.claimed_version = claimed_version;
            self.generation += 1;
        }
        self.generation
    }
}

impl FileCall {
    /// Returns the node's attributes with the current size. That needs no backing file system.
    pub async fn refresh_size(self) -> Result<(FileAttr, Duration), Errno> {
        let file = &self.open.file;
        let id = self.open.node;
        // The kernel asks before each read of such an open, so the claims answer if they can.
        let is_cached_writer = self.open.is_cached && file.is_coherent();
        let size = if is_cached_writer {
            file.await_size().await.map(|()| file.size_hint())
        } else {
            file.size().await
        };
        let size = size.map_err(errno)?;
        let mut nodes = lock(&self.mount.nodes);
        let node = nodes.get(id).ok_or(Errno::ESTALE)?;
        node.attributes.size = lock(&self.mount.early_writes).size(id, size);
        let mut mtime_ns = node.attributes.mtime_ns;
        if is_cached_writer {
            let generation = node.writer_pages.generation_for(file.claimed_version());
            mtime_ns = mtime_ns.saturating_add(generation);
        }
        let is_asked_at_each_read = !self.mount.can_map_direct_files.load(Ordering::Relaxed)
            && node.writers == 0
            && node.cached_opens == node.opens;
        let ttl = if is_asked_at_each_read { READER_SIZE_TTL } else { Duration::ZERO };
        let attributes = Attributes { mtime_ns, ..node.attributes };
        Ok((to_kernel(id, &attributes, &self.mount.callers), ttl))
    }
}

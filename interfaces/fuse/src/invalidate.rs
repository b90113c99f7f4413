//! Drops attributes, pages and inodes from the kernel's caches.
//!
//! Dropping pages or an inode waits for locks that requests in flight hold. A worker would deadlock
//! there, so each of the two has its own thread.

use std::ffi::OsStr;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, mpsc};

use fuser::{INodeNo, Notifier};
use futures_channel::oneshot;

use crate::daemon::spawn;
use crate::mount::{Mount, lock};

/// The node, the bytes, and the sender that reports completion.
type PageRequest = (u64, Range<u64>, oneshot::Sender<()>);

struct Channels {
    notifier: Notifier,
    pages: mpsc::Sender<PageRequest>,
    evict: mpsc::SyncSender<()>,
}

/// Sends invalidations to the kernel. An error means that the kernel has nothing to drop.
pub struct Invalidator {
    channels: OnceLock<Channels>,
    inodes_max: usize,
    /// The number of nodes that starts the next eviction.
    threshold: AtomicUsize,
}

/// Starts the threads, once the file system is mounted.
pub fn start(mount: &Arc<Mount>, notifier: Notifier) -> Result<(), String> {
    let ((pages, page_requests), (evict, evictions)) =
        (mpsc::channel::<PageRequest>(), mpsc::sync_channel(1));
    let for_pages = notifier.clone();
    spawn("pages", move || {
        for (id, range, done) in page_requests {
            let signed = |value: u64| i64::try_from(value).unwrap_or(0);
            // The length 0 stands for the rest of the file.
            let _ = for_pages.inval_inode(
                INodeNo(id),
                signed(range.start),
                signed(range.end - range.start),
            );
            let _ = done.send(());
        }
    })?;
    let (owner, for_inodes) = (mount.clone(), notifier.clone());
    spawn("evict", move || evictions.iter().for_each(|()| evict_oldest(&owner, &for_inodes)))?;
    let _ = mount.invalidator.channels.set(Channels { notifier, pages, evict });
    Ok(())
}

/// The kernel keeps every inode until it runs short of memory, and the mount needs a node for each.
fn evict_oldest(mount: &Mount, notifier: &Notifier) {
    let Invalidator { inodes_max, threshold, .. } = &mount.invalidator;
    let names = {
        let mut nodes = lock(&mount.nodes);
        let len = nodes.len();
        if len <= threshold.load(Ordering::Relaxed) {
            return;
        }
        let names = nodes.take_oldest(len.saturating_sub(inodes_max - inodes_max / 4));
        // Nodes that cannot be evicted must not cause a scan at every lookup.
        let left = len - names.len();
        threshold.store((left + left / 4).max(*inodes_max), Ordering::Relaxed);
        names
    };
    for (parent, name) in names {
        let _ = notifier.inval_entry(INodeNo(parent), OsStr::from_bytes(&name));
    }
}

impl Invalidator {
    pub const fn new(inodes_max: usize) -> Self {
        Self { channels: OnceLock::new(), inodes_max, threshold: AtomicUsize::new(inodes_max) }
    }

    /// Makes the kernel fetch a node's attributes at their next use. Does not block.
    pub fn attributes(&self, id: u64) {
        if let Some(channels) = self.channels.get() {
            let _ = channels.notifier.inval_inode(INodeNo(id), -1, 0);
        }
    }

    /// Starts to write back and drop the pages in a range of a file. The result completes when that
    /// is done.
    pub fn pages(&self, id: u64, range: Range<u64>) -> oneshot::Receiver<()> {
        let (sender, done) = oneshot::channel();
        if let Some(channels) = self.channels.get() {
            let _ = channels.pages.send((id, range, sender));
        }
        done
    }

    /// Starts an eviction if `nodes` is too many.
    pub fn limit_inodes(&self, nodes: usize) {
        if let Some(channels) =
            self.channels.get().filter(|_| nodes > self.threshold.load(Ordering::Relaxed))
        {
            let _ = channels.evict.try_send(());
        }
    }
}

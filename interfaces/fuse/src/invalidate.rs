//! Drops attributes, pages and inodes from the kernel's caches, and raises its size of a file.
//!
//! All but the first wait for locks that requests in flight hold. A worker would deadlock there, so
//! they run on other threads.

use std::ffi::OsStr;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, mpsc};

use fuser::{INodeNo, Notifier, Session};
use futures_channel::oneshot;

use crate::daemon::spawn;
use crate::filesystem::Bbfs;
use crate::helpers::Helpers;
use crate::mount::{Mount, lock};

/// The most inodes in one notification.
const PRUNED_INODES_MAX: usize = 512;
const FUSE_NOTIFY_STORE: i32 = 4;

/// The kernel's `fuse_out_header` and `fuse_notify_store_out`.
#[repr(C)]
struct StoreNotification {
    len: u32,
    code: i32,
    unique: u64,
    node: u64,
    offset: u64,
    size: u32,
    padding: u32,
}

struct Channels {
    notifier: Notifier,
    device: Arc<OwnedFd>,
    evict: mpsc::SyncSender<()>,
}

/// Sends invalidations to the kernel. An error means that the kernel has nothing to drop.
pub struct Invalidator {
    channels: OnceLock<Channels>,
    pub helpers: Helpers,
    inodes_max: usize,
    /// The number of nodes that starts the next eviction.
    threshold: AtomicUsize,
}

/// Starts to send notifications, once the file system is mounted.
pub fn start(mount: &Arc<Mount>, session: &Session<Bbfs>) -> Result<(), String> {
    let notifier = session.notifier();
    let (evict, evictions) = mpsc::sync_channel(1);
    let device = session.as_fd().try_clone_to_owned();
    let device = Arc::new(device.map_err(|error| format!("cannot use /dev/fuse: {error}"))?);
    let (owner, for_inodes) = (mount.clone(), notifier.clone());
    spawn("evict", move || evictions.iter().for_each(|()| evict_oldest(&owner, &for_inodes)))?;
    let _ = mount.invalidator.channels.set(Channels { notifier, device, evict });
    Ok(())
}

fn drop_pages(notifier: &Notifier, node: u64, range: &Range<u64>) {
    let Ok(start) = i64::try_from(range.start) else { return };
    // The length 0 stands for the rest of the file.
    let len = i64::try_from(range.end).map_or(0, |end| end - start);
    let _ = notifier.inval_inode(INodeNo(node), start, len);
}

/// FUSE has no notification for a size. But the kernel raises the size to the end of stored data
/// before it copies that data. This stores the last byte from an invalid address, so that the copy
/// fails and changes no page. The real byte could overwrite a newer one in a mapped page.
fn raise_size(device: &OwnedFd, node: u64, size: u64) {
    let header_bytes = size_of::<StoreNotification>();
    let mut header = StoreNotification {
        len: u32::try_from(header_bytes + 1).expect("the header is small"),
        code: FUSE_NOTIFY_STORE,
        unique: 0,
        node,
        offset: size - 1,
        size: 1,
        padding: 0,
    };
    let parts = [
        libc::iovec { iov_base: (&raw mut header).cast(), iov_len: header_bytes },
        libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 1 },
    ];
    // SAFETY: the kernel only reads the parts, and fails with `EFAULT` at the second.
    unsafe { libc::writev(device.as_raw_fd(), parts.as_ptr(), 2) };
}

/// The kernel keeps every inode until it runs short of memory, and the mount needs a node for each.
fn evict_oldest(mount: &Mount, notifier: &Notifier) {
    let Invalidator { inodes_max, threshold, .. } = &mount.invalidator;
    let oldest = {
        let mut nodes = lock(&mount.nodes);
        let len = nodes.len();
        if len <= threshold.load(Ordering::Relaxed) {
            return;
        }
        let oldest = nodes.take_oldest(len.saturating_sub(inodes_max - inodes_max / 4));
        // Nodes that cannot be evicted must not cause a scan at every lookup.
        let left = len - oldest.len();
        threshold.store((left + left / 4).max(*inodes_max), Ordering::Relaxed);
        oldest
    };
    for batch in oldest.chunks(PRUNED_INODES_MAX) {
        let ids: Vec<_> = batch.iter().map(|(id, _)| INodeNo(*id)).collect();
        if notifier.prune(&ids).is_ok() {
            continue;
        }
        // Before Linux 6.18, only the name can be dropped. That also detaches a mount on the file.
        for (_, (parent, name)) in batch {
            let _ = notifier.inval_entry(INodeNo(*parent), OsStr::from_bytes(name));
        }
    }
}

impl Invalidator {
    pub fn new(inodes_max: usize) -> Self {
        Self {
            channels: OnceLock::new(),
            helpers: Helpers::default(),
            inodes_max,
            threshold: AtomicUsize::new(inodes_max),
        }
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
        self.pages_and_size(id, vec![range], 0)
    }

    /// Like [`Self::pages`], and then raises the kernel's size of the file to `size`, unless that is 0.
    pub fn pages_and_size(
        &self,
        node: u64,
        ranges: Vec<Range<u64>>,
        size: u64,
    ) -> oneshot::Receiver<()> {
        let channels = self.channels.get().map(|to| (to.notifier.clone(), to.device.clone()));
        self.helpers.start(move || {
            let Some((notifier, device)) = channels else { return };
            for range in ranges.iter().filter(|range| !range.is_empty()) {
                drop_pages(&notifier, node, range);
            }
            if size > 0 {
                raise_size(&device, node, size);
            }
        })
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

//! Drops attributes, pages and inodes from the kernel's caches, and raises its size of a file.
//!
//! All but the first wait for locks that requests in flight hold. A worker would deadlock there, so
//! they have their own threads.

use std::ffi::OsStr;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, mpsc};

use fuser::{INodeNo, Notifier, Session};
use futures_channel::oneshot;

use crate::daemon::spawn;
use crate::filesystem::Bbfs;
use crate::mount::{Mount, lock};

/// A page stays locked while its read waits for the cluster. That must not hold up all other files.
const PAGE_THREADS: usize = 4;
const FUSE_NOTIFY_STORE: i32 = 4;

struct PageRequest {
    node: u64,
    /// The bytes to drop.
    range: Range<u64>,
    /// The size to raise the kernel's to afterwards, or 0.
    size: u64,
    done: oneshot::Sender<()>,
}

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
pub fn start(mount: &Arc<Mount>, session: &Session<Bbfs>) -> Result<(), String> {
    let notifier = session.notifier();
    let (pages, page_requests) = mpsc::channel::<PageRequest>();
    let (evict, evictions) = mpsc::sync_channel(1);
    let page_requests = Arc::new(Mutex::new(page_requests));
    let device = session.as_fd().try_clone_to_owned();
    let device = Arc::new(device.map_err(|error| format!("cannot use /dev/fuse: {error}"))?);
    for _ in 0..PAGE_THREADS {
        let requests = page_requests.clone();
        let notifier = notifier.clone();
        let device = device.clone();
        spawn("pages", move || {
            let next = || lock(&requests).recv().ok();
            std::iter::from_fn(next).for_each(|request| serve_pages(request, &notifier, &device));
        })?;
    }
    let (owner, for_inodes) = (mount.clone(), notifier.clone());
    spawn("evict", move || evictions.iter().for_each(|()| evict_oldest(&owner, &for_inodes)))?;
    let _ = mount.invalidator.channels.set(Channels { notifier, pages, evict });
    Ok(())
}

fn serve_pages(request: PageRequest, notifier: &Notifier, device: &OwnedFd) {
    let PageRequest { node, range, size, done } = request;
    if !range.is_empty() {
        let signed = |value: u64| i64::try_from(value).unwrap_or(0);
        // The length 0 stands for the rest of the file.
        let len = signed(range.end - range.start);
        let _ = notifier.inval_inode(INodeNo(node), signed(range.start), len);
    }
    if size > 0 {
        raise_size(device, node, size);
    }
    let _ = done.send(());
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
        self.pages_and_size(id, range, 0)
    }

    /// Like [`Self::pages`], and then raises the kernel's size of the file to `size`.
    pub fn pages_and_size(&self, node: u64, range: Range<u64>, size: u64) -> oneshot::Receiver<()> {
        let (done, completion) = oneshot::channel();
        if let Some(channels) = self.channels.get() {
            let _ = channels.pages.send(PageRequest { node, range, size, done });
        }
        completion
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

//! The state that all threads of a mount share.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bb_client::config::Settings;
use bb_proto::meta::Attributes;
use bb_runtime::Instant;
use fuser::FileAttr;

use crate::attributes::to_kernel;
use crate::caches::Caches;
use crate::caller::Callers;
use crate::consistency::Chooser;
use crate::copiers::Copiers;
use crate::early_writes::EarlyWrites;
use crate::invalidate::Invalidator;
use crate::nodes::Nodes;
use crate::operations::Buffers;
use crate::options::Options;
use crate::workers::Workers;

/// The size of the largest read or write request, which is the kernel's default limit.
pub const REQUEST_BYTES_MAX: u32 = 1 << 20;

/// Attributes stay valid at least this long, so that a system call does not fetch those again that
/// its own lookup has returned. The next call on a path looks it up anew.
pub const SAME_CALL_TTL: Duration = Duration::from_millis(20);

/// A mount.
pub struct Mount {
    pub workers: Workers,
    pub nodes: Mutex<Nodes>,
    pub caches: Caches,
    /// It may be locked while `nodes` is.
    pub early_writes: Mutex<EarlyWrites>,
    pub callers: Callers,
    pub consistency: Chooser,
    pub copiers: Copiers,
    pub invalidator: Invalidator,
    pub buffers: Buffers,
    /// This host's mount point of the backing file system, or empty if it is not configured.
    pub backing_path: String,
    /// The device number that the kernel has given this mount.
    pub device: OnceLock<String>,
    /// The configured servers.
    pub servers: Vec<String>,
    /// How long the kernel may cache names and attributes.
    pub entry_timeout: Duration,
    /// The option `direct_read_mib`, in bytes.
    direct_read_bytes: Option<u64>,
    host_memory_bytes: u64,
    /// True if the kernel allows shared mappings of files that bypass the page cache (Linux 6.6).
    pub can_map_direct_files: AtomicBool,
}

/// The limit of this process's cgroup does not count, because the cache is charged to the readers.
fn host_memory_bytes() -> u64 {
    // SAFETY: sysconf has no preconditions.
    let value = |name| u64::try_from(unsafe { libc::sysconf(name) }).unwrap_or(u64::MAX);
    value(libc::_SC_PHYS_PAGES).saturating_mul(value(libc::_SC_PAGESIZE))
}

impl Mount {
    /// Connects to the cluster.
    pub fn connect(settings: &Settings, options: &Options) -> Result<Arc<Self>, String> {
        let caches = Caches::new(settings.mount_tree_cache_bytes);
        let (workers, root_inode) = Workers::connect(options.clients, settings, &caches.trees)?;
        Ok(Arc::new(Self {
            nodes: Mutex::new(Nodes::new(root_inode, workers.count())),
            workers,
            caches,
            early_writes: Mutex::default(),
            callers: Callers::new(settings.track_job, options.shows_own_ids),
            consistency: Chooser::new(settings.consistency),
            copiers: Copiers::default(),
            invalidator: Invalidator::new(options.inodes),
            buffers: Buffers::default(),
            backing_path: settings.mount_point.clone(),
            device: OnceLock::new(),
            servers: settings.servers.clone(),
            entry_timeout: settings.entry_timeout,
            direct_read_bytes: options.direct_read_bytes,
            host_memory_bytes: host_memory_bytes(),
            can_map_direct_files: AtomicBool::new(false),
        }))
    }

    /// True if a file of this size is read without the page cache. By default that applies to a
    /// file that cannot stay in the cache, unless its shared mappings would then fail.
    pub fn is_too_large_to_cache(&self, size: u64) -> bool {
        match self.direct_read_bytes {
            Some(bytes) => size >= bytes,
            None => {
                size >= self.host_memory_bytes && self.can_map_direct_files.load(Ordering::Relaxed)
            }
        }
    }

    /// Records a node's attributes. Returns them for the kernel, with the time for which they are
    /// valid. Those of an open file are not cached, because other hosts may be extending it.
    pub fn describe(
        &self,
        nodes: &mut Nodes,
        id: u64,
        attributes: &Attributes,
        xattr_names: Option<&[u8]>,
    ) -> (FileAttr, Duration) {
        let size = lock(&self.early_writes).size(id, attributes.size);
        let attributes = &Attributes { size, ..*attributes };
        let mut ttl = self.entry_timeout.max(SAME_CALL_TTL);
        if let Some(node) = nodes.get(id) {
            if node.padded_range(size).is_some() && !node.kernel.shrinkage.may_exceed(size) {
                // The caller still gets the size, but the kernel discards it.
                self.invalidator.attributes(id);
            }
            node.attributes = *attributes;
            node.kernel.note_reply(size);
            node.validity.note_reply();
            node.xattr_names = xattr_names.map(|names| (names.to_vec(), now() + ttl));
            if node.opens > 0 {
                ttl = Duration::ZERO;
            }
        }
        (to_kernel(nodes.shown_number(id), attributes, &self.callers), ttl)
    }
}

/// Locks a mutex. A panic ends the program, so no state is left half changed.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The current time, on the clock of the workers' runtimes. It runs on while the host is suspended.
pub fn now() -> Instant {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    Instant::from_nanos((time.tv_sec * 1_000_000_000 + time.tv_nsec).cast_unsigned())
}

//! The pool of huge pages of the default size, from which `bbd` maps its buffers.

use procfs_core::{FromRead, Meminfo};
use serde::Serialize;

use super::host::Host;
use crate::output::bytes;

const POOL_SIZE: &str = "/proc/sys/vm/nr_hugepages";

/// The state of the pool.
#[derive(Debug, Serialize)]
pub struct HugePages {
    pub page_bytes: u64,
    /// Pages in the pool.
    pub total: u64,
    /// Pages that no process uses or has reserved.
    pub free: u64,
}

/// Returns `None` if the kernel has no huge page support.
pub fn read(host: &Host<'_>) -> Option<HugePages> {
    let memory = meminfo(host)?;
    Some(HugePages {
        page_bytes: memory.hugepagesize.filter(|bytes| *bytes > 0)?,
        total: memory.hugepages_total?,
        free: memory.hugepages_free?.saturating_sub(memory.hugepages_rsvd?),
    })
}

/// Grows the pool to at least `wanted_bytes`. On failure the pool keeps its size.
pub fn reserve(host: &Host<'_>, wanted_bytes: u64) -> Result<(), String> {
    if wanted_bytes == 0 {
        return Ok(());
    }
    let before = read(host).ok_or("this kernel has no huge page support (CONFIG_HUGETLBFS)")?;
    let wanted = wanted_bytes.div_ceil(before.page_bytes);
    if before.total >= wanted {
        return Ok(());
    }
    // The kernel would evict every cache while it tried.
    let memory_bytes = meminfo(host).map_or(u64::MAX, |memory| memory.mem_total);
    if wanted_bytes >= memory_bytes {
        let (wanted, memory) = (bytes(wanted_bytes), bytes(memory_bytes));
        return Err(format!("cannot reserve {wanted} of huge pages with {memory} of memory"));
    }
    host.write(POOL_SIZE, &wanted.to_string())?;
    let granted = read(host).map_or(0, |after| after.total);
    if granted >= wanted {
        return Ok(());
    }
    host.write(POOL_SIZE, &before.total.to_string())?;
    Err(format!(
        "the kernel found only {granted} of {wanted} huge pages; free some memory, or reserve them \
         at boot with hugepages={wanted}"
    ))
}

/// Shrinks the pool to the pages that are in use.
pub fn free_unused(host: &Host<'_>) -> Result<(), String> {
    let Some(pool) = read(host) else { return Ok(()) };
    host.write(POOL_SIZE, &pool.total.saturating_sub(pool.free).to_string())
}

fn meminfo(host: &Host<'_>) -> Option<Meminfo> {
    Meminfo::from_read(host.read("/proc/meminfo")?.as_bytes()).ok()
}

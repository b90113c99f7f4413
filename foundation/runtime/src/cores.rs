//! The cores that a process may use, their NUMA nodes, and the placement of reactors on them.

use std::io;
use std::sync::OnceLock;

/// The affinity from before the first thread was pinned.
static UNPINNED: OnceLock<Vec<usize>> = OnceLock::new();

/// A logical CPU.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Core {
    /// The kernel's number.
    pub number: usize,
    /// Its NUMA node, unless the kernel has no NUMA support.
    pub numa_node: Option<u32>,
}

/// The cores that the calling thread may use.
pub fn available() -> Vec<Core> {
    let numa_node = |number: usize| {
        let entries = std::fs::read_dir(format!("/sys/devices/system/cpu/cpu{number}")).ok()?;
        entries
            .flatten()
            .find_map(|entry| entry.file_name().to_str()?.strip_prefix("node")?.parse().ok())
    };
    let numbers = affinity().unwrap_or_default().into_iter();
    numbers.map(|number| Core { number, numa_node: numa_node(number) }).collect()
}

/// The number of cores that the calling thread may use, at least 1. This opens no file.
pub fn count() -> usize {
    affinity().map_or(1, |cores| cores.len().max(1))
}

/// Chooses a core for each entry of `wanted`, on that NUMA node while it has a free one. The other
/// entries get the node with the most free cores. Returns `None` if there are too few cores.
pub fn place(wanted: &[Option<u32>], cores: &[Core]) -> Option<Vec<Core>> {
    let mut free = cores.to_vec();
    let mut on_own_node = |node: &Option<u32>| {
        let at = free.iter().position(|core| node.is_some() && core.numa_node == *node)?;
        Some(free.remove(at))
    };
    let chosen: Vec<Option<Core>> = wanted.iter().map(&mut on_own_node).collect();
    let mut on_emptiest_node = || {
        let free_there =
            |at: &usize| free.iter().filter(|c| c.numa_node == free[*at].numa_node).count();
        let at = (0..free.len()).rev().max_by_key(free_there)?;
        Some(free.remove(at))
    };
    chosen.into_iter().map(|core| core.or_else(&mut on_emptiest_node)).collect()
}

/// Restricts the calling thread to `cores`. The threads of a [`ThreadPool`](crate::ThreadPool) do
/// not inherit that.
pub fn pin(cores: &[usize]) {
    UNPINNED.get_or_init(|| affinity().unwrap_or_default());
    if let Err(error) = set_affinity(cores) {
        tracing::warn!(?cores, %error, "cannot pin a reactor");
    }
}

/// Gives the calling thread all cores of the process, if any thread has been pinned.
pub fn unpin() {
    if let Some(Err(error)) = UNPINNED.get().map(|cores| set_affinity(cores)) {
        tracing::debug!(%error, "cannot restore a thread's cores");
    }
}

/// The numbers of the cores that the calling thread may use.
pub(crate) fn affinity() -> io::Result<Vec<usize>> {
    // SAFETY: all zeros is a valid (empty) set.
    let mut set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
    // SAFETY: `set` is writable and has the given size.
    if unsafe { libc::sched_getaffinity(0, size_of::<libc::cpu_set_t>(), &raw mut set) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: `core` is within the set's range.
    let is_set = |core: &usize| unsafe { libc::CPU_ISSET(*core, &set) };
    Ok((0..8 * size_of::<libc::cpu_set_t>()).filter(is_set).collect())
}

fn set_affinity(cores: &[usize]) -> io::Result<()> {
    // SAFETY: all zeros is a valid (empty) set.
    let mut set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
    for core in cores.iter().filter(|core| **core < 8 * size_of::<libc::cpu_set_t>()) {
        // SAFETY: `core` is within the set's range.
        unsafe { libc::CPU_SET(*core, &mut set) };
    }
    // SAFETY: `set` is readable and has the given size.
    match unsafe { libc::sched_setaffinity(0, size_of::<libc::cpu_set_t>(), &raw const set) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reactors_get_distinct_cores_on_their_node_while_it_has_some() {
        let core = |number: usize| Core { number, numa_node: Some(u32::from(number >= 3)) };
        let cores: Vec<Core> = (0..6).map(core).collect();
        let numbers = |wanted: &[Option<u32>]| {
            place(wanted, &cores).map(|all| all.iter().map(|core| core.number).collect::<Vec<_>>())
        };
        assert_eq!(numbers(&[None, Some(1), Some(0), Some(0)]), Some(vec![4, 3, 0, 1]));
        assert_eq!(numbers(&[Some(1); 4]), Some(vec![3, 4, 5, 0]));
        assert_eq!(numbers(&[Some(7), None, None]), Some(vec![0, 3, 1]));
        assert_eq!(numbers(&[None; 7]), None);
    }
}

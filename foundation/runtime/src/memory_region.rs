//! The memory behind a buffer pool: one anonymous mapping whose length is a multiple of 2 MiB.

use std::io;
use std::ops::Range;

/// The huge page size that x86-64 and AArch64 share, whatever the size of their base pages.
const HUGE_BYTES: usize = 2 << 20;

/// The size of the pages that `vm.nr_hugepages` counts. It is 512 MiB with base pages of 64 KiB, and
/// the kernel's command line can change it.
fn default_huge_bytes() -> Option<usize> {
    let text = std::fs::read_to_string("/proc/meminfo").ok()?;
    let value = text.lines().find_map(|line| line.strip_prefix("Hugepagesize:"))?;
    value.split_whitespace().next()?.parse::<usize>().ok()?.checked_mul(1 << 10)
}

fn transparent_huge_bytes() -> usize {
    let text = std::fs::read_to_string("/sys/kernel/mm/transparent_hugepage/hpage_pmd_size");
    text.ok().and_then(|text| text.trim().parse::<usize>().ok()).unwrap_or(0).max(HUGE_BYTES)
}

/// The kind of pages that back a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pages {
    /// The kernel's default pages.
    Plain,
    /// Transparent huge pages were requested (`MADV_HUGEPAGE`). The kernel uses base pages if none
    /// are available or the feature is set to `never`.
    TransparentHuge,
    /// Huge pages that the administrator has reserved (`vm.nr_hugepages`).
    ReservedHuge,
}

pub(crate) struct MemoryRegion {
    /// Start and length of the whole mapping, which contains the usable range.
    mapping: (*mut u8, usize),
    base: *mut u8,
    bytes: usize,
    pages: Pages,
    /// The range can be split at multiples of this. The kernel refuses to split a reserved page.
    unit_bytes: usize,
}

// SAFETY: the region is plain memory. The pool controls access by giving each slab to one owner at
// a time.
unsafe impl Send for MemoryRegion {}
// SAFETY: as above.
unsafe impl Sync for MemoryRegion {}

impl MemoryRegion {
    pub(crate) fn plain(bytes: usize) -> io::Result<Self> {
        Self::map(bytes, HUGE_BYTES, libc::MAP_NORESERVE, Pages::Plain)
    }

    /// Takes only pages of 2 MiB. A larger page would waste most of its memory in every rank.
    pub(crate) fn reserved_huge(bytes: usize) -> io::Result<Self> {
        Self::map_reserved(bytes, HUGE_BYTES, libc::MAP_POPULATE)
    }

    /// Without enough pages of 2 MiB, this takes whole pages of the default size.
    pub(crate) fn any_reserved_huge(bytes: usize) -> io::Result<Self> {
        Self::map_any_reserved(bytes, libc::MAP_POPULATE)
    }

    /// Reserves the pages of [`Self::any_reserved_huge`] without allocating them, so that their NUMA
    /// nodes can still be chosen.
    pub(crate) fn untouched_huge(bytes: usize) -> io::Result<Self> {
        Self::map_any_reserved(bytes, 0)
    }

    fn map_any_reserved(bytes: usize, flags: libc::c_int) -> io::Result<Self> {
        Self::map_reserved(bytes, HUGE_BYTES, flags).or_else(|error| match default_huge_bytes() {
            Some(page) if page > HUGE_BYTES => Self::map_reserved(bytes, page, flags),
            _ => Err(error),
        })
    }

    fn map_reserved(bytes: usize, page_bytes: usize, flags: libc::c_int) -> io::Result<Self> {
        let size = (page_bytes.ilog2() << libc::MAP_HUGE_SHIFT).cast_signed();
        Self::map(bytes, page_bytes, libc::MAP_HUGETLB | size | flags, Pages::ReservedHuge)
    }

    /// Allocates the pages of a region from [`Self::untouched_huge`]. After a failure, each page is
    /// allocated at its first use.
    pub(crate) fn populate_reserved(&self) {
        if self.pages == Pages::ReservedHuge {
            // SAFETY: the range is the mapping, and this advice does not change its contents.
            unsafe { libc::madvise(self.base.cast(), self.bytes, libc::MADV_POPULATE_WRITE) };
        }
    }

    /// Asks for the untouched pages of a byte range on a NUMA node. A page belongs to the range that
    /// holds its middle.
    pub(crate) fn prefer_node(&self, range: Range<usize>, node: u32) {
        let mut mask = bitvec::array::BitArray::<[u64; 16]>::ZERO;
        if node as usize >= mask.len() {
            return;
        }
        mask.set(node as usize, true);
        let nearest = |at: usize| (at + self.unit_bytes / 2) / self.unit_bytes * self.unit_bytes;
        let range = nearest(range.start)..nearest(range.end);
        let (start, bits) = (self.base.wrapping_add(range.start), mask.len() + 1);
        // SAFETY: the kernel reads `bits - 1` bits of the mask. A policy changes no contents.
        let result = unsafe {
            let policy = libc::MPOL_PREFERRED;
            libc::syscall(libc::SYS_mbind, start, range.len(), policy, mask.data.as_ptr(), bits, 0)
        };
        if result != 0 {
            let error = io::Error::last_os_error();
            tracing::warn!(node, %error, "cannot place buffers on their NUMA node");
        }
    }

    /// Falls back to plain pages on a kernel without transparent huge pages.
    pub(crate) fn transparent_huge(bytes: usize) -> io::Result<Self> {
        // Kernels before 6.7 do not align mappings to huge pages, so map extra space. It is never
        // touched.
        let page_bytes = transparent_huge_bytes();
        let mut region = Self::plain(bytes.max(1).saturating_add(page_bytes))?;
        region.base = region.base.map_addr(|address| address.next_multiple_of(page_bytes));
        region.bytes -= page_bytes;
        // SAFETY: the range is within the mapping, and this advice does not change its contents.
        if unsafe { libc::madvise(region.base.cast(), region.bytes, libc::MADV_HUGEPAGE) } == 0 {
            region.pages = Pages::TransparentHuge;
        }
        Ok(region)
    }

    fn map(bytes: usize, unit_bytes: usize, flags: libc::c_int, pages: Pages) -> io::Result<Self> {
        let bytes = bytes.max(1).checked_next_multiple_of(unit_bytes);
        let bytes = bytes.ok_or_else(|| io::Error::from_raw_os_error(libc::ENOMEM))?;
        let prot = libc::PROT_READ | libc::PROT_WRITE;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | flags;
        // SAFETY: an anonymous mapping at an address of the kernel's choice touches no existing
        // memory.
        let address = unsafe { libc::mmap(std::ptr::null_mut(), bytes, prot, flags, -1, 0) };
        if address == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let base = address.cast();
        Ok(Self { mapping: (base, bytes), base, bytes, pages, unit_bytes })
    }

    pub(crate) fn base(&self) -> *mut u8 {
        self.base
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn pages(&self) -> Pages {
        self.pages
    }
}

impl Drop for MemoryRegion {
    fn drop(&mut self) {
        // SAFETY: this mapping was made by `map`, and every buffer in it holds an `Arc` of the
        // pool.
        unsafe { libc::munmap(self.mapping.0.cast(), self.mapping.1) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the mapping at `address` has the huge page advice: `hg` in proc_pid_smaps(5).
    fn is_advised(address: usize) -> bool {
        let holds_it = |line: &str| {
            let (from, to) = line.split(' ').next()?.split_once('-')?;
            let number = |hex| usize::from_str_radix(hex, 16).ok();
            Some((number(from)?..number(to)?).contains(&address))
        };
        let maps = std::fs::read_to_string("/proc/self/smaps").expect("smaps");
        let mut lines = maps.lines().skip_while(|line| holds_it(line) != Some(true));
        lines.find(|line| line.starts_with("VmFlags:")).expect("mapped").contains(" hg")
    }

    #[test]
    fn huge_page_advice_covers_the_whole_region() {
        let has_them = std::path::Path::new("/sys/kernel/mm/transparent_hugepage").exists();
        for (requested, given) in [(0, 2 << 20), (2 << 20, 2 << 20), (5 << 20, 6 << 20)] {
            let region = MemoryRegion::transparent_huge(requested).expect("memory");
            let first = region.base().addr();
            assert_eq!((first % HUGE_BYTES, region.bytes()), (0, given));
            assert_eq!(region.pages() == Pages::TransparentHuge, has_them);
            assert_eq!([is_advised(first), is_advised(first + given - 1)], [has_them; 2]);
        }
        let plain = MemoryRegion::plain(1).expect("memory");
        assert!(!is_advised(plain.base().addr()));
    }

    #[test]
    fn preferred_node_applies_to_its_range_alone() {
        if !std::path::Path::new("/proc/self/numa_maps").exists() {
            return;
        }
        let region = MemoryRegion::plain(3 * HUGE_BYTES).expect("memory");
        region.prefer_node(HUGE_BYTES..2 * HUGE_BYTES, 0);
        let maps = std::fs::read_to_string("/proc/self/numa_maps").expect("numa_maps");
        let has = |at: usize, policy| {
            maps.contains(&format!("{:x} {policy}", region.base().addr() + at * HUGE_BYTES))
        };
        assert!(has(1, "prefer:0") && has(2, "default"), "{maps}");
    }

    #[test]
    fn reserved_pages_of_every_size_can_be_advised_and_placed() {
        let exists = |path: &str| std::path::Path::new(path).exists();
        for page in [HUGE_BYTES, 512 << 20, 1 << 30] {
            if !exists(&format!("/sys/kernel/mm/hugepages/hugepages-{}kB", page >> 10)) {
                continue;
            }
            // With this flag, the machine need not have such pages until they are touched.
            let region =
                MemoryRegion::map_reserved(page + 1, page, libc::MAP_NORESERVE).expect("mapped");
            let (base, bytes) = (region.base(), region.bytes());
            assert_eq!((base.addr() % page, bytes), (0, 2 * page));
            // SAFETY: the range is the mapping, and this advice does not change its contents.
            assert_eq!(unsafe { libc::madvise(base.cast(), bytes, libc::MADV_DONTFORK) }, 0);
            region.prefer_node(page + page / 4..bytes, 0);
            if let Ok(maps) = std::fs::read_to_string("/proc/self/numa_maps") {
                assert!(maps.contains(&format!("{:x} prefer:0", base.addr() + page)), "{maps}");
            }
        }
    }

    #[test]
    fn overflowing_size_returns_enomem() {
        for map in
            [MemoryRegion::plain, MemoryRegion::reserved_huge, MemoryRegion::transparent_huge]
        {
            let error = map(usize::MAX).err().expect("no such memory");
            assert_eq!(error.raw_os_error(), Some(libc::ENOMEM));
        }
    }
}

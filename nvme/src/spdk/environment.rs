//! Starts SPDK's environment (DPDK's EAL), once per process.

use std::ffi::{CStr, CString, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::OnceLock;

use super::{ffi, log};
use crate::opener::AttachError;

/// The started environment.
pub(super) struct Environment {
    /// The reason why PCIe controllers cannot be attached, if there is one.
    pci_problem: Option<&'static str>,
}

/// Starts the environment on first use. DPDK cannot be started again after a failure.
pub(super) fn get() -> Result<&'static Environment, AttachError> {
    static ENVIRONMENT: OnceLock<Result<Environment, String>> = OnceLock::new();
    ENVIRONMENT.get_or_init(start).as_ref().map_err(|why| AttachError::Other(why.clone()))
}

impl Environment {
    /// Fails if this environment cannot drive PCIe controllers.
    pub(super) fn check_pci(&self) -> Result<(), AttachError> {
        self.pci_problem.map_or(Ok(()), |why| Err(AttachError::Other(why.to_owned())))
    }
}

/// True if this process has a descriptor for `path`.
pub(super) fn has_open(path: &str) -> bool {
    let descriptors = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    descriptors.filter_map(|entry| entry.path().read_link().ok()).any(|to| to == Path::new(path))
}

fn start() -> Result<Environment, String> {
    log::forward();
    let has_iommu =
        std::fs::read_dir("/sys/kernel/iommu_groups").is_ok_and(|mut all| all.next().is_some());
    let pci_problem = if !has_iommu || !Path::new("/dev/vfio/vfio").exists() {
        Some("SPDK was started before VFIO was available; restart the server")
    } else if has_open("/dev/vfio/vfio") {
        // SPDK takes the first VFIO container in /proc/self/fd for DPDK's.
        Some("SPDK cannot start after the vfio driver; use one driver for all PCI devices")
    } else {
        None
    };

    // SAFETY: sched_getcpu has no preconditions.
    let cpu = unsafe { libc::sched_getcpu() }.max(0);
    let lcore_map = CString::new(format!("0@{cpu}")).expect("no NUL in a number");
    // An allow list without a real device keeps DPDK's drivers off every device, such as the
    // network adapters. An explicit attach ignores the list.
    let mut no_device = ffi::spdk_pci_addr { domain: 0xffff, bus: 0xff, dev: 0x1f, func: 7 };
    let mut options =
        ffi::spdk_env_opts { opts_size: size_of::<ffi::spdk_env_opts>(), ..Default::default() };
    // SAFETY: `options` is writable and has SPDK's layout.
    unsafe { ffi::spdk_env_opts_init(&raw mut options) };
    options.name = c"burstbay".as_ptr();
    options.core_mask = std::ptr::null();
    options.lcore_map = lcore_map.as_ptr();
    // Anonymous huge pages and no runtime files: processes share nothing and leave nothing behind.
    options.env_context = c"--in-memory".as_ptr().cast_mut().cast();
    options.hugepage_single_segments = true;
    if pci_problem.is_some() {
        // Without this, SPDK wants physical addresses, which only root may read.
        options.iova_mode = c"va".as_ptr();
        options.no_pci = true;
    } else {
        options.pci_allowed = &raw mut no_device;
        options.num_pci_addr = 1;
    }

    log::take_problem();
    // SAFETY: the options point to values that outlive the call, and `get` calls this only once.
    let result = preserving_thread_state(|| unsafe { ffi::spdk_env_init(&raw const options) });
    remove_runtime_directory();
    if result != 0 {
        return Err(format!(
            "cannot start SPDK ({}); it needs free huge pages besides the buffers, see `bbadm \
             device setup`",
            log::take_problem().unwrap_or_else(|| format!("error {result}"))
        ));
    }
    Ok(Environment { pci_problem })
}

/// DPDK pins the calling thread to one CPU, which all later threads would inherit. It also starts
/// a thread of its own, which must not receive the signals that the server waits for.
fn preserving_thread_state<T>(start: impl FnOnce() -> T) -> T {
    // SAFETY: all-zero sets are valid, and every pointer is to a local with the size given.
    unsafe {
        let mut cpus: libc::cpu_set_t = std::mem::zeroed();
        let has_cpus = libc::sched_getaffinity(0, size_of_val(&cpus), &raw mut cpus) == 0;
        let [mut blocked, mut previous]: [libc::sigset_t; 2] = std::mem::zeroed();
        libc::sigfillset(&raw mut blocked);
        // DPDK and SPDK handle SIGBUS when they touch huge pages and removed devices.
        libc::sigdelset(&raw mut blocked, libc::SIGBUS);
        libc::pthread_sigmask(libc::SIG_BLOCK, &raw const blocked, &raw mut previous);
        let result = start();
        libc::pthread_sigmask(libc::SIG_SETMASK, &raw const previous, std::ptr::null_mut());
        if has_cpus {
            libc::sched_setaffinity(0, size_of_val(&cpus), &raw const cpus);
        }
        result
    }
}

/// DPDK creates an empty directory for each process, even with `--in-memory`.
fn remove_runtime_directory() {
    // SAFETY: DPDK returns its own static, terminated string.
    let directory = unsafe { CStr::from_ptr(ffi::rte_eal_get_runtime_dir()) };
    let _ = std::fs::remove_dir(OsStr::from_bytes(directory.to_bytes()));
}

//! The SPDK provider's messages for controllers that it cannot attach.

use std::fs::File;

use bb_nvme::ControllerAddress;

use crate::machine::{Reactor, Scratch, open};

async fn assert_refused(reactor: &Reactor, scratch: &Scratch, reason: &str) {
    let address = ControllerAddress::SpdkPci(scratch.address);
    let error = reactor.opener().controller(&address).await.err().expect("refused").to_string();
    assert!(error.contains(reason), "{error}");
}

/// Subjects this thread to a memlock limit until it is dropped.
struct MemlockLimit;

impl MemlockLimit {
    fn new(bytes: u64) -> Self {
        Self::set(bytes, false);
        Self
    }

    fn set(bytes: u64, exempt: bool) {
        const CAP_IPC_LOCK: u32 = 1 << 14;
        // Version 3 of the interface, for the calling thread.
        let mut header = [0x2008_0522_u32, 0];
        // The effective, permitted and inheritable sets, for two words of capabilities.
        let mut sets = [0_u32; 6];
        let limit = libc::rlimit { rlim_cur: bytes, rlim_max: libc::RLIM_INFINITY };
        // SAFETY: the arrays have the layouts that capget(2) describes.
        unsafe {
            assert_eq!(libc::syscall(libc::SYS_capget, &raw mut header, &raw mut sets), 0);
            sets[0] = if exempt { sets[0] | CAP_IPC_LOCK } else { sets[0] & !CAP_IPC_LOCK };
            assert_eq!(libc::syscall(libc::SYS_capset, &raw mut header, &raw const sets), 0);
            assert_eq!(libc::setrlimit(libc::RLIMIT_MEMLOCK, &raw const limit), 0);
        }
    }
}

impl Drop for MemlockLimit {
    fn drop(&mut self) {
        Self::set(libc::RLIM_INFINITY, true);
    }
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn unusable_controllers_are_refused_with_the_reason() {
    let scratch = Scratch::new();
    Reactor::run(async |reactor| {
        let link =
            std::fs::read_link(format!("/sys/bus/pci/devices/{}/iommu_group", scratch.address));
        let group = link.unwrap().file_name().unwrap().to_str().unwrap().to_owned();
        let file = File::open(format!("/dev/vfio/{group}")).unwrap();
        let mut holder =
            std::process::Command::new("sleep").arg("600").stdin(file).spawn().unwrap();
        assert_refused(reactor, &scratch, "in use by another process").await;
        holder.kill().unwrap();
        holder.wait().unwrap();

        // The limit covers SPDK's own memory but not the pool. QEMU then reports success for
        // transfers that the IOMMU has blocked.
        let limit = MemlockLimit::new(reactor.pool.stats().total_bytes);
        assert_refused(reactor, &scratch, "cannot write to the buffers").await;
        drop(limit);
        open(&mut reactor.opener(), ControllerAddress::SpdkPci(scratch.address)).await;

        scratch.bind("nvme").unwrap();
        assert_refused(reactor, &scratch, "not bound to vfio-pci").await;
    });
}

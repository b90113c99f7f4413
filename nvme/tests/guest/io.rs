//! Normal operation.

use bb_nvme::conformance::{self, Subject};
use bb_nvme::{DeviceRef, Durability};
use futures_util::future::join_all;

use crate::machine::{Provider, Reactor, Scratch, command, open};

pub fn conforms(provider: Provider) {
    let scratch = Scratch::new();
    Reactor::run(async |reactor| {
        let mut opener = reactor.opener();
        let (controller, devices) = open(&mut opener, provider(scratch.address)).await;
        let identity = controller.identity();
        let block_bytes: Vec<u32> = identity.namespaces.iter().map(|n| n.block_bytes).collect();
        assert_eq!(block_bytes, [4096, 512]);
        assert!(identity.volatile_cache && identity.deallocate);
        assert!(identity.transfer_bytes_max < 1 << 20, "the largest buffers must be split");
        for device in devices {
            assert_eq!(device.info().capacity_bytes, 1 << 30);
            // Several times the queue depth at once.
            let page = reactor.pattern(4096, 1).await;
            let write = |i| device.write(i * 4096, page.clone(), Durability::Cached);
            let results = join_all((0..3 * u64::from(identity.queue_depth)).map(write)).await;
            assert!(results.iter().all(Result::is_ok));
            drop(page);
            let (rt, pool) = (reactor.rt.clone(), reactor.pool.clone());
            conformance::run_all(&Subject { rt, pool, device }).await;
        }
        assert_eq!(controller.resets(), 0);
    });
}

/// One page, two pages, a PRP list, and a split transfer at the end of the namespace.
const RANGES: [(u64, usize); 4] =
    [(4096, 4096), (1 << 20, 8192), (2 << 20, 12288), ((1 << 30) - (1 << 20), 1 << 20)];

async fn write_ranges(reactor: &Reactor, devices: &[DeviceRef], round: u64) {
    for (device, seed) in devices.iter().zip(round * 2..) {
        for (offset, len) in RANGES {
            let data = reactor.pattern(len, offset + seed).await;
            device.write(offset, data, Durability::Cached).await.expect("writes");
        }
        device.flush().await.expect("flushes");
    }
}

async fn verify_ranges(reactor: &Reactor, devices: &[DeviceRef], round: u64) {
    for (device, seed) in devices.iter().zip(round * 2..) {
        for (offset, len) in RANGES {
            reactor.assert_reads(device, offset, &reactor.pattern(len, offset + seed).await).await;
        }
    }
}

pub fn interoperates(provider: Provider) {
    let scratch = Scratch::new();
    Reactor::run(async |reactor| {
        let mut opener = reactor.opener();
        let (_, devices) = open(&mut opener, provider(scratch.address)).await;
        write_ranges(reactor, &devices, 0).await;
        drop(opener);

        scratch.bind("nvme").expect("binds");
        let mut opener = reactor.opener();
        let mut kernel = Vec::new();
        for namespace in [1, 2] {
            kernel.push(opener.open(&scratch.block_device(namespace)).await.expect("opens"));
        }
        assert_eq!(kernel[1].info().capacity_bytes, devices[1].info().capacity_bytes);
        verify_ranges(reactor, &kernel, 0).await;
        write_ranges(reactor, &kernel, 1).await;
        reactor.until("SMART data through the kernel", || kernel[0].health().is_some()).await;
        assert_eq!(kernel[0].health().and_then(|health| health.temperature_celsius), Some(50));
        drop(kernel);

        scratch.bind("vfio-pci").expect("binds");
        let (_, devices) = open(&mut opener, provider(scratch.address)).await;
        verify_ranges(reactor, &devices, 1).await;
    });
}

/// QEMU returns zeros for deallocated blocks.
pub fn deallocates(provider: Provider) {
    const MIB: usize = 1 << 20;
    let scratch = Scratch::new();
    Reactor::run(async |reactor| {
        let mut opener = reactor.opener();
        for device in open(&mut opener, provider(scratch.address)).await.1 {
            let data = reactor.pattern(MIB, 1).await;
            device.write(8 << 20, data.clone(), Durability::Durable).await.expect("writes");
            device.unmap((8 << 20) + (256 << 10), 512 << 10).await.expect("unmaps");
            let mut expected = data.to_vec();
            expected[MIB / 4..MIB / 4 * 3].fill(0);
            reactor.assert_reads(&device, 8 << 20, &expected).await;
        }
    });
}

pub fn reports_health(provider: Provider) {
    let scratch = Scratch::new();
    let set_warning = |bits: u8| {
        let path = format!("/machine/peripheral/{}", scratch.qemu_id());
        let arguments =
            format!(r#"{{"path":"{path}","property":"smart_critical_warning","value":{bits}}}"#);
        command("qmp", &["qom-set", &arguments]);
    };
    Reactor::run(async |reactor| {
        let mut opener = reactor.opener();
        let (_, [device, _]) = open(&mut opener, provider(scratch.address)).await;
        reactor.until("the SMART log", || device.health().is_some()).await;
        let health = device.health().expect("reported");
        // QEMU's fixed temperature is 323 K.
        assert_eq!((health.temperature_celsius, health.critical_warning), (Some(50), 0));
        set_warning(4);
        let warns = || device.health().is_some_and(|health| health.critical_warning == 4);
        reactor.until("the critical warning", warns).await;
        set_warning(0);
    });
}

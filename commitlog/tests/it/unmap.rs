//! Unmapping the free part of the ring. The crash model also runs with unmaps.

use std::rc::Rc;
use std::time::Duration;

use bb_commitlog::{Log, Options, StreamId};
use bb_nvme::{Device, DeviceInfo, DeviceRef, DeviceStats, Durability, IoFuture};
use bb_runtime::{Buf, BufMut, Rt};

use crate::common::{RING, Received, commit, simulate};

/// Writes a lap and a half, and leaves only one short snapshot live.
async fn wrap(log: &Log) {
    while log.head().0 < RING * 3 / 2 {
        for _ in 0..20 {
            commit(log, 1, &[7; 3000]).await;
        }
        log.checkpoint(StreamId(1), b"state".to_vec()).unwrap().durable.await.unwrap();
    }
}

#[test]
fn free_space_is_unmapped_once_and_live_records_survive() {
    simulate(1, |world| async move {
        world.format().await;
        let (log, _, process) = world.open().await.unwrap();
        assert_eq!(log.unmap_bytes(), 0, "the first lap was never written");
        wrap(&log).await;
        commit(&log, 1, b"last").await;
        let waiting = log.unmap_bytes();
        assert!(waiting > RING * 3 / 4 && log.modified_bytes() == RING, "{waiting}");
        while log.unmap_free(256 << 10).await.unwrap() > 0 {}
        assert!(log.device_stats().unmap.bytes >= waiting);
        assert_eq!((log.unmap_bytes(), log.modified_bytes()), (0, log.usage().used_bytes));
        world.cut_power(log, &process);
        let (_log, received, _) = world.open().await.unwrap();
        assert_eq!(received.snapshot(1).as_deref(), Some(&b"state"[..]));
        assert_eq!(received.records(1), [b"last"]);
    });
}

/// A device whose unmaps take effect after a second.
struct LateUnmap(Rt, DeviceRef);

impl Device for LateUnmap {
    fn info(&self) -> &DeviceInfo {
        self.1.info()
    }
    fn read(&self, offset: u64, buf: BufMut) -> IoFuture<BufMut> {
        self.1.read(offset, buf)
    }
    fn write(&self, offset: u64, buf: Buf, durability: Durability) -> IoFuture<()> {
        self.1.write(offset, buf, durability)
    }
    fn flush(&self) -> IoFuture<()> {
        self.1.flush()
    }
    fn unmap(&self, offset: u64, len: u64) -> IoFuture<()> {
        let (rt, device) = (self.0.clone(), self.1.clone());
        Box::pin(async move {
            rt.sleep(Duration::from_secs(1)).await;
            device.unmap(offset, len).await
        })
    }
    fn stats(&self) -> DeviceStats {
        self.1.stats()
    }
}

#[test]
fn slow_unmap_does_not_destroy_later_records() {
    simulate(2, |world| async move {
        world.format().await;
        let process = world.rt.new_domain();
        let device: DeviceRef = Rc::new(LateUnmap(process.clone(), world.disk.attach()));
        let (options, mut received) = (Options::default(), Received::default());
        let log = Log::open(&process, &world.pool, &device, options, &mut received).await.unwrap();
        wrap(&log).await;
        let unmapping = log.clone();
        let unmap = process.spawn(async move { unmapping.unmap_free(RING).await });
        for _ in 0..100 {
            commit(&log, 2, &[9; 3000]).await;
        }
        assert!(unmap.await.unwrap().unwrap() > 100 * 4096);
        world.cut_power(log, &process);
        assert_eq!(world.open().await.unwrap().1.records(2).len(), 100);
    });
}

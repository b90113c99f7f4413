//! Resets, timeouts and hot removal.

use std::cell::Cell;
use std::time::Duration;

use bb_nvme::Durability::{Cached, Durable};
use bb_nvme::{DeviceError, DeviceRef};
use futures_util::future::{join, join_all};

use crate::machine::{Provider, Reactor, Scratch, open, wait_for};

const WORKERS: u64 = 16;
const BYTES: usize = 32 << 10;

/// Workers that write durably and verify, each in its own range.
#[derive(Default)]
struct Load {
    rounds: Cell<u64>,
    stop: Cell<bool>,
}

impl Load {
    async fn run(&self, reactor: &Reactor, devices: &[DeviceRef]) -> Vec<Result<(), DeviceError>> {
        let work = async |(worker, device): (u64, &DeviceRef)| {
            let offset = worker * BYTES as u64;
            while !self.stop.get() {
                let data = reactor.pattern(BYTES, self.rounds.get() * WORKERS + worker).await;
                device.write(offset, data.clone(), Durable).await?;
                let read = device.read(offset, reactor.pool.alloc(BYTES).await).await?;
                assert!(read[..] == data[..], "wrong data at {offset}");
                self.rounds.set(self.rounds.get() + 1);
            }
            Ok(())
        };
        join_all((0..WORKERS).zip(devices.iter().cycle()).map(work)).await
    }

    async fn progress(&self, reactor: &Reactor) {
        let target = self.rounds.get() + 2 * WORKERS;
        reactor.until("the load to make progress", || self.rounds.get() >= target).await;
    }
}

pub fn reset_under_load(provider: Provider) {
    let scratch = Scratch::new();
    Reactor::run(async |reactor| {
        let mut opener = reactor.opener();
        let (controller, devices) = open(&mut opener, provider(scratch.address)).await;
        let load = Load::default();
        let resets = async {
            for _ in 0..5 {
                load.progress(reactor).await;
                controller.reset().await.expect("resets");
            }
            load.progress(reactor).await;
            load.stop.set(true);
        };
        let (results, ()) = join(load.run(reactor, &devices), resets).await;
        assert!(results.iter().all(Result::is_ok), "{results:?}");
        assert_eq!(controller.resets(), 5);
    });
}

pub fn reset_while_dirty(provider: Provider) {
    let scratch = Scratch::new();
    Reactor::run(async |reactor| {
        let mut opener = reactor.opener();
        let (controller, [dirty, clean]) = open(&mut opener, provider(scratch.address)).await;
        let data = reactor.pattern(BYTES, 1).await;
        dirty.write(0, data.clone(), Cached).await.expect("writes");
        clean.write(0, data.clone(), Cached).await.expect("writes");
        clean.flush().await.expect("flushes");
        controller.reset().await.expect("resets");
        assert_eq!(dirty.cache_losses(), 1);
        dirty.write(0, data.clone(), Durable).await.expect("writes again");
        reactor.assert_reads(&dirty, 0, &data).await;
        reactor.assert_reads(&clean, 0, &data).await;
    });
}

pub fn command_timeout(provider: Provider) {
    let scratch = Scratch::new();
    Reactor::run(async |reactor| {
        let mut opener = reactor.opener_with_timeout(Duration::from_secs(3));
        let (controller, [device, _]) = open(&mut opener, provider(scratch.address)).await;
        let data = reactor.pattern(256 << 10, 2).await;
        // The first write passes and uses up the budget of the next four minutes.
        scratch.throttle(1024);
        device.write(0, data.clone(), Durable).await.expect("writes");
        let stuck = device.write(1 << 20, data.clone(), Durable);
        reactor.until("a reset", || controller.resets() > 0).await;
        scratch.throttle(0);
        stuck.await.expect("succeeds when it is retried");
        reactor.assert_reads(&device, 1 << 20, &data).await;
    });
}

pub fn removal_under_load(provider: Provider) {
    let scratch = Scratch::new();
    Reactor::run(async |reactor| {
        let mut opener = reactor.opener();
        let (_, devices) = open(&mut opener, provider(scratch.address)).await;
        let load = Load::default();
        let removal = async {
            load.progress(reactor).await;
            scratch.unplug();
            reactor.until("the failure", || devices[0].failure().is_some()).await;
        };
        let removed = Err(DeviceError::Failed("the controller was removed".to_owned()));
        for result in join(load.run(reactor, &devices), removal).await.0 {
            assert_eq!(result, removed);
        }
        assert_eq!(devices[1].flush().await, removed);
        assert_eq!(reactor.pool.stats().used_bytes, 0);
        // The kernel finishes only if the provider lets go while its devices are still open.
        wait_for("the kernel to finish the removal", || (!scratch.is_present()).then_some(()));
    });
}

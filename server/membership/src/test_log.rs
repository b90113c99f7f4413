//! A commit log for unit tests.

use std::rc::Rc;

use bb_commitlog::{ClusterUuid, FormatOptions, Log, LogIdentity, LogUuid, Nonce, Options};
use bb_nvme::{DeviceRef, SimDisk, SimDiskOptions};
use bb_runtime::{BufPool, Rt};

/// Formats a log on a simulated disk, and opens it.
pub async fn empty(rt: &Rt) -> Rc<Log> {
    let disk = SimDisk::new(rt, &SimDiskOptions::new("log", 64 << 20));
    let pool = BufPool::new(16 << 20, false).expect("memory");
    let device: DeviceRef = disk.attach();
    let identity =
        LogIdentity { log: LogUuid([7; 16]), cluster: ClusterUuid([1; 16]), nonce: Nonce(1) };
    let options = FormatOptions { zero_ring: false, ..FormatOptions::new(identity) };
    Log::format(rt, &pool, &device, &options, &mut |_, _| ()).await.expect("a log");
    let log = Log::open(rt, &pool, &device, Options::default(), &mut ()).await;
    Rc::new(log.expect("it opens"))
}

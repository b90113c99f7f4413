//! A device that keeps its first bytes in a sparse file. It discards the rest, which reads as zeros.

use std::cell::RefCell;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use bb_nvme::{
    Device, DeviceError, DeviceInfo, DeviceRef, DeviceStats, Durability, IoFuture, Provider,
};
use bb_runtime::{Buf, BufMut, Rt};
use rustix::fs::{FallocateFlags, OFlags, fallocate, fcntl_setfl};

/// As with a real device, an operation completes in a later iteration of the reactor.
const LATENCY: Duration = Duration::from_micros(10);

struct TestDevice {
    rt: Rt,
    info: DeviceInfo,
    file: File,
    kept_bytes: u64,
    stats: RefCell<DeviceStats>,
}

/// Opens or creates a device.
pub fn open(rt: &Rt, path: &Path, capacity_bytes: u64, kept_bytes: u64) -> io::Result<DeviceRef> {
    let file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
    file.set_len(kept_bytes)?;
    // A file system without direct I/O uses the page cache.
    let _ = fcntl_setfl(&file, OFlags::DIRECT);
    let name = path.display().to_string();
    let info =
        DeviceInfo { name, capacity_bytes, volatile_cache: false, provider: Provider::Simulated };
    Ok(Rc::new(TestDevice { rt: rt.clone(), info, file, kept_bytes, stats: RefCell::default() }))
}

impl TestDevice {
    /// The number of bytes of a range that are in the file.
    fn kept(&self, offset: u64, len: usize) -> usize {
        len.min(usize::try_from(self.kept_bytes.saturating_sub(offset)).unwrap_or(len))
    }

    fn complete<T: 'static>(&self, offset: u64, result: io::Result<T>) -> IoFuture<T> {
        let latency = self.rt.sleep(LATENCY);
        Box::pin(async move {
            latency.await;
            result.map_err(|error| DeviceError::Io {
                errno: error.raw_os_error().unwrap_or(libc::EIO),
                offset,
            })
        })
    }
}

impl Device for TestDevice {
    fn info(&self) -> &DeviceInfo {
        &self.info
    }

    fn read(&self, offset: u64, mut buf: BufMut) -> IoFuture<BufMut> {
        self.stats.borrow_mut().read.bytes += buf.len() as u64;
        let kept = self.kept(offset, buf.len());
        buf[kept..].fill(0);
        let result = self.file.read_exact_at(&mut buf[..kept], offset);
        self.complete(offset, result.map(|()| buf))
    }

    fn write(&self, offset: u64, buf: Buf, _: Durability) -> IoFuture<()> {
        self.stats.borrow_mut().write.bytes += buf.len() as u64;
        self.complete(offset, self.file.write_all_at(&buf[..self.kept(offset, buf.len())], offset))
    }

    fn flush(&self) -> IoFuture<()> {
        self.complete(0, Ok(()))
    }

    fn unmap(&self, offset: u64, len: u64) -> IoFuture<()> {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        self.complete(offset, fallocate(&self.file, flags, offset, len).map_err(io::Error::from))
    }

    fn stats(&self) -> DeviceStats {
        self.stats.borrow().clone()
    }
}

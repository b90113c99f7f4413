//! Lets another reactor use a device. A user-space controller has one queue pair, which only the
//! reactor that attached it may touch. The borrower sends that reactor its commands, with their
//! buffers, so no data is copied.

use std::rc::Rc;

use bb_runtime::mailbox::{self, Sender};
use bb_runtime::{Buf, BufMut, Rt};
use futures_channel::oneshot;

use crate::device::{
    Device, DeviceError, DeviceInfo, DeviceRef, DeviceStats, Durability, IoFuture,
};

/// Starts an operation on the lender's reactor.
type Command = Box<dyn FnOnce(&Rt, &dyn Device) + Send>;

/// Access to a device, which can be sent to another thread. It has no statistics.
#[derive(Clone)]
pub struct DeviceLoan {
    info: DeviceInfo,
    /// The queue is bounded by the borrowers' operations in flight.
    commands: Sender<Command>,
}

impl DeviceLoan {
    /// Runs the borrowers' commands on the reactor of `rt`, until the last borrower is gone.
    pub fn new(rt: &Rt, device: DeviceRef) -> Self {
        let (commands, mut received) = mailbox::unbounded::<Command>();
        let (info, lender) = (device.info().clone(), rt.clone());
        rt.spawn(async move {
            while let Some(command) = received.recv().await {
                command(&lender, &*device);
            }
        });
        Self { info, commands }
    }

    /// The device, for the calling thread.
    pub fn into_device(self) -> DeviceRef {
        Rc::new(self)
    }

    fn run<T: Send + 'static>(
        &self,
        start: impl FnOnce(&dyn Device) -> IoFuture<T> + Send + 'static,
    ) -> IoFuture<T> {
        let (reply, result) = oneshot::channel();
        // If the lender is gone, the command is dropped with its reply channel.
        let _ = self.commands.try_send(Box::new(move |rt, device| {
            let operation = start(device);
            rt.spawn_detached(|| async move { drop(reply.send(operation.await)) });
        }));
        let gone = |_| Err(DeviceError::Failed("the reactor that drives it has stopped".into()));
        Box::pin(async move { result.await.unwrap_or_else(gone) })
    }
}

impl Device for DeviceLoan {
    fn info(&self) -> &DeviceInfo {
        &self.info
    }

    fn read(&self, offset: u64, buf: BufMut) -> IoFuture<BufMut> {
        self.run(move |device| device.read(offset, buf))
    }

    fn write(&self, offset: u64, buf: Buf, durability: Durability) -> IoFuture<()> {
        self.run(move |device| device.write(offset, buf, durability))
    }

    fn flush(&self) -> IoFuture<()> {
        self.run(|device| device.flush())
    }

    fn unmap(&self, offset: u64, len: u64) -> IoFuture<()> {
        self.run(move |device| device.unmap(offset, len))
    }

    fn stats(&self) -> DeviceStats {
        DeviceStats::default()
    }
}

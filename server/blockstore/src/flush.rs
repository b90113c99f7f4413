//! Durable writes to a data device. See invariant 13 (volatile caches).
//!
//! One flush runs at a time and covers every write that completed before it was submitted. A write
//! that is alone on the device is issued as a durable write instead.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use bb_mutants::Mutant;
use bb_nvme::{DeviceError, DeviceRef, Durability};
use bb_runtime::sync::Notify;
use bb_runtime::{Buf, Rt};

pub(super) struct Flusher {
    rt: Rt,
    dev: DeviceRef,
    writes_in_flight: Cell<u32>,
    /// Number of flushes submitted. The last one is in flight while `running` is set.
    submitted: Cell<u64>,
    /// The number of the last successful flush.
    done: Cell<u64>,
    running: Cell<bool>,
    error: RefCell<Option<DeviceError>>,
    changed: Notify,
}

struct InFlightGuard<'a>(&'a Cell<u32>);

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

impl Flusher {
    pub(super) fn new(rt: Rt, dev: DeviceRef) -> Rc<Self> {
        Rc::new(Self {
            rt,
            dev,
            writes_in_flight: Cell::new(0),
            submitted: Cell::new(0),
            done: Cell::new(0),
            running: Cell::new(false),
            error: RefCell::new(None),
            changed: Notify::new(),
        })
    }

    /// Number of writes in flight.
    pub(super) fn depth(&self) -> u32 {
        self.writes_in_flight.get()
    }

    /// Writes `buf` and returns when it is durable.
    pub(super) async fn write(self: &Rc<Self>, offset: u64, buf: Buf) -> Result<(), DeviceError> {
        self.writes_in_flight.set(self.writes_in_flight.get() + 1);
        let in_flight = InFlightGuard(&self.writes_in_flight);
        let volatile = self.dev.info().volatile_cache;
        if volatile && self.writes_in_flight.get() == 1 && !Mutant::AckBeforeFlush.is_active() {
            return self.dev.write(offset, buf, Durability::Durable).await;
        }
        let cache_losses = self.dev.cache_losses();
        self.dev.write(offset, buf.clone(), Durability::Cached).await?;
        drop(in_flight);
        if !volatile || Mutant::AckBeforeFlush.is_active() {
            return Ok(());
        }
        self.flush_completed_writes().await?;
        if self.dev.cache_losses() != cache_losses && !Mutant::IgnoreCacheLoss.is_active() {
            self.dev.write(offset, buf, Durability::Durable).await?;
        }
        Ok(())
    }

    /// Makes all writes durable that completed before this call.
    pub(super) async fn flush_completed_writes(self: &Rc<Self>) -> Result<(), DeviceError> {
        // The flush in flight may have been submitted before the caller's write completed.
        let needed = self.submitted.get() + 1;
        loop {
            if let Some(error) = &*self.error.borrow() {
                return Err(error.clone());
            }
            if self.done.get() >= needed {
                return Ok(());
            }
            let changed = self.changed.notified();
            if !self.running.replace(true) {
                self.submitted.set(self.submitted.get() + 1);
                // Use a separate task, because the waiter may be cancelled.
                self.rt.spawn(self.clone().flush());
            }
            changed.await;
        }
    }

    async fn flush(self: Rc<Self>) {
        let number = self.submitted.get();
        match self.dev.flush().await {
            Ok(()) => self.done.set(number),
            // Never retry a flush: the kernel marks pages that it failed to write as clean.
            Err(error) => *self.error.borrow_mut() = Some(error),
        }
        self.running.set(false);
        self.changed.notify_all();
    }
}

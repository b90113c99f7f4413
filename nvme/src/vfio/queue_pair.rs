//! A submission queue and its completion queue.

use std::cell::Cell;

use super::function::Registers;
use super::spec::SubmissionEntry;
use crate::userspace::{Completion, Status};

/// Orders accesses to DMA memory and to registers, as the controller observes them.
fn dma_barrier() {
    // The standard fences only order accesses between processors on Arm.
    #[cfg(target_arch = "aarch64")]
    // SAFETY: a barrier instruction has no operands and changes no state.
    unsafe {
        std::arch::asm!("dmb osh", options(nostack, preserves_flags));
    }
    #[cfg(not(target_arch = "aarch64"))]
    std::sync::atomic::fence(std::sync::atomic::Ordering::AcqRel);
}

/// The caller keeps fewer commands in flight than there are entries, so neither ring overflows.
pub(super) struct QueuePair {
    submissions: *mut [u32; 16],
    completions: *mut [u32; 4],
    pub(super) entries: u16,
    /// Register offsets: submission tail, completion head.
    doorbells: (usize, usize),
    tail: Cell<u16>,
    /// The tail that the controller was last given.
    rung_tail: Cell<u16>,
    head: Cell<u16>,
    /// The phase tag of new completions. It flips on each pass through the ring.
    phase: Cell<bool>,
}

impl QueuePair {
    /// # Safety
    /// Both pointers must be page-aligned, zeroed, valid for `entries` entries for the lifetime of
    /// the queue pair, and used by nothing else but the controller.
    pub(super) unsafe fn new(
        submissions: *mut u8,
        completions: *mut u8,
        entries: u16,
        doorbells: (usize, usize),
    ) -> Self {
        Self {
            submissions: submissions.cast(),
            completions: completions.cast(),
            entries,
            doorbells,
            tail: Cell::new(0),
            rung_tail: Cell::new(0),
            head: Cell::new(0),
            phase: Cell::new(true),
        }
    }

    /// Empties both rings. The controller must be disabled.
    pub(super) fn clear(&self) {
        // SAFETY: the ring has this many entries, and the controller is not writing to it.
        unsafe { self.completions.write_bytes(0, self.entries.into()) };
        dma_barrier();
        self.tail.set(0);
        self.rung_tail.set(0);
        self.head.set(0);
        self.phase.set(true);
    }

    fn next(&self, index: u16) -> u16 {
        if index + 1 == self.entries { 0 } else { index + 1 }
    }

    /// Appends a command. The controller sees it after the next [`QueuePair::poll`].
    pub(super) fn push(&self, entry: SubmissionEntry) {
        let tail = self.tail.replace(self.next(self.tail.get()));
        // SAFETY: `tail` is inside the ring, and the controller has consumed that entry.
        unsafe { self.submissions.add(tail.into()).write(entry.0.map(u32::to_le)) };
    }

    /// Rings the doorbell once for all new commands, and passes each completion to `complete`.
    pub(super) fn poll(&self, registers: &Registers, mut complete: impl FnMut(Completion)) {
        if self.rung_tail.replace(self.tail.get()) != self.tail.get() {
            dma_barrier();
            registers.write(self.doorbells.0, self.tail.get().into());
        }
        let first = self.head.get();
        for _ in 1..self.entries {
            let entry = self.completions.wrapping_add(self.head.get().into());
            // SAFETY: the head is inside the ring. Dword 3 has the ID, the phase and the status.
            let last = u32::from_le(unsafe { entry.cast::<u32>().add(3).read_volatile() });
            let (tag, status) = ((last & 0xffff) as u16, (last >> 16) as u16);
            if (status & 1 == 1) != self.phase.get() {
                break;
            }
            // The command's data must not be read before its phase tag.
            dma_barrier();
            complete(Completion { tag, status: Status::from_raw(status) });
            self.head.set(self.next(self.head.get()));
            if self.head.get() == 0 {
                self.phase.set(!self.phase.get());
            }
        }
        if self.head.get() != first {
            registers.write(self.doorbells.1, self.head.get().into());
        }
    }
}

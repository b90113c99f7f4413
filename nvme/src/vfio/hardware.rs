//! A controller's queues, and the sequences that enable it and shut it down.
//!
//! The async functions here never register a waker. Their caller polls them on a timer.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use bb_runtime::{BufPool, SLAB_BYTES_MAX};

use super::domain::Translation;
use super::function::Function;
use super::queue_pair::QueuePair;
use super::spec::register::{
    ACQ, AQA, ASQ, CAP, CC, CC_ENABLE, CC_ENTRY_SIZES, CC_SHUTDOWN, CSTS, CSTS_FATAL, CSTS_READY,
    CSTS_SHUTDOWN_COMPLETE, CSTS_SHUTDOWN_MASK,
};
use super::spec::{Capabilities, IO_QUEUE, Identify, PAGE_BYTES, Page, SubmissionEntry};
use crate::opener::AttachError;
use crate::userspace::{ControllerFault, Tag};

const ADMIN_ENTRIES: u16 = 32;
/// Deeper queues add latency but no throughput on current SSDs.
const IO_ENTRIES_MAX: u16 = 256;
/// Entries in a command's scratch area: a PRP list for the largest buffer. Two areas fill a page,
/// so no list crosses a page boundary.
const SCRATCH_WORDS: usize = SLAB_BYTES_MAX / PAGE_BYTES;

// Offsets in the queue memory.
const ADMIN_SQ: usize = 0;
const ADMIN_CQ: usize = ADMIN_SQ + PAGE_BYTES;
const IDENTIFY_PAGE: usize = ADMIN_CQ + PAGE_BYTES;
const IO_CQ: usize = IDENTIFY_PAGE + PAGE_BYTES;
const IO_SQ: usize = IO_CQ + IO_ENTRIES_MAX as usize * 16;
const SCRATCH: usize = IO_SQ + IO_ENTRIES_MAX as usize * 64;
const MEMORY_BYTES: usize = SCRATCH + IO_ENTRIES_MAX as usize * SCRATCH_WORDS * 8;
const _: () = assert!(IO_SQ.is_multiple_of(PAGE_BYTES) && SCRATCH.is_multiple_of(PAGE_BYTES));

/// Linux waits as long for a shutdown.
const SHUTDOWN_WAIT_MS: u32 = 5000;

pub(super) struct Hardware {
    pub(super) function: Function,
    pub(super) admin: QueuePair,
    pub(super) io: QueuePair,
    pub(super) pool: Translation,
    /// Used as one region; no buffers are allocated from it.
    memory: BufPool,
    queues: Translation,
}

impl Hardware {
    pub(super) fn new(function: Function) -> Result<Self, AttachError> {
        let capabilities = Capabilities(function.registers.read_u64(CAP));
        let entries = capabilities.queue_entries_max().min(IO_ENTRIES_MAX);
        let usable = capabilities.has_nvm_command_set()
            && capabilities.has_4k_pages()
            && entries >= 2
            && function.registers.contains(capabilities.doorbells(IO_QUEUE).1);
        if !usable {
            return Err(AttachError::Other(format!(
                "the controller does not respond, or lacks the NVM command set or 4 KiB pages \
                 (CAP {:#x})",
                capabilities.0
            )));
        }
        let pool = function.domain.map_pool()?;
        let memory = BufPool::new(MEMORY_BYTES, false)
            .map_err(|error| AttachError::Other(format!("cannot allocate queues: {error}")))?;
        let queues = function.domain.map_queues(&memory)?;
        let pair = |submissions, completions, entries, id| {
            let at = |offset| memory.region().0.wrapping_add(offset);
            let doorbells = capabilities.doorbells(id);
            // SAFETY: the offsets are disjoint, page-aligned parts of a new anonymous mapping,
            // which is stored beside the queue pairs.
            unsafe { QueuePair::new(at(submissions), at(completions), entries, doorbells) }
        };
        let admin = pair(ADMIN_SQ, ADMIN_CQ, ADMIN_ENTRIES, 0);
        let io = pair(IO_SQ, IO_CQ, entries, IO_QUEUE);
        Ok(Self { function, admin, io, pool, memory, queues })
    }

    fn at(&self, offset: usize) -> *mut u8 {
        self.memory.region().0.wrapping_add(offset)
    }

    fn iova(&self, offset: usize) -> u64 {
        self.queues.iova(self.at(offset))
    }

    /// Stores a PRP list or a range for the command `tag`, and returns its I/O address.
    pub(super) fn write_scratch(&self, tag: Tag, words: impl Iterator<Item = u64>) -> u64 {
        assert!(tag < self.io.entries);
        let offset = SCRATCH + usize::from(tag) * SCRATCH_WORDS * 8;
        let area = self.at(offset).cast::<u64>();
        for (at, word) in (0..SCRATCH_WORDS).zip(words) {
            // SAFETY: inside the tag's area, which the controller reads only after submission.
            unsafe { area.add(at).write(word.to_le()) };
        }
        self.iova(offset)
    }

    /// Reads CSTS. A function that is gone reads as all ones.
    fn status(&self) -> Result<u32, ControllerFault> {
        let status = self.function.registers.read(CSTS);
        if status == u32::MAX || self.function.take_release_request() {
            return Err(ControllerFault::Removed);
        }
        Ok(status)
    }

    fn status_unless_fatal(&self) -> Result<u32, ControllerFault> {
        let status = self.status()?;
        if status & CSTS_FATAL != 0 {
            return Err(ControllerFault::NeedsReset(
                "the controller reports a fatal status".to_owned(),
            ));
        }
        Ok(status)
    }

    /// Checks a controller that should be running.
    pub(super) fn check(&self) -> Result<(), ControllerFault> {
        if self.status_unless_fatal()? & CSTS_READY == 0 {
            return Err(ControllerFault::NeedsReset(
                "the controller is no longer ready".to_owned(),
            ));
        }
        Ok(())
    }

    /// Resets the controller and creates its queues.
    pub(super) async fn enable(&self) -> Result<(), ControllerFault> {
        let registers = &self.function.registers;
        registers.write(CC, CC_ENTRY_SIZES);
        until(|| Ok((self.status()? & CSTS_READY == 0).then_some(()))).await?;
        self.admin.clear();
        self.io.clear();
        let failed = |error| ControllerFault::NeedsReset(format!("cannot enable DMA: {error}"));
        self.function.set_bus_master(true).map_err(failed)?;
        registers.write(AQA, u32::from(ADMIN_ENTRIES - 1) * 0x1_0001);
        registers.write_u64(ASQ, self.iova(ADMIN_SQ));
        registers.write_u64(ACQ, self.iova(ADMIN_CQ));
        registers.write(CC, CC_ENTRY_SIZES | CC_ENABLE);
        until(|| Ok((self.status_unless_fatal()? & CSTS_READY != 0).then_some(()))).await?;
        self.execute("Set Features", SubmissionEntry::request_one_queue_pair()).await?;
        let entry = SubmissionEntry::create_completion_queue(self.iova(IO_CQ), self.io.entries);
        self.execute("Create I/O Completion Queue", entry).await?;
        let entry = SubmissionEntry::create_submission_queue(self.iova(IO_SQ), self.io.entries);
        self.execute("Create I/O Submission Queue", entry).await
    }

    /// Runs an admin command while no other is in flight.
    async fn execute(&self, name: &str, entry: SubmissionEntry) -> Result<(), ControllerFault> {
        self.admin.push(entry);
        let status = until(|| {
            self.check()?;
            let mut status = None;
            self.admin.poll(&self.function.registers, |done| status = Some(done.status));
            Ok(status)
        })
        .await?;
        if status.is_success() {
            Ok(())
        } else {
            Err(ControllerFault::NeedsReset(format!("{name}: {status}")))
        }
    }

    pub(super) async fn identify(&self, what: Identify) -> Result<Box<Page>, ControllerFault> {
        self.execute("Identify", SubmissionEntry::identify(what, self.iova(IDENTIFY_PAGE))).await?;
        // SAFETY: the page is inside the queue memory, and the controller has finished writing it.
        Ok(Box::new(unsafe { self.at(IDENTIFY_PAGE).cast::<Page>().read() }))
    }

    /// Announces an orderly shutdown, so that the drive writes back its cache and does not count
    /// an unsafe shutdown. Blocks the thread.
    #[expect(clippy::disallowed_methods, reason = "runs in a destructor, on real hardware only")]
    pub(super) fn shut_down(&self) {
        let registers = &self.function.registers;
        registers.write(CC, CC_ENTRY_SIZES | CC_ENABLE | CC_SHUTDOWN);
        let is_pending = |status| status & CSTS_SHUTDOWN_MASK != CSTS_SHUTDOWN_COMPLETE;
        for _ in 0..SHUTDOWN_WAIT_MS {
            if !self.status_unless_fatal().is_ok_and(is_pending) {
                return;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Stops all DMA at once, and returns the function for closing.
    pub(super) fn stop(self) -> Function {
        self.function.registers.write(CC, CC_ENTRY_SIZES);
        // This fails only if the function is gone, and then it does no DMA either.
        let _ = self.function.set_bus_master(false);
        self.function
    }
}

async fn until<T>(
    mut probe: impl FnMut() -> Result<Option<T>, ControllerFault>,
) -> Result<T, ControllerFault> {
    poll_fn(|_| probe().transpose().map_or(Poll::Pending, Poll::Ready)).await
}

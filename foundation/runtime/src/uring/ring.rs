//! The ring: queues requests, enters the kernel and reaps completions.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::VecDeque;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use io_uring::squeue::Entry;
use io_uring::types::{CancelBuilder, Fd, SubmitArgs, Timespec};
use io_uring::{IoUring, Probe, opcode};

use super::fd::RingFd;
use super::guard::RingGuard;
use super::op::{CancelPolicy, Op, OpSlot, Payload, Rearm, Running};
use super::register::Registered;
use super::sleeper::RingSleeper;
use super::wakeup::Wakeup;
use super::{RingOwner, UringError, UringOptions};
use crate::private_fd;

/// User data of requests that have no slot (cancellations).
const NO_SLOT: u64 = u64::MAX;

/// The smallest useful submission queue.
const SUBMISSION_ENTRIES_MIN: u32 = 8;

/// How long dropping a ring waits for requests that cannot be cancelled.
const DRAIN_MS_MAX: u32 = 2000;

pub(super) struct Ring {
    pub(super) owner: RingOwner,
    /// Leaked if the ring is lost, because dropping it closes its descriptor.
    uring: RefCell<ManuallyDrop<IoUring>>,
    /// Present for a process-owned ring.
    guard: Option<RingGuard>,
    slots: RefCell<Vec<OpSlot>>,
    free: RefCell<Vec<usize>>,
    running: Cell<usize>,
    /// Entries that did not fit into the submission queue.
    backlog: RefCell<VecDeque<Entry>>,
    wakeup_armed: Cell<bool>,
    error_logged: Cell<bool>,
    pub(super) wakeup: Arc<Wakeup>,
    pub(super) registered: RefCell<Registered>,
}

impl Ring {
    pub(super) fn new(options: &UringOptions) -> Result<Rc<Self>, UringError> {
        let uring = build(options)?;
        let (uring, guard, wakeup) = match options.owner {
            RingOwner::Thread => (uring, None, Wakeup::plain()?),
            RingOwner::Process => {
                probe(&uring)?;
                let (uring, guard) = RingGuard::relocate(uring)?;
                (uring, Some(guard), Wakeup::private()?)
            }
        };
        let ring = Rc::new(Self {
            owner: options.owner,
            uring: RefCell::new(ManuallyDrop::new(uring)),
            guard,
            slots: RefCell::new(Vec::new()),
            free: RefCell::new(Vec::new()),
            running: Cell::new(0),
            backlog: RefCell::new(VecDeque::new()),
            wakeup_armed: Cell::new(false),
            error_logged: Cell::new(false),
            wakeup: Arc::new(wakeup),
            registered: RefCell::new(Registered::default()),
        });
        ring.make_file_table(options.registered_files);
        Ok(ring)
    }

    pub(super) fn uring(&self) -> RefMut<'_, IoUring> {
        RefMut::map(self.uring.borrow_mut(), |uring| &mut **uring)
    }

    /// False if the ring is lost. Checks its descriptor and those of the queued requests.
    pub(super) fn may_enter(&self) -> bool {
        self.guard.as_ref().is_none_or(|guard| guard.check(|slot| self.is_intact(slot)))
    }

    /// Whether the descriptor of the request in `slot` is intact.
    fn is_intact(&self, slot: u64) -> bool {
        match usize::try_from(slot).ok().and_then(|index| self.slots().get(index).map(descriptor)) {
            Some(Descriptor::Wakeup) => self.wakeup.is_intact(),
            Some(Descriptor::Task(fd)) => fd.checked().is_ok(),
            Some(Descriptor::None) | None => true,
        }
    }

    /// Declares the ring lost if the program has taken its descriptor or its eventfd.
    pub(super) fn check_descriptors(&self) {
        if let Some(guard) = &self.guard
            && self.may_enter()
            && !self.wakeup.is_intact()
        {
            guard.set_lost();
        }
    }

    /// Whether the ring is known to be lost. This makes no system call.
    pub(super) fn is_lost(&self) -> bool {
        self.guard.as_ref().is_some_and(|guard| guard.is_lost.load(Ordering::Relaxed))
    }

    /// Enters the kernel with `enter`, unless the ring is lost.
    fn enter(&self, enter: impl FnOnce(&IoUring) -> io::Result<usize>) {
        let result = if self.may_enter() { enter(&self.uring()) } else { Err(private_fd::lost()) };
        if let Some(guard) = &self.guard
            && self.is_all_submitted()
        {
            guard.unsubmitted.borrow_mut().clear();
        }
        self.check(result);
    }

    fn is_all_submitted(&self) -> bool {
        self.backlog.borrow().is_empty() && self.uring().submission().is_empty()
    }

    pub(super) fn slots(&self) -> RefMut<'_, Vec<OpSlot>> {
        self.slots.borrow_mut()
    }

    pub(super) fn release(&self, index: usize) {
        self.free.borrow_mut().push(index);
    }

    /// Queues an operation. `payload` must own all memory that `entry` points to.
    pub(super) fn start(
        self: &Rc<Self>,
        entry: Entry,
        fd: Option<RingFd>,
        payload: Payload,
        policy: CancelPolicy,
    ) -> Op {
        Op::new(self.clone(), self.insert(entry, fd, payload, policy))
    }

    fn insert(
        &self,
        entry: Entry,
        fd: Option<RingFd>,
        payload: Payload,
        policy: CancelPolicy,
    ) -> usize {
        let (index, entry) = {
            let mut slots = self.slots();
            let index = self.free.borrow_mut().pop().unwrap_or_else(|| {
                slots.push(OpSlot::Free);
                slots.len() - 1
            });
            let entry = entry.user_data(index as u64);
            slots[index] = OpSlot::Running(Running {
                entry: entry.clone(),
                payload,
                fd,
                policy,
                waker: None,
                abandoned: false,
                cancelled: false,
            });
            (index, entry)
        };
        self.running.set(self.running.get() + 1);
        self.push(entry);
        index
    }

    /// Queues a cancellation of the operation in slot `index`. A slot is not reused until its
    /// operation completes, and the queue is ordered, so this cannot cancel a later operation.
    pub(super) fn cancel(&self, index: usize) {
        self.push(opcode::AsyncCancel::new(index as u64).build().user_data(NO_SLOT));
    }

    fn push(&self, entry: Entry) {
        let slot = entry.get_user_data();
        let is_queued = self.backlog.borrow().is_empty()
            && (self.try_push(&entry) || {
                self.submit();
                self.try_push(&entry)
            });
        if !is_queued {
            self.backlog.borrow_mut().push_back(entry);
        }
        if let Some(guard) = &self.guard {
            guard.unsubmitted.borrow_mut().push(slot);
        }
    }

    fn try_push(&self, entry: &Entry) -> bool {
        let mut uring = self.uring();
        // SAFETY: the operation's slot owns the memory that the entry points to until its
        // completion is reaped.
        unsafe { uring.submission().push(entry).is_ok() }
    }

    fn push_backlog(&self) {
        let mut backlog = self.backlog.borrow_mut();
        while let Some(entry) = backlog.front() {
            if !self.try_push(entry) {
                return;
            }
            backlog.pop_front();
        }
    }

    /// Submits queued requests and reaps completions. Enters the kernel only if there are requests
    /// to submit or the kernel has flagged pending work.
    pub(super) fn submit_and_reap(&self) -> usize {
        self.push_backlog();
        let (needed, has_ended) = {
            let mut uring = self.uring();
            let (_, queue, completions) = uring.split();
            (!queue.is_empty() || queue.taskrun() || queue.cq_overflow(), !completions.is_empty())
        };
        if needed {
            self.submit();
        }
        if needed || has_ended { self.reap() } else { 0 }
    }

    /// Submits queued requests without reaping completions. Returns true if all were submitted.
    pub(super) fn submit_queued(&self) -> bool {
        self.push_backlog();
        if !self.uring().submission().is_empty() {
            self.submit();
        }
        self.is_all_submitted()
    }

    /// Creates a sleeper for a thread that waits on this ring without holding it.
    pub(super) fn sleeper(&self) -> io::Result<RingSleeper> {
        let uring = self.uring();
        let is_lost = self.guard.as_ref().map(|guard| guard.is_lost.clone()).unwrap_or_default();
        // SAFETY: the descriptor is the ring's, which is not closed while it is borrowed here.
        RingSleeper::new(unsafe { BorrowedFd::borrow_raw(uring.as_raw_fd()) }, is_lost)
    }

    /// Whether [`Ring::submit_and_reap`] would find a completion, judging only by shared memory.
    pub(super) fn has_completions(&self) -> bool {
        let mut uring = self.uring();
        let (_, submissions, completions) = uring.split();
        !completions.is_empty() || submissions.taskrun() || submissions.cq_overflow()
    }

    fn submit(&self) {
        self.enter(IoUring::submit);
    }

    /// Submits, and sleeps until a completion or the timeout.
    pub(super) fn wait(&self, timeout: Option<Duration>) {
        self.enter(|uring| match timeout {
            None => uring.submit_and_wait(1),
            Some(timeout) => {
                let timespec = Timespec::from(timeout);
                uring.submitter().submit_with_args(1, &SubmitArgs::new().timespec(&timespec))
            }
        });
    }

    fn check(&self, result: io::Result<usize>) {
        let Err(error) = result else { return };
        match error.raw_os_error() {
            // A signal, a timeout, a full completion queue or low memory. Requests stay queued
            // until the next iteration.
            Some(libc::EINTR | libc::ETIME | libc::EBUSY | libc::EAGAIN | libc::ENOMEM) => {}
            _ => {
                if !self.error_logged.replace(true) {
                    tracing::error!(
                        %error,
                        "io_uring_enter failed; I/O on this ring cannot make progress"
                    );
                }
                // No request will ever complete. Sleep, so that the loop does not occupy the core.
                let delay = libc::timespec { tv_sec: 0, tv_nsec: 1_000_000 };
                // SAFETY: `delay` is readable, and the remainder pointer may be null.
                unsafe { libc::nanosleep(&raw const delay, std::ptr::null_mut()) };
            }
        }
    }

    /// Reaps all completions, wakes their tasks and returns their number.
    pub(super) fn reap(&self) -> usize {
        let taken = self.uring().completion().len();
        for _ in 0..taken {
            let Some(entry) = self.uring().completion().next() else { break };
            let (user_data, result) = (entry.user_data(), entry.result());
            if let Ok(index) = usize::try_from(user_data)
                && user_data != NO_SLOT
            {
                self.complete(index, result);
            }
        }
        taken
    }

    fn complete(&self, index: usize, result: i32) {
        if result == -libc::ECANCELED && self.rearm(index) {
            return;
        }
        self.running.set(self.running.get() - 1);
        let (waker, fd, discarded) = {
            let mut slots = self.slots();
            let slot = &mut slots[index];
            let OpSlot::Running(running) = std::mem::replace(slot, OpSlot::Free) else {
                unreachable!("an operation completes only once");
            };
            let done = OpSlot::Done {
                result,
                payload: running.payload,
                opens_fd: running.policy.opens_fd,
            };
            if running.abandoned {
                (None, running.fd, Some(done))
            } else {
                *slot = done;
                (running.waker, running.fd, None)
            }
        };
        // No borrow may be held here, because these run arbitrary destructors.
        if let Some(slot) = discarded {
            self.release(index);
            if let OpSlot::Done { payload: Payload::Wakeup(_), .. } = &slot {
                self.wakeup_armed.set(false);
            }
            slot.discard();
        }
        drop(fd);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Resubmits a request that the kernel cancelled because its thread exited.
    fn rearm(&self, index: usize) -> bool {
        let entry = {
            let mut slots = self.slots();
            let OpSlot::Running(running) = &mut slots[index] else { return false };
            if running.cancelled {
                return false;
            }
            match &mut running.policy.rearm {
                Rearm::Never | Rearm::Times(0) => return false,
                Rearm::Times(left) => *left -= 1,
                Rearm::Always => {}
            }
            running.entry.clone()
        };
        self.push(entry);
        true
    }

    /// Ensures that an unpark ends the next wait.
    pub(super) fn arm_wakeup(&self) {
        if self.wakeup_armed.replace(true) {
            return;
        }
        let mut counter = Box::new([0_u8; 8]);
        let entry = opcode::Read::new(Fd(self.wakeup.raw_fd()), counter.as_mut_ptr(), 8).build();
        let index = self.insert(entry, None, Payload::Wakeup(counter), CancelPolicy::WAKEUP);
        if let OpSlot::Running(running) = &mut self.slots()[index] {
            running.abandoned = true;
        }
    }

    /// Operations in flight, including the driver's own.
    pub(super) fn running(&self) -> usize {
        self.running.get()
    }

    /// Operations in flight for tasks.
    pub(super) fn tasks_running(&self) -> usize {
        self.running.get() - usize::from(self.wakeup_armed.get())
    }
}

/// The descriptor that a request names.
enum Descriptor {
    None,
    Wakeup,
    Task(RingFd),
}

fn descriptor(slot: &OpSlot) -> Descriptor {
    match slot {
        OpSlot::Running(Running { fd: Some(fd), .. }) => Descriptor::Task(fd.clone()),
        OpSlot::Running(Running { payload: Payload::Wakeup(_), .. }) => Descriptor::Wakeup,
        _ => Descriptor::None,
    }
}

impl Drop for Ring {
    /// The kernel may write to buffers until it reports each operation's completion, so cancel all
    /// operations and wait for them. Memory that a hung device still holds afterwards is leaked,
    /// not freed.
    fn drop(&mut self) {
        for slot in self.slots.get_mut() {
            if let OpSlot::Running(running) = slot {
                running.cancelled = true;
            }
        }
        self.push(opcode::AsyncCancel2::new(CancelBuilder::any()).build().user_data(NO_SLOT));
        let mut waited_ms = 0;
        while self.running() > 0 && waited_ms < DRAIN_MS_MAX && self.may_enter() {
            self.push_backlog();
            let before = self.running();
            self.wait(Some(Duration::from_millis(20)));
            self.reap();
            if self.running() == before {
                waited_ms += 20;
            }
        }
        if self.running() > 0 {
            tracing::warn!(
                operations = self.running(),
                "closed an io_uring with operations in flight; leaking their buffers"
            );
            let slots = std::mem::take(self.slots.get_mut());
            Box::leak(Box::new((slots, std::mem::take(self.registered.get_mut()))));
        }
        if self.may_enter() {
            // SAFETY: the ring is not used again.
            unsafe { ManuallyDrop::drop(self.uring.get_mut()) };
        }
    }
}

/// Checks what creating a ring does not show: a seccomp filter may forbid only the other two system
/// calls, and a kernel before 6.1 may accept the setup flags but lack operations or their flags.
fn probe(uring: &IoUring) -> Result<(), UringError> {
    let mut probe = Probe::new();
    uring.submitter().register_probe(&mut probe).map_err(UringError::from_setup)?;
    uring.submit().map_err(UringError::from_setup)?;
    let needed = [
        opcode::AsyncCancel::CODE,
        opcode::Connect::CODE,
        opcode::PollAdd::CODE,
        opcode::Read::CODE,
        opcode::Recv::CODE,
        opcode::SendMsg::CODE,
        // Unused, but new in 6.1. The flags of an operation cannot be probed.
        opcode::SendMsgZc::CODE,
    ];
    if needed.into_iter().all(|code| probe.is_supported(code)) {
        return Ok(());
    }
    Err(UringError::TooOld(io::Error::from_raw_os_error(libc::EOPNOTSUPP)))
}

fn build(options: &UringOptions) -> Result<IoUring, UringError> {
    let mut entries = options.submission_entries.max(SUBMISSION_ENTRIES_MIN);
    let uring = loop {
        match try_build(options.owner, entries) {
            Ok(uring) => break uring,
            // Newer kernels count the queues as locked memory, and an ordinary user has a small
            // limit across all processes. Smaller queues only cost more system calls.
            Err(error)
                if error.raw_os_error() == Some(libc::ENOMEM)
                    && entries / 2 >= SUBMISSION_ENTRIES_MIN =>
            {
                entries /= 2;
            }
            Err(error) => return Err(UringError::from_setup(error)),
        }
    };
    if entries < options.submission_entries {
        tracing::warn!(
            entries,
            "using smaller io_uring queues because RLIMIT_MEMLOCK is low; raise it with ulimit -l"
        );
    }
    if !uring.params().is_feature_ext_arg() || !uring.params().is_feature_nodrop() {
        return Err(UringError::TooOld(io::Error::from_raw_os_error(libc::EINVAL)));
    }
    Ok(uring)
}

fn try_build(owner: RingOwner, entries: u32) -> io::Result<IoUring> {
    let mut builder = IoUring::builder();
    builder
        .setup_clamp()
        // One bad request must not stop the rest of its batch from being submitted.
        .setup_submit_all()
        .setup_cqsize(entries.saturating_mul(4));
    if owner == RingOwner::Thread {
        builder.dontfork().setup_single_issuer().setup_defer_taskrun().setup_taskrun_flag();
    }
    builder.build(entries)
}

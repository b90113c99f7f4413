//! The epoll driver, for processes that cannot or should not use `io_uring`.
//!
//! An operation makes its system call without blocking. If the descriptor is not ready, the
//! operation waits for an edge-triggered event and tries again. The kernel holds no request and no
//! buffer meanwhile, so nothing is tied to the calling thread.
//!
//! A thread sleeps in `ppoll` on the epoll descriptor, and not in `epoll_wait`. That gives timeouts
//! below a millisecond without `epoll_pwait2` (Linux 5.11). It also consumes no event, so the
//! sleeper needs no lock, and does no harm if the program has reused the descriptor's number.
//!
//! Files have no readiness, so their operations run on threads (`files.rs`).
//!
//! In a library, the driver replaces its epoll instance and its eventfd if the program closes them.

mod files;
mod ops;
mod readiness;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;

use rustc_hash::FxHashMap;

use super::fd::{RingFd, WeakFd};
use super::spin::Spinner;
use super::wakeup::Wakeup;
use super::{RingOwner, UringOptions, clock};
use crate::driver::{Driver, Sleeper, Unpark};
use crate::private_fd::GuardedFd;
use crate::time::{Instant, WallTime};

pub use files::FILE_THREADS_MAX;
pub(super) use files::FileThreads;
pub(super) use readiness::Readiness;

/// A busy library collects events at most this often. A call that only copies into a buffer then
/// makes no system call.
const COLLECT_INTERVAL: Duration = Duration::from_micros(100);
/// Events per `epoll_wait`.
const EVENTS_MAX: usize = 64;
/// The longest sleep while there is no epoll instance, or while `ppoll` fails.
const DEGRADED_SLEEP: Duration = Duration::from_millis(1);

/// The token of the eventfd. Descriptors count from 1, and a token is never reused: a forked child
/// keeps a closed socket registered, and its events must not reach another socket.
const WAKEUP_TOKEN: u64 = 0;
const ALL_EVENTS: u32 =
    (libc::EPOLLIN | libc::EPOLLOUT | libc::EPOLLPRI | libc::EPOLLRDHUP | libc::EPOLLET)
        .cast_unsigned();
/// Every write to an eventfd is a new edge, so the driver never reads it.
const WAKEUP_EVENTS: u32 = (libc::EPOLLIN | libc::EPOLLET).cast_unsigned();

/// One epoll instance and the descriptors that have waited on it.
pub(super) struct Poller {
    pub(super) owner: RingOwner,
    this: Weak<Self>,
    spinner: Spinner,
    /// Each file operation in flight holds a clone.
    file_operations: Arc<()>,
    /// `None` from the loss of an instance until its replacement succeeds.
    epoll: RefCell<Option<GuardedFd>>,
    sleeper: Arc<PollSleeper>,
    wakeup: Arc<Wakeup>,
    registered: RefCell<FxHashMap<u64, WeakFd>>,
    last_token: Cell<u64>,
    /// [`Driver::poll`] collects no events before this time.
    collect_at: Cell<Instant>,
    /// Operations that are waiting for an event.
    waiting: Cell<usize>,
    /// Operations started since one last waited or yielded.
    streak: Cell<u32>,
}

impl Poller {
    pub(super) fn new(options: &UringOptions) -> io::Result<Rc<Self>> {
        let wakeup = match options.owner {
            RingOwner::Thread => Wakeup::plain()?,
            RingOwner::Process => Wakeup::private()?,
        };
        let poller = Rc::new_cyclic(|this| Self {
            owner: options.owner,
            this: this.clone(),
            spinner: Spinner::new(options.spin),
            file_operations: Arc::new(()),
            epoll: RefCell::new(None),
            sleeper: Arc::new(PollSleeper { epoll: AtomicI32::new(-1) }),
            wakeup: Arc::new(wakeup),
            registered: RefCell::default(),
            last_token: Cell::new(WAKEUP_TOKEN),
            collect_at: Cell::new(Instant::ZERO),
            waiting: Cell::new(0),
            streak: Cell::new(0),
        });
        poller.create_instance()?;
        Ok(poller)
    }

    /// Creates an epoll instance and registers all intact descriptors with it.
    fn create_instance(&self) -> io::Result<()> {
        // SAFETY: takes no pointers.
        let raw = unsafe { libc::epoll_create1(libc::EPOLL_CLOEXEC) };
        if raw < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor is new and has no other owner.
        let epoll = unsafe { OwnedFd::from_raw_fd(raw) };
        let epoll = match self.owner {
            RingOwner::Thread => GuardedFd::plain(epoll),
            RingOwner::Process => GuardedFd::private(epoll)?,
        };
        add(epoll.as_raw_fd(), self.wakeup.renew()?, WAKEUP_EVENTS, WAKEUP_TOKEN)?;
        for (token, fd) in self.live_descriptors() {
            if let Ok(raw) = fd.checked() {
                add(epoll.as_raw_fd(), raw, ALL_EVENTS, token)?;
            }
        }
        self.sleeper.epoll.store(epoll.as_raw_fd(), Ordering::Relaxed);
        self.epoll.replace(Some(epoll));
        Ok(())
    }

    /// The registered descriptors that still exist. Forgets the others.
    fn live_descriptors(&self) -> Vec<(u64, RingFd)> {
        let mut live = Vec::new();
        self.registered
            .borrow_mut()
            .retain(|token, fd| fd.upgrade().map(|fd| live.push((*token, fd))).is_some());
        live
    }

    /// The number of the epoll instance, if that is intact.
    fn instance(&self) -> Option<RawFd> {
        self.epoll.borrow().as_ref()?.checked().ok()
    }

    /// Ensures that `fd`, which the caller has just checked, reports its events.
    fn register(&self, fd: &RingFd) -> io::Result<()> {
        if fd.readiness().is_registered() {
            return Ok(());
        }
        let token = self.last_token.get() + 1;
        // If the instance is lost, its replacement registers the descriptor.
        if let Some(epoll) = self.instance() {
            add(epoll, fd.as_raw_fd(), ALL_EVENTS, token)?;
        }
        self.last_token.set(token);
        fd.readiness().set_registered(self.this.clone(), token);
        let mut registered = self.registered.borrow_mut();
        if self.owner == RingOwner::Process && registered.len() == registered.capacity() {
            registered.retain(|_, fd| fd.upgrade().is_some());
        }
        registered.insert(token, fd.downgrade());
        Ok(())
    }

    /// Ends the events of a descriptor that is about to be closed. The kernel would report them for
    /// as long as a duplicate exists, such as that of a connection handed to another reactor.
    fn unregister(&self, fd: RawFd, token: u64) {
        // A library may be in a forked child, which shares the instance with its parent.
        if self.owner == RingOwner::Thread
            && let Some(epoll) = self.instance()
        {
            self.registered.borrow_mut().remove(&token);
            // SAFETY: this operation takes no event.
            unsafe { libc::epoll_ctl(epoll, libc::EPOLL_CTL_DEL, fd, std::ptr::null_mut()) };
        }
    }

    /// Wakes the operations whose descriptors have events. Returns true if there was an event.
    fn collect(&self) -> bool {
        self.collect_at.set(clock::now() + COLLECT_INTERVAL);
        let Some(epoll) = self.instance() else {
            self.recover();
            return true;
        };
        let mut events = [MaybeUninit::<libc::epoll_event>::uninit(); EVENTS_MAX];
        let capacity = libc::c_int::try_from(EVENTS_MAX).unwrap_or(1);
        // SAFETY: the array has room for `capacity` events.
        let count = unsafe { libc::epoll_wait(epoll, events.as_mut_ptr().cast(), capacity, 0) };
        for event in &events[..usize::try_from(count).unwrap_or(0)] {
            // SAFETY: the kernel has filled the first `count` events.
            let libc::epoll_event { events, u64: token } = unsafe { event.assume_init() };
            let fd = self.registered.borrow().get(&token).and_then(WeakFd::upgrade);
            if let Some(fd) = fd {
                fd.readiness().report(events);
            }
        }
        if count > 0 {
            self.spinner.note_activity();
        }
        count > 0
    }

    /// Replaces the epoll instance, and lets every operation try again. If the replacement fails,
    /// the next iteration repeats this, so operations make progress by polling.
    fn recover(&self) {
        self.sleeper.epoll.store(-1, Ordering::Relaxed);
        if self.epoll.take().is_some() {
            tracing::info!("the program closed the library's descriptors; creating new ones");
        }
        if let Err(error) = self.create_instance() {
            tracing::debug!(%error, "cannot create an epoll instance");
        }
        self.live_descriptors().iter().for_each(|(_, fd)| fd.readiness().report(ALL_EVENTS));
    }

    /// Finds descriptors that the program has closed or replaced, which produces no event.
    pub(super) fn check_descriptors(&self) {
        if self.instance().is_none() || !self.wakeup.is_intact() {
            return self.recover();
        }
        for (_, fd) in self.live_descriptors() {
            if fd.checked().is_err() {
                fd.readiness().report(ALL_EVENTS);
            }
        }
    }

    pub(super) fn operations_running(&self) -> usize {
        self.waiting.get() + Arc::strong_count(&self.file_operations) - 1
    }
}

fn add(epoll: RawFd, fd: RawFd, events: u32, token: u64) -> io::Result<()> {
    let mut event = libc::epoll_event { events, u64: token };
    // SAFETY: `event` is readable.
    if unsafe { libc::epoll_ctl(epoll, libc::EPOLL_CTL_ADD, fd, &raw mut event) } == 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    // ENOSPC means fs.epoll.max_user_watches here. A caller would take it for a full buffer.
    let is_limit = error.raw_os_error() == Some(libc::ENOSPC);
    Err(if is_limit { io::Error::from_raw_os_error(libc::ENOMEM) } else { error })
}

impl Driver for Poller {
    fn now(&self) -> Instant {
        clock::now()
    }

    fn wall(&self) -> WallTime {
        clock::wall()
    }

    fn poll(&self) {
        if self.owner == RingOwner::Thread || clock::now() >= self.collect_at.get() {
            self.collect();
        }
    }

    fn park(&self, deadline: Option<Instant>) {
        let has_work = || self.wakeup.take() || self.collect();
        if self.owner == RingOwner::Process || !self.spinner.spin(deadline, has_work) {
            if self.wakeup.begin_sleep() {
                self.sleeper.sleep(deadline);
                self.wakeup.end_sleep();
            }
            self.collect();
        }
        // Tasks woken during this call have unparked the driver. Clear that, so that it does not
        // end the next park.
        self.wakeup.take();
    }

    fn relax(&self) -> bool {
        self.spinner.relax()
    }

    fn submit(&self) -> bool {
        true
    }

    fn rest(&self, _deadline: Option<Instant>) -> bool {
        // An uncollected event ends the sleep at once, and the next poll must collect it.
        self.collect_at.set(Instant::ZERO);
        self.wakeup.begin_sleep()
    }

    fn end_rest(&self) {
        self.wakeup.end_sleep();
    }

    fn sleeper(&self) -> Arc<dyn Sleeper> {
        self.sleeper.clone()
    }

    fn unparker(&self) -> Arc<dyn Unpark> {
        self.wakeup.clone()
    }
}

/// Sleeps until the epoll instance has an event.
struct PollSleeper {
    /// The instance's number, or -1 while there is none.
    epoll: AtomicI32,
}

impl Sleeper for PollSleeper {
    fn sleep(&self, deadline: Option<Instant>) {
        let fd = self.epoll.load(Ordering::Relaxed);
        let mut left = deadline.map(|at| at - clock::now());
        if fd < 0 {
            left = Some(left.map_or(DEGRADED_SLEEP, |left| left.min(DEGRADED_SLEEP)));
        }
        if left == Some(Duration::ZERO) {
            return;
        }
        let timeout = left.map(timespec);
        let timeout = timeout.as_ref().map_or(std::ptr::null(), std::ptr::from_ref);
        let mut entry = libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
        // SAFETY: `entry` is writable, and the timeout is null or readable.
        let result = unsafe { libc::ppoll(&raw mut entry, 1, timeout, std::ptr::null()) };
        if result < 0 && io::Error::last_os_error().kind() != io::ErrorKind::Interrupted {
            // Without a delay, the caller's loop would occupy the whole core.
            let delay = timespec(DEGRADED_SLEEP);
            // SAFETY: `delay` is readable, and the remainder pointer may be null.
            unsafe { libc::nanosleep(&raw const delay, std::ptr::null_mut()) };
        }
    }
}

fn timespec(duration: Duration) -> libc::timespec {
    libc::timespec {
        tv_sec: i64::try_from(duration.as_secs()).unwrap_or(i64::MAX),
        tv_nsec: i64::from(duration.subsec_nanos()),
    }
}

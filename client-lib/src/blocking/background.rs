//! The client's background thread. It drives the executor while no caller does or while many are
//! waiting, runs callbacks, and shuts the client down.

use std::collections::VecDeque;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use super::callbacks::Callbacks;
use super::core::{Core, Platform};
use super::drive::{Inbox, Leader, Leadership, Shared, lock};
use super::stopped;
use crate::error::{Error, Result};
use crate::options::ClientOptions;

/// The background thread takes the lead after this long without a call. A program that makes
/// back-to-back calls then does not have to displace it each time.
const QUIET: Duration = Duration::from_millis(1);

/// Maximum interval between the background thread's checks while a program makes back-to-back
/// calls. Each check costs two context switches on a core that has other work. The interval never
/// exceeds the time for which the program has been calling continuously.
const CHECK_INTERVAL_MAX: Duration = Duration::from_millis(32);

impl Shared {
    /// Connects, and starts the background thread.
    pub fn connect(platform: Platform, options: ClientOptions) -> Result<Arc<Self>> {
        let core = Core::connect(platform, options)?;
        let inbox = Inbox { jobs: VecDeque::new(), leader: Some(core.executor.unparker()) };
        let shared = Arc::new(Self {
            sleeper: core.executor.sleeper(),
            helpers: core.state.client.inner.rpc.helpers().delegate_start(),
            core: Mutex::new(Some(core)),
            inbox: Mutex::new(inbox),
            outcome: Mutex::new(Leadership::new()),
            idle: Condvar::new(),
            broken: AtomicBool::new(false),
            callbacks: Callbacks::default(),
            background: Mutex::default(),
        });
        let background = shared.clone();
        let builder = thread::Builder::new().name("burstbay".into());
        let thread =
            bb_runtime::without_signals(|| builder.spawn(move || background.run_background()))
                .map_err(|error| {
                    let errno = error.raw_os_error().unwrap_or(libc::EAGAIN);
                    Error::errno_of(errno, "cannot start the client's background thread")
                })?;
        *lock(&shared.background) = Some(thread);
        Ok(shared)
    }

    /// Stops the client, waits for the background thread, and returns any write-back error. Only
    /// the first caller gets the error. A call from a callback, on the background thread itself,
    /// does not wait and gets none.
    pub fn stop_and_wait(&self) -> Result<()> {
        self.stop();
        let Some(thread) = lock(&self.background).take() else { return Ok(()) };
        if thread.thread().id() == thread::current().id() {
            return Ok(());
        }
        thread.join().unwrap_or_else(|_| Err(stopped()))
    }

    /// Tells the background thread to exit and shut down the executor.
    pub fn stop(&self) {
        lock(&self.outcome).stop = true;
        self.idle.notify_all();
        self.wake_leader();
    }

    fn run_background(&self) -> Result<()> {
        // Let the threads that it wakes, and servers on this host, run before it polls again.
        bb_runtime::wake_without_preempting();
        let mut calls_seen = 0;
        loop {
            self.helpers.start_requested();
            self.callbacks.run_callbacks();
            let (stop, lead) = {
                let leadership = self.wait_for_lead(&mut calls_seen);
                (leadership.stop, leadership.leader == Leader::Background)
            };
            if stop {
                break;
            }
            if !lead {
                // Woken only for a chore.
                continue;
            }
            self.drive(None, || {
                let leadership = lock(&self.outcome);
                leadership.stop || leadership.is_contested() || self.has_chores()
            });
            self.hand_over();
        }
        self.shut_down()
    }

    /// True if this thread has work outside the executor.
    fn has_chores(&self) -> bool {
        self.callbacks.has_callbacks() || self.helpers.are_requested()
    }

    /// Waits until this thread is the leader, it has chores, or the client is stopping.
    fn wait_for_lead(&self, calls_seen: &mut u64) -> MutexGuard<'_, Leadership> {
        let mut leadership = lock(&self.outcome);
        let (mut checked, mut interval) = (false, QUIET);
        loop {
            // Under contention, a caller may have handed the lead to this thread already.
            if leadership.stop || leadership.leader == Leader::Background || self.has_chores() {
                break;
            }
            // A program that makes back-to-back calls drives the executor itself, unless
            // asynchronous requests are pending.
            let calling = leadership.calls != *calls_seen;
            let quiet = !calling || self.callbacks.has_pending();
            let free = leadership.leader == Leader::Vacant && leadership.waiting.is_empty();
            if quiet && free && !self.is_broken() {
                leadership.leader = Leader::Background;
                break;
            }
            *calls_seen = leadership.calls;
            leadership.background_is_free = true;
            checked = !(checked && calling);
            if !checked {
                interval = CHECK_INTERVAL_MAX.min(interval * 2);
            }
            let waited = self.idle.wait_timeout(leadership, if checked { QUIET } else { interval });
            leadership = waited.unwrap_or_else(PoisonError::into_inner).0;
            leadership.background_is_free = false;
        }
        leadership
    }

    /// Shuts the client down when it is dropped or stopped, and closes what is still open.
    fn shut_down(&self) -> Result<()> {
        self.take_lead_for_shutdown();
        if self.sleeper.is_lost() {
            self.abandon_lost_driver(lock(&self.core));
        }
        let core = lock(&self.core).take();
        let mut ended = Ok(());
        if let Some(core) = core {
            core.state.notify_immediately();
            let jobs = lock(&self.inbox).close();
            let rt = core.executor.rt();
            for job in jobs {
                rt.spawn_boxed(job.begin(core.state.clone()));
            }
            let client = core.state.client.clone();
            ended = core.executor.block_on(client.disconnect());
            if let Err(error) = &ended {
                tracing::warn!(%error, "write-back failed at client shutdown; data was lost");
            }
        }
        self.helpers.stop();
        self.hand_over();
        // Requests in flight were dropped with the executor, and their callbacks are queued.
        self.callbacks.fail_all();
        self.callbacks.run_callbacks();
        ended
    }

    /// Takes the lead for shutdown. On return, no caller is sleeping in the driver.
    fn take_lead_for_shutdown(&self) {
        let mut leadership = lock(&self.outcome);
        while leadership.leader == Leader::Caller {
            leadership = self.idle.wait(leadership).unwrap_or_else(PoisonError::into_inner);
        }
        leadership.leader = Leader::Background;
    }
}

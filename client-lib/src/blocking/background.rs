//! The client's background thread. It drives the executor while no caller does or while many are
//! waiting, runs callbacks, and shuts the client down.

use std::collections::VecDeque;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use super::callbacks::Later;
use super::core::{Core, Platform};
use super::drive::{Inbox, Leader, Shared, Turn, lock};
use super::stopped;
use crate::error::{Error, Result};
use crate::options::ClientOptions;

/// The background thread takes the lead after this long without a call. A program that makes
/// back-to-back calls then does not have to displace it each time.
const QUIET: Duration = Duration::from_millis(1);

/// Maximum interval between the background thread's checks while a program makes back-to-back
/// calls. Each check costs two context switches on a core that has other work. The interval never
/// exceeds the time for which the program has been calling continuously.
const LEFT_ALONE_MAX: Duration = Duration::from_millis(32);

impl Shared {
    /// Connects, and starts the background thread.
    pub fn connect(platform: Platform, options: ClientOptions) -> Result<Arc<Self>> {
        let core = Core::connect(platform, options)?;
        let inbox = Inbox { jobs: VecDeque::new(), leader: Some(core.executor.unparker()) };
        let shared = Arc::new(Self {
            core: Mutex::new(Some(core)),
            inbox: Mutex::new(inbox),
            turn: Mutex::new(Turn::new()),
            idle: Condvar::new(),
            broken: AtomicBool::new(false),
            later: Later::default(),
            background: Mutex::default(),
        });
        let background = shared.clone();
        let builder = thread::Builder::new().name("burstbay".into());
        let thread =
            bb_runtime::without_signals(|| builder.spawn(move || background.run_background()))
                .map_err(|error| Error::errno_of(libc::EAGAIN, error.to_string()))?;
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
        lock(&self.turn).stop = true;
        self.idle.notify_all();
        self.wake_leader();
    }

    fn run_background(&self) -> Result<()> {
        // Let the threads that it wakes, and servers on this host, run before it polls again.
        bb_runtime::wake_without_preempting();
        let mut calls_seen = 0;
        loop {
            self.later.run_callbacks();
            let (stop, lead) = {
                let turn = self.wait_for_lead(&mut calls_seen);
                (turn.stop, turn.leader == Leader::Background)
            };
            if stop {
                break;
            }
            if !lead {
                // Woken only to run callbacks.
                continue;
            }
            self.drive(None, || {
                let turn = lock(&self.turn);
                turn.stop || turn.is_contested() || self.later.has_callbacks()
            });
            self.hand_over();
        }
        self.end()
    }

    /// Waits until this thread is the leader, callbacks are ready, or the client is stopping.
    fn wait_for_lead(&self, calls_seen: &mut u64) -> MutexGuard<'_, Turn> {
        let mut turn = lock(&self.turn);
        let (mut looked, mut left_alone) = (false, QUIET);
        loop {
            // Under contention, a caller may have handed the lead to this thread already.
            if turn.stop || turn.leader == Leader::Background || self.later.has_callbacks() {
                break;
            }
            // A program that makes back-to-back calls drives the executor itself, unless
            // asynchronous requests are pending.
            let calling = turn.calls != *calls_seen;
            let quiet = !calling || self.later.is_urgent();
            let free = turn.leader == Leader::Nobody && turn.waiting.is_empty();
            if quiet && free && !self.is_broken() {
                turn.leader = Leader::Background;
                break;
            }
            *calls_seen = turn.calls;
            turn.background_is_free = true;
            looked = !(looked && calling);
            if !looked {
                left_alone = LEFT_ALONE_MAX.min(left_alone * 2);
            }
            let waited = self.idle.wait_timeout(turn, if looked { QUIET } else { left_alone });
            turn = waited.unwrap_or_else(PoisonError::into_inner).0;
            turn.background_is_free = false;
        }
        turn
    }

    /// Shuts the client down when it is dropped or stopped, and closes what is still open.
    fn end(&self) -> Result<()> {
        self.lead_for_the_end();
        let core = lock(&self.core).take();
        let mut ended = Ok(());
        if let Some(core) = core {
            core.inside.tell_at_once();
            let jobs = lock(&self.inbox).close();
            let rt = core.executor.rt();
            for job in jobs {
                rt.spawn_boxed(job.begin(core.inside.clone()));
            }
            let client = core.inside.client.clone();
            ended = core.executor.block_on(client.disconnect());
            if let Err(error) = &ended {
                tracing::warn!(%error, "write-back failed at client shutdown; data was lost");
            }
        }
        self.hand_over();
        // Requests in flight were dropped with the executor, and their callbacks are queued.
        self.later.fail_all();
        self.later.run_callbacks();
        ended
    }

    /// Takes the lead for shutdown. On return, no caller is sleeping in the ring.
    fn lead_for_the_end(&self) {
        let mut turn = lock(&self.turn);
        while turn.leader == Leader::Caller {
            turn = self.idle.wait(turn).unwrap_or_else(PoisonError::into_inner);
        }
        turn.leader = Leader::Background;
    }
}

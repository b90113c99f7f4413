use std::cell::{Cell, RefCell};
use std::io::Write;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Mutex, MutexGuard, mpsc};
use std::task::{Poll, Waker};
use std::thread;
use std::time::Duration;

use super::*;
use crate::driver::Driver;
use crate::executor::{Order, Rt};
use crate::time::WallTime;
use crate::uring::tests::on_both_drivers;
use crate::uring::{IoDriver, Receive, Uring, UringOptions, executor};

on_both_drivers!(
    tasks_completed_in_assist_do_not_wake_the_leader,
    timer_added_in_assist_wakes_the_leader,
    no_timer_is_lost_in_a_race_with_the_leader,
    leader_runs_tasks_left_over_from_assist,
    request_completes_after_its_assisting_thread_exits,
    cross_thread_wake_runs_task_while_leader_sleeps,
);

/// An executor behind a lock, with counters of its leader's activity.
struct SharedExecutor {
    core: Mutex<Core>,
    unparker: Arc<dyn Unpark>,
    steps: AtomicU64,
    asleep: AtomicBool,
    stop: AtomicBool,
}

struct Core {
    executor: Executor,
    uring: Uring,
}

// SAFETY: no handle into it escapes, and it is used only under the lock.
unsafe impl Send for Core {}

impl SharedExecutor {
    fn new(driver: IoDriver) -> Self {
        let options = UringOptions { driver, ..UringOptions::for_library() };
        let (executor, uring) = executor(&options).expect("a driver");
        Self {
            unparker: executor.unparker(),
            core: Mutex::new(Core { executor, uring }),
            steps: AtomicU64::new(0),
            asleep: AtomicBool::new(false),
            stop: AtomicBool::new(false),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Core> {
        self.core.lock().expect("not poisoned")
    }

    fn lead(&self) {
        let sleeper = self.lock().executor.sleeper();
        loop {
            let core = self.lock();
            core.executor.resume();
            self.asleep.store(false, Ordering::SeqCst);
            if self.stop.load(Ordering::SeqCst) {
                return;
            }
            self.steps.fetch_add(1, Ordering::SeqCst);
            let step = core.executor.step();
            self.asleep.store(matches!(step, Step::Sleep(_)), Ordering::SeqCst);
            drop(core);
            match step {
                Step::Again => {}
                Step::Sleep(until) => sleeper.sleep(until),
            }
        }
    }

    /// Runs `work` alongside a leader thread that is asleep when `work` starts.
    fn with_sleeping_leader<R>(&self, work: impl FnOnce() -> R) -> R {
        thread::scope(|scope| {
            scope.spawn(|| self.lead());
            while !self.asleep.load(Ordering::SeqCst) {
                thread::yield_now();
            }
            let _stop = Stop(self);
            work()
        })
    }

    fn assist(&self, begin: impl FnOnce(&Rt, &Uring)) {
        let core = self.lock();
        core.executor.assist(|| begin(&core.executor.rt(), &core.uring));
    }
}

/// Stops the leader, even if an assertion fails.
struct Stop<'a>(&'a SharedExecutor);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.stop.store(true, Ordering::SeqCst);
        self.0.unparker.unpark();
    }
}

fn tasks_completed_in_assist_do_not_wake_the_leader(driver: IoDriver) {
    let shared = SharedExecutor::new(driver);
    let ran = Arc::new(AtomicU64::new(0));
    shared.with_sleeping_leader(|| {
        let before = shared.steps.load(Ordering::SeqCst);
        for _ in 0..1_000 {
            shared.assist(|rt, _| {
                let (rt2, ran) = (rt.clone(), ran.clone());
                drop(rt.spawn(async move {
                    rt2.yield_now().await;
                    ran.fetch_add(1, Ordering::SeqCst);
                }));
            });
        }
        assert_eq!(ran.load(Ordering::SeqCst), 1_000);
        // Stopping and continuing the process, as a debugger does, also ends a sleep.
        let steps = shared.steps.load(Ordering::SeqCst) - before;
        assert!(steps < 50, "woken {steps} times for 1000 tasks");
    });
}

fn timer_added_in_assist_wakes_the_leader(driver: IoDriver) {
    let shared = SharedExecutor::new(driver);
    let (ended, end) = mpsc::channel();
    shared.with_sleeping_leader(|| {
        // Each timer is due before the leader's current deadline, which is initially infinite.
        for ms in [400, 200, 20, 1] {
            let ended = ended.clone();
            shared.assist(|rt, _| {
                let rt2 = rt.clone();
                drop(rt.spawn(async move {
                    rt2.sleep(Duration::from_millis(ms)).await;
                    let _ = ended.send(ms);
                }));
            });
        }
        let order: Vec<u64> = end.iter().take(4).collect();
        assert_eq!(order, [1, 20, 200, 400]);
    });
}

fn no_timer_is_lost_in_a_race_with_the_leader(driver: IoDriver) {
    let shared = SharedExecutor::new(driver);
    let (ended, end) = mpsc::channel();
    shared.with_sleeping_leader(|| {
        for n in 0..3_000_u64 {
            let ended = ended.clone();
            shared.assist(|rt, _| {
                let rt2 = rt.clone();
                let time = Duration::from_micros(rt.random_below(60));
                drop(rt.spawn(async move {
                    rt2.sleep(time).await;
                    let _ = ended.send(n);
                }));
            });
            if n % 3 > 0 {
                continue;
            }
            // No other timer is left that could wake the leader instead of these.
            for _ in 0..if n == 0 { 1 } else { 3 } {
                end.recv_timeout(Duration::from_secs(20)).expect("it is due");
            }
        }
    });
}

fn leader_runs_tasks_left_over_from_assist(driver: IoDriver) {
    let shared = SharedExecutor::new(driver);
    let (ended, end) = mpsc::channel();
    shared.with_sleeping_leader(|| {
        shared.assist(|rt, _| {
            for n in 0..1_000_u32 {
                let ended = ended.clone();
                drop(rt.spawn(async move { ended.send(n).expect("the receiver is alive") }));
            }
        });
        assert_eq!(end.iter().take(1_000).sum::<u32>(), 499_500);
    });
}

fn request_completes_after_its_assisting_thread_exits(driver: IoDriver) {
    let shared = SharedExecutor::new(driver);
    let (ended, end) = mpsc::channel();
    let (reader, mut writer) = std::os::unix::net::UnixStream::pair().expect("sockets");
    shared.with_sleeping_leader(|| {
        thread::scope(|scope| {
            scope.spawn(|| {
                shared.assist(|rt, uring| {
                    let uring = uring.clone();
                    let fd = uring.adopt(reader.into());
                    drop(rt.spawn(async move {
                        let (got, bytes) =
                            uring.recv_bytes(&fd, vec![0; 8], 0..8, Receive::AtOnce).await;
                        let _ = ended.send((got.expect("receives"), bytes[0]));
                    }));
                });
            });
        });
        writer.write_all(&[42; 5]).expect("writes");
        assert_eq!(end.recv(), Ok((5, 42)));
    });
}

fn cross_thread_wake_runs_task_while_leader_sleeps(driver: IoDriver) {
    let shared = SharedExecutor::new(driver);
    let (ended, end) = mpsc::channel();
    let slot = Arc::new(Mutex::new((0_u32, None::<Waker>)));
    shared.with_sleeping_leader(|| {
        shared.assist(|rt, _| {
            let slot = slot.clone();
            drop(rt.spawn(std::future::poll_fn(move |cx| {
                let mut slot = slot.lock().expect("not poisoned");
                slot.1 = Some(cx.waker().clone());
                let _ = ended.send(slot.0);
                if slot.0 < 100 { Poll::Pending } else { Poll::Ready(()) }
            })));
        });
        for n in 0..=100 {
            assert_eq!(end.recv(), Ok(n));
            let mut slot = slot.lock().expect("not poisoned");
            slot.0 = n + 1;
            if let Some(waker) = slot.1.take() {
                waker.wake();
            }
        }
    });
}

/// A driver that records its calls and always lets the leader sleep.
#[derive(Default)]
struct RecordingDriver {
    seen: Rc<RefCell<Vec<&'static str>>>,
    submit_fails: Cell<bool>,
    unparks: Arc<Unparks>,
}

#[derive(Default)]
struct Unparks(AtomicU64);

impl Unpark for Unparks {
    fn unpark(&self) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

impl Driver for RecordingDriver {
    fn now(&self) -> Instant {
        Instant::ZERO
    }
    fn wall(&self) -> WallTime {
        WallTime(0)
    }
    fn poll(&self) {
        self.seen.borrow_mut().push("kernel");
    }
    fn park(&self, _deadline: Option<Instant>) {
        unreachable!("the leader sleeps by itself");
    }
    fn submit(&self) -> bool {
        !self.submit_fails.get()
    }
    fn rest(&self, _deadline: Option<Instant>) -> bool {
        true
    }
    fn unparker(&self) -> Arc<dyn Unpark> {
        self.unparks.clone()
    }
}

#[test]
fn step_runs_queued_tasks_before_polling_the_driver() {
    let driver = Rc::new(RecordingDriver::default());
    let executor = Executor::new(driver.clone(), Order::Fifo, 1);
    let seen = driver.seen.clone();
    executor.resume();
    drop(executor.rt().spawn(async move { seen.borrow_mut().push("request") }));
    assert_eq!(executor.step(), Step::Again);
    assert_eq!(*driver.seen.borrow(), ["request", "kernel"]);
    executor.resume();
    assert_eq!(executor.step(), Step::Sleep(None));
}

#[test]
fn unsubmitted_requests_wake_the_leader() {
    let driver = Rc::new(RecordingDriver::default());
    let executor = Executor::new(driver.clone(), Order::Fifo, 1);
    executor.resume();
    assert_eq!(executor.step(), Step::Sleep(None));
    executor.assist(|| ());
    assert_eq!(driver.unparks.0.load(Ordering::SeqCst), 0);
    driver.submit_fails.set(true);
    executor.assist(|| ());
    assert_eq!(driver.unparks.0.load(Ordering::SeqCst), 1);
}

//! Reactors: one thread per core, each with its own executor and ring.

use std::future::Future;
use std::io;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

use crate::executor::Rt;
use crate::uring::{Uring, UringError, UringOptions, executor};

/// Options for starting reactors.
#[derive(Clone, Debug)]
pub struct ReactorOptions {
    /// Number of reactors.
    pub count: usize,
    /// Pins each reactor to its own core, if there are enough cores. Otherwise the kernel places
    /// them.
    pub pin: bool,
    /// Number of leading cores to skip, because other reactors of the process use them.
    pub cores_before: usize,
    /// If it is not empty, the core of each reactor. It replaces the choice that `pin` makes.
    pub cores: Vec<usize>,
    /// Prefix of the thread names.
    pub name: String,
    /// Options for each reactor's ring.
    pub uring: UringOptions,
}

impl ReactorOptions {
    /// Options for `count` server reactors.
    pub fn new(count: usize) -> Self {
        let uring = UringOptions::for_reactor();
        let name = "reactor".to_owned();
        Self { count: count.max(1), pin: true, cores_before: 0, cores: Vec::new(), name, uring }
    }
}

/// Handles to running reactors.
#[must_use = "dropping it detaches the reactors"]
pub struct Reactors<T> {
    threads: Vec<JoinHandle<Option<T>>>,
}

/// Starts reactors. `make` is called on each reactor's thread with its index, and the reactor exits
/// when the returned future completes. Returns once all reactors have a ring.
///
/// # Errors
/// A thread or a ring cannot be created. No future has run in that case.
pub fn start<T, M, F>(options: &ReactorOptions, make: M) -> Result<Reactors<T>, UringError>
where
    T: Send + 'static,
    M: Fn(usize, Rt, Uring) -> F + Send + Sync + 'static,
    F: Future<Output = T>,
{
    let before = options.cores_before;
    let cores = if options.pin { cores(before + options.count)? } else { Vec::new() };
    let make = Arc::new(make);
    let (ready_sender, ready) = mpsc::channel();
    let mut threads = Vec::new();
    let mut starts = Vec::new();
    for index in 0..options.count {
        let (make, ready, uring_options) =
            (make.clone(), ready_sender.clone(), options.uring.clone());
        let core = options.cores.get(index).or(cores.get(before + index)).copied();
        let (start, started) = mpsc::channel::<()>();
        starts.push(start);
        let thread = std::thread::Builder::new()
            .name(format!("{}-{}", options.name, before + index))
            .spawn(move || {
                if let Some(core) = core {
                    crate::cores::pin(&[core]);
                }
                let (executor, uring) = match executor(&uring_options) {
                    Ok(made) => made,
                    Err(error) => {
                        let _ = ready.send(Err(error));
                        return None;
                    }
                };
                let _ = ready.send(Ok(()));
                // The channel closes without a message if another reactor failed to start.
                started.recv().ok()?;
                let future = make(index, executor.rt(), uring);
                Some(executor.block_on(future))
            })?;
        threads.push(thread);
    }
    drop(ready_sender);
    for _ in 0..options.count {
        let status = ready.recv();
        status.map_err(|_| io::Error::other("a reactor panicked during startup"))??;
    }
    for start in &starts {
        let _ = start.send(());
    }
    Ok(Reactors { threads })
}

impl<T> Reactors<T> {
    /// Waits for all reactors. A reactor that panicked yields its panic payload.
    pub fn join(self) -> Vec<std::thread::Result<T>> {
        let results = self.threads.into_iter().map(JoinHandle::join);
        results
            .map(|result| result.map(|value| value.expect("a started reactor runs its future")))
            .collect()
    }
}

/// The cores that this process may use, if there are at least `count`.
fn cores(count: usize) -> io::Result<Vec<usize>> {
    let cores = crate::cores::affinity()?;
    if cores.len() < count {
        tracing::info!(
            cores = cores.len(),
            reactors = count,
            "fewer cores than reactors; reactors are not pinned"
        );
        return Ok(Vec::new());
    }
    Ok(cores)
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;
    use crate::mailbox;

    #[test]
    fn messages_wake_sleeping_reactors() {
        let (to_first, at_first) = mailbox::bounded::<u64>(4);
        let (to_second, at_second) = mailbox::unbounded::<u64>();
        let ends = Mutex::new(vec![(to_second, at_first), (to_first, at_second)]);
        let reactors = start(&ReactorOptions::new(2), move |index, _rt, _uring| {
            let (sender, mut receiver) = ends.lock().expect("no panic").remove(0);
            async move {
                let mut last = 0;
                if index == 0 {
                    sender.send(1).await.expect("the other one receives");
                }
                while let Some(number) = receiver.recv().await {
                    last = number;
                    if number == 1000 || sender.send(number + 1).await.is_err() {
                        break;
                    }
                }
                last
            }
        });
        let results = reactors.expect("rings").join();
        let mut last: Vec<u64> = results.into_iter().map(|last| last.expect("no panic")).collect();
        last.sort_unstable();
        assert_eq!(last, [999, 1000]);
    }

    #[test]
    fn reactors_are_pinned_if_there_are_enough_cores() {
        let count = cores(1).expect("affinity").len();
        let pinned =
            start(&ReactorOptions::new(count), |_, _, _| async { cores(1).map(|c| c.len()) });
        for cores in pinned.expect("rings").join() {
            assert_eq!(cores.expect("no panic").expect("affinity"), 1);
        }
        let more =
            start(&ReactorOptions::new(count + 1), |_, _, _| async { cores(1).map(|c| c.len()) });
        for cores in more.expect("rings").join() {
            assert_eq!(cores.expect("no panic").expect("affinity"), count);
        }
    }

    #[test]
    fn pool_threads_do_not_inherit_the_core_of_a_reactor() {
        let all = cores(1).expect("affinity");
        let options = ReactorOptions { cores: vec![all[0]], ..ReactorOptions::new(1) };
        let reactors = start(&options, |_, _, _| async {
            let in_pool = crate::ThreadPool::new("test", 1, 1).run(|| cores(1)).await;
            (cores(1).expect("affinity"), in_pool.expect("runs").expect("affinity"))
        });
        let found = reactors.expect("rings").join().remove(0).expect("no panic");
        assert_eq!(found, (vec![all[0]], all));
    }

    #[test]
    fn pinning_skips_cores_before() {
        let count = cores(1).expect("affinity").len();
        let last = ReactorOptions { cores_before: count - 1, ..ReactorOptions::new(1) };
        let one_too_many = ReactorOptions { cores_before: count, ..ReactorOptions::new(1) };
        for (options, expected) in [(last, 1), (one_too_many, count)] {
            let reactors = start(&options, |_, _, _| async { cores(1).map(|c| c.len()) });
            for cores in reactors.expect("rings").join() {
                assert_eq!(cores.expect("no panic").expect("affinity"), expected);
            }
        }
    }

    #[test]
    fn join_reports_a_reactor_panic() {
        let reactors = start(&ReactorOptions::new(2), |index, rt, _| async move {
            rt.yield_now().await;
            assert_ne!(index, 1, "on purpose");
            index
        });
        let results = reactors.expect("rings").join();
        assert_eq!(*results[0].as_ref().expect("no panic"), 0);
        assert!(results[1].is_err());
    }
}

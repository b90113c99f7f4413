//! On-demand health probe of the backing file system, for status requests.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bb_bfs::BfsFuture;
use bb_runtime::{Instant, Rt};

/// A probe that takes longer than this counts as a problem.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The state of the probe. Only one runs at a time, because a hung probe occupies a thread.
#[derive(Default)]
pub(super) struct BfsProbe {
    /// When the probe in flight started.
    since: Cell<Option<Instant>>,
    /// The error from the last probe, or empty.
    last_error: RefCell<String>,
}

impl BfsProbe {
    /// Describes what is wrong with the backing file system. The result is empty if it is mounted,
    /// belongs to this cluster and responds within a second. Calls `check` unless a probe is still
    /// in flight.
    pub(super) async fn problem(
        self: &Rc<Self>,
        rt: &Rt,
        check: impl FnOnce() -> BfsFuture<()>,
    ) -> String {
        if self.since.get().is_none() {
            self.since.set(Some(rt.now()));
            let (probe, task) = (self.clone(), check());
            let task = rt.spawn(async move {
                let found = task.await.map_or_else(|error| error.to_string(), |()| String::new());
                probe.last_error.replace(found);
                probe.since.set(None);
            });
            // The probe keeps running after the timeout, and no other starts until it finishes.
            let _ = rt.timeout(PROBE_TIMEOUT, task).await;
        }
        self.since.get().map_or_else(
            || self.last_error.borrow().clone(),
            |since| {
                let seconds = rt.now().since(since).as_secs();
                if seconds < PROBE_TIMEOUT.as_secs() {
                    return self.last_error.borrow().clone();
                }
                format!("no reply for {seconds} s")
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use bb_bfs::BfsError;
    use bb_runtime::Executor;
    use bb_runtime::sync::Notify;

    use super::*;

    #[test]
    fn hung_probe_is_reported_and_not_repeated() {
        let executor = Executor::simulated(1);
        let rt = executor.rt();
        executor.block_on(async {
            let probe = Rc::new(BfsProbe::default());
            let gone = || -> BfsFuture<()> {
                Box::pin(async { Err(BfsError::Unavailable("not mounted".to_owned())) })
            };
            let healthy = || -> BfsFuture<()> { Box::pin(async { Ok(()) }) };
            assert_eq!(probe.problem(&rt, healthy).await, "");
            let problem = probe.problem(&rt, gone).await;
            assert!(problem.contains("not mounted"), "{problem}");
            assert_eq!(probe.problem(&rt, healthy).await, "", "it is back");

            let replied = Rc::new(Notify::default());
            let waits = replied.clone();
            let hangs = move || -> BfsFuture<()> {
                Box::pin(async move {
                    waits.notified().await;
                    Ok(())
                })
            };
            assert_eq!(probe.problem(&rt, hangs).await, "no reply for 1 s");
            rt.sleep(Duration::from_secs(4)).await;
            let none = || -> BfsFuture<()> { panic!("a probe is already in flight") };
            assert_eq!(probe.problem(&rt, none).await, "no reply for 5 s");
            replied.notify_all();
            rt.sleep(Duration::from_millis(1)).await;
            assert_eq!(probe.problem(&rt, healthy).await, "");
        });
    }
}

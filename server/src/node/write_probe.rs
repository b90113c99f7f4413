//! Tells status requests whether the backing file system accepts writes.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bb_bfs::{BfsError, BfsFuture};
use bb_runtime::{Instant, Rt};

/// How long a success is trusted. Each probe costs the file system a create and an unlink.
const SUCCESS_LIFETIME: Duration = Duration::from_secs(10);
/// How long a status request waits for a probe. A slow one is no problem, because a busy file
/// system still works, and other probes find one that hangs.
const WAIT: Duration = Duration::from_millis(500);

/// The state of the probe. Only one runs at a time, because a hung probe occupies a thread.
#[derive(Default)]
pub(super) struct WriteProbe {
    is_running: Cell<bool>,
    succeeded_at: Cell<Option<Instant>>,
    /// The error of the last probe that has ended.
    errno: Cell<Option<i32>>,
}

impl WriteProbe {
    /// Describes why the file system refuses writes, if it does. Calls `probe` if that is due.
    pub(super) async fn problem(
        self: &Rc<Self>,
        rt: &Rt,
        probe: impl FnOnce() -> BfsFuture<()>,
    ) -> Option<String> {
        let is_recent = |at: Instant| rt.now().since(at) < SUCCESS_LIFETIME;
        if !self.succeeded_at.get().is_some_and(is_recent) && !self.is_running.replace(true) {
            let task = rt.spawn(self.clone().record(rt.clone(), probe()));
            let _ = rt.timeout(WAIT, task).await;
        }
        self.errno.get().map(|errno| format!("cannot write: {}", BfsError::Errno(errno)))
    }

    async fn record(self: Rc<Self>, rt: Rt, probe: BfsFuture<()>) {
        let result = probe.await;
        self.succeeded_at.set(result.is_ok().then(|| rt.now()));
        // The status reports a missing or foreign file system by itself.
        self.errno.set(match result {
            Err(BfsError::Errno(errno)) => Some(errno),
            _ => None,
        });
        self.is_running.set(false);
    }
}

#[cfg(test)]
mod tests {
    use bb_runtime::Executor;

    use super::*;

    #[test]
    fn success_is_cached_and_a_failure_is_not() {
        let executor = Executor::simulated(1);
        let rt = executor.rt();
        executor.block_on(async {
            let probe = Rc::new(WriteProbe::default());
            let works = || -> BfsFuture<()> { Box::pin(async { Ok(()) }) };
            let fails =
                || -> BfsFuture<()> { Box::pin(async { Err(BfsError::Errno(libc::EROFS)) }) };
            assert_eq!(probe.problem(&rt, works).await, None);
            assert_eq!(probe.problem(&rt, fails).await, None);
            rt.sleep(SUCCESS_LIFETIME).await;
            assert!(probe.problem(&rt, fails).await.unwrap().contains("Read-only"));
            assert_eq!(probe.problem(&rt, works).await, None);

            rt.sleep(SUCCESS_LIFETIME).await;
            let hangs = || -> BfsFuture<()> { Box::pin(std::future::pending()) };
            assert_eq!(probe.problem(&rt, hangs).await, None);
            assert_eq!(probe.problem(&rt, fails).await, None, "one probe runs at a time");
        });
    }
}

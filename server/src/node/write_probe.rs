//! Tells status requests whether the backing file system accepts writes.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bb_bfs::{BfsError, BfsFuture};
use bb_runtime::{Instant, Rt};

/// How long a success is trusted. Each probe costs the file system a create and an unlink.
const SUCCESS_LIFETIME: Duration = Duration::from_secs(10);
/// How long a status request waits for a probe. A slow one is no problem, because a busy file
/// system still works.
const WAIT: Duration = Duration::from_millis(500);
/// Writes hang if the probe is slow, and it or any other call has taken this long. The other probes
/// only read, so they miss a frozen file system.
const HUNG_AFTER: Duration = Duration::from_secs(30);

/// The state of the probe. Only one runs at a time, because a hung probe occupies a thread.
#[derive(Default)]
pub(super) struct WriteProbe {
    running_since: Cell<Option<Instant>>,
    succeeded_at: Cell<Option<Instant>>,
    /// The error of the last probe that has ended.
    errno: Cell<Option<i32>>,
}

impl WriteProbe {
    /// Describes why the file system refuses writes, if it does. Calls `probe` if that is due.
    /// `oldest_call` is the age of the oldest other call on the file system.
    pub(super) async fn problem(
        self: &Rc<Self>,
        rt: &Rt,
        oldest_call: Duration,
        probe: impl FnOnce() -> BfsFuture<()>,
    ) -> Option<String> {
        let is_recent = |at: Instant| rt.now().since(at) < SUCCESS_LIFETIME;
        if !self.succeeded_at.get().is_some_and(is_recent) && self.running_since.get().is_none() {
            self.running_since.set(Some(rt.now()));
            let task = rt.spawn(self.clone().record(rt.clone(), probe()));
            let _ = rt.timeout(WAIT, task).await;
        }
        let probe_age = self.running_since.get().map_or(Duration::ZERO, |at| rt.now().since(at));
        let waited = probe_age.max(oldest_call);
        if probe_age >= WAIT && waited >= HUNG_AFTER {
            return Some(format!("cannot write: no reply for {} s", waited.as_secs()));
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
        self.running_since.set(None);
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
            assert_eq!(probe.problem(&rt, Duration::ZERO, works).await, None);
            assert_eq!(probe.problem(&rt, Duration::ZERO, fails).await, None);
            rt.sleep(SUCCESS_LIFETIME).await;
            assert!(probe.problem(&rt, Duration::ZERO, fails).await.unwrap().contains("Read-only"));
            assert_eq!(probe.problem(&rt, Duration::ZERO, works).await, None);

            rt.sleep(SUCCESS_LIFETIME).await;
            let hangs = || -> BfsFuture<()> { Box::pin(std::future::pending()) };
            assert_eq!(probe.problem(&rt, Duration::ZERO, hangs).await, None);
            assert_eq!(
                probe.problem(&rt, Duration::ZERO, fails).await,
                None,
                "one probe runs at a time"
            );
        });
    }

    #[test]
    fn probe_that_hangs_is_a_problem_once_any_call_is_old() {
        let executor = Executor::simulated(1);
        let rt = executor.rt();
        executor.block_on(async {
            let works = || -> BfsFuture<()> { Box::pin(async { Ok(()) }) };
            let hangs = || -> BfsFuture<()> { Box::pin(std::future::pending()) };
            let busy = Rc::new(WriteProbe::default());
            assert_eq!(busy.problem(&rt, HUNG_AFTER, works).await, None);

            let frozen = Rc::new(WriteProbe::default());
            assert!(frozen.problem(&rt, HUNG_AFTER, hangs).await.is_some());
            assert_eq!(frozen.problem(&rt, Duration::ZERO, hangs).await, None);
            rt.sleep(HUNG_AFTER).await;
            let problem = frozen.problem(&rt, Duration::ZERO, hangs).await;
            assert_eq!(problem.as_deref(), Some("cannot write: no reply for 30 s"));
        });
    }
}

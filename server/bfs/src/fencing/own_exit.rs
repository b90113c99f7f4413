//! Self-fencing: how an isolated process learns that it must exit, and what precedes any exit.

use std::time::Duration;

use bb_mutants::Mutant;
use bb_runtime::Rt;

use crate::process_id::ProcessId;
use crate::{Bfs, BfsFuture};

/// How often a process without a lease looks for its down notice.
const NOTICE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between attempts to get a thread for a step of [`quiesce`].
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// A wait of [`quiesce`] is logged after this time, and then every [`REPORT_INTERVAL`].
const FIRST_REPORT_DELAY: Duration = Duration::from_secs(2);
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// Returns once the backing file system has a down notice for `process`, which is this one.
///
/// A timer could not tell isolation from a lost majority, and would restart all servers then. A
/// notice exists only after a majority has marked the process down.
pub async fn down_notice(rt: &Rt, bfs: &dyn Bfs, process: ProcessId, has_lease: impl Fn() -> bool) {
    loop {
        rt.sleep(NOTICE_INTERVAL).await;
        if !has_lease()
            && bfs.has_down_notice(process).await == Ok(true)
            && !Mutant::KeepLockWhenIsolated.is_active()
        {
            return;
        }
    }
}

/// Retires this process, and waits without a limit until none of its changes can still reach the
/// backing file system. Call it before an exit or a restart, which releases the process's lock.
///
/// The kernel's own wait is not enough. An exit interrupts a killable call whose request is already
/// on the network, and closing a file need not write its cached data back.
pub async fn quiesce(rt: &Rt, bfs: &dyn Bfs) {
    bfs.retire();
    complete(rt, "its calls have returned", || bfs.drain_changes()).await;
    if !Mutant::ExitWithoutFlush.is_active() {
        complete(rt, "its writes have left the page cache", || bfs.flush_writes()).await;
    }
}

async fn complete(rt: &Rt, goal: &str, step: impl Fn() -> BfsFuture<()>) {
    let mut done = std::pin::pin!(async {
        while step().await.is_err() {
            rt.sleep(RETRY_INTERVAL).await;
        }
    });
    let (began, mut delay) = (rt.now(), FIRST_REPORT_DELAY);
    while rt.timeout(delay, done.as_mut()).await.is_err() {
        tracing::warn!(
            seconds = rt.now().since(began).as_secs(),
            "this server keeps its lock on the backing file system until {goal}; repair the \
             mount, or power the host off"
        );
        delay = REPORT_INTERVAL;
    }
}

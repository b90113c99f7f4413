//! Measures how long each job waits for each limit. Waits that overlap count once.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_proto::qos::Throttled;
use bb_runtime::sync::Notify;
use bb_runtime::{Instant, Rt};

/// Beyond this many rows, the further jobs of a user share a row. At twice as many, waits are not
/// counted. All rows fit in a reply.
const JOB_ROWS_MAX: usize = 512;
const STEP: Duration = Duration::from_secs(1);
/// The steps that [`Throttled::recent_percent`] covers.
const RECENT_STEPS: usize = 3;
/// A row outlasts its last wait by several scrapes of the metrics.
const IDLE_MAX: Duration = Duration::from_secs(300);

#[derive(Default)]
struct Row {
    waiters: u32,
    /// The end of the time that `total` covers.
    counted_until: Instant,
    total: Duration,
    /// `total` at the last steps, oldest first.
    earlier_ms: [u64; RECENT_STEPS + 1],
}

impl Row {
    fn advance(&mut self, now: Instant) -> u64 {
        if self.waiters > 0 {
            self.total += now.since(std::mem::replace(&mut self.counted_until, now));
        }
        u64::try_from(self.total.as_millis()).unwrap_or(u64::MAX)
    }
}

pub(crate) struct Waits {
    rt: Rt,
    /// The keys have no times.
    rows: RefCell<BTreeMap<Throttled, Rc<RefCell<Row>>>>,
    begun: Notify,
}

/// Counts a wait until it is dropped.
pub(super) struct Wait<'a>(&'a Rt, Rc<RefCell<Row>>);

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        let mut row = self.1.borrow_mut();
        row.advance(self.0.now());
        row.waiters -= 1;
    }
}

impl Waits {
    pub(super) fn new(rt: Rt) -> Self {
        Self { rt, rows: RefCell::default(), begun: Notify::new() }
    }

    pub(super) fn begin(&self, mut key: Throttled) -> Option<Wait<'_>> {
        let (mut rows, now) = (self.rows.borrow_mut(), self.rt.now());
        if rows.len() >= JOB_ROWS_MAX && !rows.contains_key(&key) {
            key.job.clear();
        }
        if rows.len() >= 2 * JOB_ROWS_MAX && !rows.contains_key(&key) {
            return None;
        }
        let shared = rows.entry(key).or_default();
        let mut row = shared.borrow_mut();
        row.advance(now);
        (row.waiters, row.counted_until) = (row.waiters + 1, now);
        self.begun.notify_all();
        Some(Wait(&self.rt, shared.clone()))
    }

    /// The recent rows. With `only`, those of that user.
    pub fn rows(&self, only: Option<u32>) -> Vec<Throttled> {
        let rows = self.rows.borrow();
        let visible = rows.iter().filter(|(key, _)| only.is_none_or(|uid| uid == key.uid));
        let with_times = visible.map(|(key, row)| {
            let [oldest, .., newest] = row.borrow().earlier_ms;
            let percent = (newest - oldest).div_ceil(10 * RECENT_STEPS as u64).min(100);
            let mut key = key.clone();
            if let Some(uid) = only {
                key.subject.hide_path_from(uid);
            }
            Throttled {
                waited_ms: row.borrow_mut().advance(self.rt.now()),
                recent_percent: percent as u32,
                ..key
            }
        });
        with_times.collect()
    }

    /// Waits for the end of the next step with any rows, and returns the waits of jobs in it.
    pub async fn next_step(&self) -> Vec<Throttled> {
        if self.rows.borrow().is_empty() {
            self.begun.notified().await;
        }
        self.rt.sleep(STEP).await;
        let (now, mut added) = (self.rt.now(), Vec::new());
        self.rows.borrow_mut().retain(|key, row| {
            let mut row = row.borrow_mut();
            let total_ms = row.advance(now);
            let waited_ms = total_ms - row.earlier_ms[RECENT_STEPS];
            row.earlier_ms.rotate_left(1);
            row.earlier_ms[RECENT_STEPS] = total_ms;
            if waited_ms > 0 && !key.job.is_empty() {
                added.push(Throttled { waited_ms, ..key.clone() });
            }
            now.since(row.counted_until) < IDLE_MAX
        });
        added
    }
}

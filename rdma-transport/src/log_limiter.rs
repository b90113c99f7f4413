//! Rate-limited logging of misbehaving peers: at most one line per address and interval.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bb_runtime::{Instant, Rt};

const INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of addresses tracked per interval. Further addresses are not logged, so that a
/// flood cannot exhaust memory.
const ADDRESSES_MAX: usize = 1024;

struct Entry {
    logged: Instant,
    suppressed: u64,
}

/// Rate limiter for warnings about misbehaving peers. Clones share their state. All reactors of a
/// process use one limiter, so that a peer cannot cause one line per reactor.
#[derive(Clone, Default)]
pub struct LogLimiter {
    shared: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    entries: BTreeMap<Arc<str>, Entry>,
    total: u64,
    lines: u64,
}

impl State {
    /// Counts an event from `remote`. If a line is due, returns the number of events suppressed
    /// since the last one.
    fn record(&mut self, now: Instant, remote: &str) -> Option<u64> {
        self.total += 1;
        if self.entries.len() >= ADDRESSES_MAX {
            self.entries.retain(|_, entry| now.since(entry.logged) < INTERVAL);
        }
        let full = self.entries.len() >= ADDRESSES_MAX;
        let suppressed = match self.entries.get_mut(remote) {
            Some(entry) if now.since(entry.logged) < INTERVAL => {
                entry.suppressed += 1;
                return None;
            }
            Some(entry) => {
                entry.logged = now;
                std::mem::take(&mut entry.suppressed)
            }
            None if full => return None,
            None => {
                self.entries.insert(remote.into(), Entry { logged: now, suppressed: 0 });
                0
            }
        };
        self.lines += 1;
        Some(suppressed)
    }
}

impl LogLimiter {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Logs that the connection from `remote` was closed because of `why`.
    pub(crate) fn log_closed(&self, rt: &Rt, remote: &str, why: &dyn fmt::Display) {
        let noted = self.lock().record(rt.now(), remote);
        if let Some(suppressed) = noted {
            tracing::warn!(
                %remote,
                reason = %why,
                suppressed,
                "closed a connection after a handshake or protocol error"
            );
        }
    }

    /// Returns the number of connections closed for misbehaviour and the number of lines logged.
    pub(crate) fn counts(&self) -> (u64, u64) {
        let state = self.lock();
        (state.total, state.lines)
    }
}

//! Notices that tell the user why a call is waiting.
//!
//! Each retry loop reports its [`Cause`] before it retries. [`episodes`] decides which reports
//! become notices, and [`wording`] words them. Nothing here starts a timer or a task, or draws a
//! random number, so notices do not change the schedule of a simulation.

mod episodes;
mod wording;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::ClusterMap;
use bb_pgio::{Obstacle, Primary};
use bb_proto::{DeviceId, NodeId, PartitionId};
use bb_runtime::{Instant, Rt};
use bb_transport::{Address, CallError, Caller};

use crate::error::Error;
use episodes::{Episodes, NOTICE_AFTER};

/// The `tracing` target of warnings that a user must see even if logging is off.
pub const NOTICE_TARGET: &str = "bb_notice";

/// False if the environment variable `BB_NOTICES` turns off the notices on standard error.
pub fn notices_enabled() -> bool {
    let value = std::env::var("BB_NOTICES").unwrap_or_default();
    !["0", "off", "no", "false"].iter().any(|off| value.trim().eq_ignore_ascii_case(off))
}

const NEVER: Instant = Instant::from_nanos(u64::MAX);

/// The start and the deadline of a call.
#[derive(Clone, Copy)]
pub(crate) struct Wait {
    pub began: Instant,
    pub deadline: Instant,
}

impl Wait {
    /// For a request that the application does not wait for. It never causes a notice.
    pub const BACKGROUND: Self = Self { began: NEVER, deadline: NEVER };

    /// A call that starts at `began` and fails after `timeout`.
    pub fn new(began: Instant, timeout: Duration) -> Self {
        Self { began, deadline: began + timeout }
    }

    /// A call that fails at `deadline`, which is `timeout` after its start.
    pub fn until(deadline: Instant, timeout: Duration) -> Self {
        let began = deadline.since(Instant::ZERO + timeout);
        Self { began: Instant::ZERO + began, deadline }
    }

    /// The same deadline, for a request that the application does not wait for.
    pub const fn in_background(self) -> Self {
        Self { began: NEVER, ..self }
    }

    /// Ends the time that [`Self::excluding`] leaves out, because the request has failed.
    pub fn failed_at(self, now: Instant) -> Self {
        if self.began == NEVER { self } else { Self { began: self.began.min(now), ..self } }
    }

    /// Leaves out the time for which the server was asked to hold the request.
    pub fn excluding(self, held: Duration) -> Self {
        Self { began: self.began + held, ..self }
    }
}

/// Why a call has not completed yet.
#[derive(Clone, Copy)]
pub(crate) enum Cause<'a> {
    /// The servers that were asked for the cluster map have not supplied it.
    NoMap,
    /// A request to this server failed, or has no reply yet.
    Server(&'a Address, &'a CallError),
    /// A request to this partition failed, or has no reply yet.
    Partition(PartitionId, &'a CallError),
    /// The devices have no space for a parity group.
    BufferFull,
    /// The cluster map has too few active devices for this many parity blocks.
    TooFewDevices { parity: usize, slice: Option<&'a str> },
    /// Too few of a parity group's devices have replied.
    TooFewReplies,
    /// A step failed with an error that may be transient.
    Failed(&'a Error),
    /// A step must be repeated, for this reason.
    Repeating(&'static str),
    /// The blocks of a read are not where the fragment map says. The read soon gives up.
    BlocksMoved,
    /// A sync or another residency operation makes no progress. It has no time limit.
    Stalled,
    /// The call waits for the limit of a QoS rule. It has no time limit.
    Throttled(&'a bb_proto::qos::Limit),
}

/// The notices of one client.
pub(crate) struct Notices {
    rt: Rt,
    caller: Rc<dyn Caller>,
    episodes: RefCell<Episodes>,
    /// The servers that have failed a request for the map since the last one succeeded.
    unanswered: RefCell<BTreeMap<Address, CallError>>,
    /// The oldest call that waits for the current fetch of the map.
    map_waiter: Cell<Option<Wait>>,
    /// The latest failed request to a device, and its time.
    device_error: RefCell<Option<(DeviceId, CallError, Instant)>>,
}

impl Notices {
    pub fn new(rt: Rt, caller: Rc<dyn Caller>) -> Self {
        Self {
            rt,
            caller,
            episodes: RefCell::default(),
            unanswered: RefCell::default(),
            map_waiter: Cell::default(),
            device_error: RefCell::default(),
        }
    }

    /// Reports why a call is still waiting, and logs a notice if one is due.
    pub fn waiting(&self, map: &ClusterMap, wait: Wait, cause: Cause<'_>) {
        let now = self.rt.now();
        if now.since(wait.began) < NOTICE_AFTER {
            return;
        }
        let left = wait.deadline.since(now);
        let limit = match cause {
            Cause::Stalled | Cause::Throttled(_) => "there is no time limit".to_owned(),
            Cause::BlocksMoved => "will wait a few more seconds".to_owned(),
            // The call is about to return an error instead.
            _ if left.is_zero() => return,
            _ => format!("will wait up to {} s more", left.as_millis().div_ceil(1_000)),
        };
        let (topic, text) = self.describe(map, wait, cause);
        let is_due = self.episodes.borrow_mut().record(topic, wait.began, now);
        if is_due {
            tracing::warn!(target: NOTICE_TARGET, "{text}; {limit}");
        }
    }

    /// Like [`Self::waiting`], for the read or write of a parity group.
    pub fn obstructed(&self, map: &ClusterMap, wait: Wait, obstacle: Obstacle<'_>) {
        match obstacle {
            Obstacle::Device(device, error) => {
                *self.device_error.borrow_mut() = Some((device, error.clone(), self.rt.now()));
                // After any other error, the operation moves on and reports its own cause.
                if (matches!(error, CallError::TimedOut) || error.is_connection_wait())
                    && let Some(address) = address_of_device(map, device)
                {
                    self.waiting(map, wait, Cause::Server(&address, error));
                }
            }
            Obstacle::TooFewReplies => self.waiting(map, wait, Cause::TooFewReplies),
            Obstacle::Partition(partition, error) => {
                self.waiting(map, wait, Cause::Partition(partition, error));
            }
        }
    }

    /// Records that a call waits for the next fetch of the map. A fetch tries the servers one by
    /// one, which can take minutes, so it reports on the call's behalf.
    pub fn awaits_map(&self, wait: Wait) {
        let older = self.map_waiter.get().filter(|other| other.began <= wait.began);
        self.map_waiter.set(older.or(Some(wait)));
    }

    /// Records that a server has not supplied the map.
    pub fn map_request_failed(&self, map: &ClusterMap, address: &Address, error: CallError) {
        let full = error.is_connection_wait().then(|| error.clone());
        self.unanswered.borrow_mut().insert(address.clone(), error);
        if let Some(wait) = self.map_waiter.get() {
            let cause = full.as_ref().map_or(Cause::NoMap, |error| Cause::Server(address, error));
            self.waiting(map, wait, cause);
        }
    }

    /// Records the end of a fetch of the map.
    pub fn map_fetch_ended(&self, is_answered: bool) {
        self.map_waiter.set(None);
        if is_answered {
            self.unanswered.borrow_mut().clear();
        }
    }

    /// Names the causes of a failed first connection, if it timed out before a notice was due.
    pub fn connect_timed_out(&self) {
        if self.episodes.borrow().is_empty() && !self.unanswered.borrow().is_empty() {
            tracing::warn!(target: NOTICE_TARGET, "cannot reach {}", self.unreachable(None));
        }
    }
}

fn address_of_device(map: &ClusterMap, device: DeviceId) -> Option<Address> {
    let node = map.node(NodeId(map.device(device)?.node)).filter(|node| node.is_active())?;
    Some(Address::from(node.address.as_str()))
}

fn address_of_primary(map: &ClusterMap, partition: PartitionId) -> Option<Address> {
    match Primary::of(map, partition) {
        Primary::At { address, .. } => Some(address),
        Primary::Down | Primary::Lost => None,
    }
}

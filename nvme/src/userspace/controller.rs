//! A controller on a reactor: its poll source, its watchdog task and its namespaces.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_runtime::sync::Notify;
use bb_runtime::{BufPool, Demand, PollSource, Rt, SourceId};

use super::device::UserspaceDevice;
use super::driver::{ControllerIdentity, Driver};
use super::operation::Namespace;
use super::queue::Queue;
use crate::device::{BLOCK_BYTES, DeviceError, DeviceInfo};
use crate::health::{HEALTH_INTERVAL, HEALTH_LOG_BYTES};

/// The default command timeout, the same as in Linux.
pub const COMMAND_TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);

/// The longest time between two checks for removal and timeouts.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(1);
pub(crate) const RESET_POLL_INTERVAL: Duration = Duration::from_millis(1);
const CLOSED: &str = "the controller was closed";

/// Why a namespace cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NamespaceError {
    /// The controller has no active namespace with this ID.
    #[error("no such namespace; the controller has {}", list(active))]
    Missing {
        /// The IDs of the active namespaces.
        active: Vec<u32>,
    },
    /// The LBA format is not supported.
    #[error(
        "the namespace has blocks of {block_bytes} bytes with {metadata_bytes} bytes of metadata; \
         use `nvme format` to select 512 or 4096 bytes without metadata"
    )]
    Format {
        /// Data bytes per logical block.
        block_bytes: u32,
        /// Metadata bytes per logical block.
        metadata_bytes: u32,
    },
    /// The namespace cannot hold one block.
    #[error("the namespace is smaller than 4 KiB")]
    TooSmall,
    /// This process has the namespace open.
    #[error("the namespace is already open")]
    AlreadyOpen,
    /// The controller has failed or was closed.
    #[error("{0}")]
    Failed(String),
}

fn list(ids: &[u32]) -> String {
    let ids: Vec<String> = ids.iter().map(u32::to_string).collect();
    if ids.is_empty() { "none".to_owned() } else { ids.join(", ") }
}

/// An attached controller. Cheap to clone. The controller is released when the last clone and the
/// last device are dropped and no command is in flight.
#[derive(Clone)]
pub struct Controller(Rc<Handle>);

/// Separate from [`Shared`], which the poll source and the watchdog keep alive.
struct Handle(Rc<Shared>);

pub(super) struct Shared {
    pub(super) rt: Rt,
    pub(super) identity: ControllerIdentity,
    pub(super) queue: RefCell<Queue>,
    pub(super) pool: BufPool,
    source: Cell<Option<SourceId>>,
    /// Signalled when a reset starts or ends, a retry is scheduled, or the controller is closed.
    changed: Notify,
}

impl Controller {
    /// Starts polling `driver`, which has mapped `pool`, on the reactor of `rt`. A command that
    /// takes longer than `command_timeout` causes a reset.
    pub fn new(
        rt: &Rt,
        pool: &BufPool,
        driver: Box<dyn Driver>,
        command_timeout: Duration,
    ) -> Self {
        let identity = driver.identity();
        let shared = Rc::new(Shared {
            rt: rt.clone(),
            queue: RefCell::new(Queue::new(driver, &identity, pool, command_timeout)),
            identity,
            pool: pool.clone(),
            source: Cell::new(None),
            changed: Notify::new(),
        });
        shared.source.set(Some(rt.add_source(Box::new(Source(shared.clone())))));
        let handle = Rc::new(Handle(shared.clone()));
        let interval = (command_timeout / 4).clamp(RESET_POLL_INTERVAL, CHECK_INTERVAL_MAX);
        drop(rt.spawn(watchdog(shared, Rc::downgrade(&handle), interval)));
        Self(handle)
    }

    pub(super) fn shared(&self) -> &Shared {
        &self.0.0
    }

    /// The controller's Identify data when it was attached.
    pub fn identity(&self) -> &ControllerIdentity {
        &self.shared().identity
    }

    /// Opens a namespace as a device.
    ///
    /// # Errors
    /// [`NamespaceError`].
    pub fn open_namespace(&self, id: u32) -> Result<UserspaceDevice, NamespaceError> {
        let identity = self.identity();
        let mut queue = self.shared().queue.borrow_mut();
        if let Some(why) = &queue.failure {
            return Err(NamespaceError::Failed(why.clone()));
        }
        let namespaces = queue.active_namespaces();
        let Some(found) = namespaces.iter().find(|namespace| namespace.id == id) else {
            let active = namespaces.iter().map(|namespace| namespace.id).collect();
            return Err(NamespaceError::Missing { active });
        };
        let (block_bytes, metadata_bytes) = (found.block_bytes, found.metadata_bytes);
        if ![512, 4096].contains(&block_bytes) || metadata_bytes != 0 {
            return Err(NamespaceError::Format { block_bytes, metadata_bytes });
        }
        let bytes = found.blocks.saturating_mul(block_bytes.into());
        if bytes < BLOCK_BYTES {
            return Err(NamespaceError::TooSmall);
        }
        queue
            .namespaces
            .retain(|namespace| namespace.upgrade().is_some_and(|open| open.alive().is_ok()));
        if queue.namespaces.iter().filter_map(Weak::upgrade).any(|open| open.identity.id == id) {
            return Err(NamespaceError::AlreadyOpen);
        }
        let namespace = Rc::new(Namespace {
            identity: *found,
            info: DeviceInfo {
                name: format!("{}/ns{id}", identity.name),
                capacity_bytes: bytes / BLOCK_BYTES * BLOCK_BYTES,
                volatile_cache: identity.volatile_cache,
                provider: identity.provider,
            },
            stats: RefCell::default(),
            failure: RefCell::default(),
            label: RefCell::default(),
        });
        queue.namespaces.push(Rc::downgrade(&namespace));
        Ok(UserspaceDevice::new(self.clone(), namespace))
    }

    /// Resets the controller, as a command timeout does, and waits for the reset to end.
    ///
    /// # Errors
    /// [`DeviceError::Failed`] if the controller has failed.
    pub async fn reset(&self) -> Result<(), DeviceError> {
        let shared = self.shared();
        shared.queue.borrow_mut().reset("a reset was requested", shared.rt.now());
        shared.changed.notify_all();
        while shared.queue.borrow().is_resetting() {
            shared.changed.notified().await;
        }
        shared.queue.borrow().failure.clone().map_or(Ok(()), |why| Err(DeviceError::Failed(why)))
    }

    /// The number of resets that have succeeded.
    pub fn resets(&self) -> u64 {
        self.shared().queue.borrow().resets
    }

    /// Whether the controller works, and a device or another clone refers to it.
    pub(crate) fn is_in_use(&self) -> bool {
        Rc::strong_count(&self.0) > 1 && self.shared().queue.borrow().failure.is_none()
    }

    /// Releases the controller now, even if devices are open. Their operations fail.
    pub fn close(&self) {
        self.shared().close();
    }
}

impl Shared {
    fn close(&self) {
        self.queue.borrow_mut().close(CLOSED, self.rt.now());
        if let Some(source) = self.source.take() {
            self.rt.remove_source(source);
        }
        self.changed.notify_all();
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        // Otherwise the watchdog closes the controller once the abandoned commands have ended.
        if !self.0.queue.borrow().has_operations() {
            self.0.close();
        }
    }
}

struct Source(Rc<Shared>);

impl PollSource for Source {
    fn poll(&mut self) -> bool {
        let mut queue = self.0.queue.borrow_mut();
        if !queue.needs_polling() {
            return false;
        }
        let next_retry = queue.next_retry();
        let progress = queue.poll(self.0.rt.now());
        if queue.is_resetting() || queue.next_retry() != next_retry {
            self.0.changed.notify_all();
        }
        progress
    }

    fn demand(&self) -> Demand {
        if self.0.queue.borrow().needs_polling() { Demand::Outstanding } else { Demand::Idle }
    }
}

/// Detects timeouts and removal, drives resets and retries, and refreshes the SMART data.
async fn watchdog(shared: Rc<Shared>, handle: Weak<Handle>, interval: Duration) {
    let mut health_due = shared.rt.now();
    loop {
        let now = shared.rt.now();
        let delay = {
            let mut queue = shared.queue.borrow_mut();
            let was_resetting = queue.is_resetting();
            queue.supervise(now);
            if queue.failure.is_some() || (handle.strong_count() == 0 && !queue.has_operations()) {
                break;
            }
            if was_resetting && !queue.is_resetting() {
                shared.changed.notify_all();
            }
            if now >= health_due
                && let Some(buffer) = shared.pool.try_alloc(HEALTH_LOG_BYTES)
            {
                queue.request_health(buffer, now);
                health_due = now + HEALTH_INTERVAL;
            }
            if queue.is_resetting() {
                RESET_POLL_INTERVAL
            } else {
                queue.next_retry().map_or(interval, |due| interval.min(due - now))
            }
        };
        let (timer, changed) = (pin!(shared.rt.sleep(delay)), pin!(shared.changed.notified()));
        futures_util::future::select(timer, changed).await;
    }
    shared.close();
}

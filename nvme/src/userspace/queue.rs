//! A controller's commands, from the software queue to completion, timeout or reset.

use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use std::task::Poll;
use std::time::Duration;

use bb_runtime::{BufMut, BufPool, Instant};

use super::driver::{
    Command, Completion, ControllerFault, ControllerIdentity, Driver, NamespaceInfo, Status, Tag,
    Transfer,
};
use super::label::Label;
use super::operation::{Namespace, Operation};
use super::retry::RetryPolicy;
use crate::health::Health;

/// How often a command is resubmitted after a reset.
pub(super) const RETRIES_MAX: u8 = 3;
const RETRY_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The length of the read that checks a label.
const LABEL_READ_BYTES: u32 = 4096;

enum QueueOwner {
    /// Part of an operation, starting at byte `offset` of the namespace.
    Operation {
        operation: Rc<Operation>,
        offset: u64,
    },
    Health(BufMut),
    /// The read of a first block after a reset.
    Label {
        namespace: Rc<Namespace>,
        buffer: BufMut,
    },
}

struct Request {
    command: Command,
    owner: QueueOwner,
    /// When the request was last queued or submitted.
    since: Instant,
    /// Retries after a reset.
    retries: u8,
    /// Retries after an error status.
    status_retries: u8,
}

impl Request {
    fn end(self, now: Instant) {
        if let QueueOwner::Operation { operation, .. } = self.owner {
            operation.end_command(now);
        }
    }

    const fn is_label_check(&self) -> bool {
        matches!(self.owner, QueueOwner::Label { .. })
    }

    fn has_failed_namespace(&self) -> bool {
        matches!(&self.owner, QueueOwner::Operation { operation, .. }
            if operation.namespace.failure.borrow().is_some())
    }
}

pub(super) struct Queue {
    /// `None` once the controller has failed or is closed. Declared first, so that DMA stops
    /// before the buffers below are freed.
    driver: Option<Box<dyn Driver>>,
    name: String,
    timeout: Duration,
    reset_timeout: Duration,
    retry_policy: RetryPolicy,
    waiting: VecDeque<Request>,
    /// Commands to retry, sorted by their due time. Their operations have not ended, so no flush
    /// needs to cover them, and later commands may overtake them.
    delayed: VecDeque<(Instant, Request)>,
    /// When a retry may be logged again.
    retry_log_due: Instant,
    /// Indexed by tag.
    in_flight: Vec<Option<Request>>,
    free_tags: Vec<Tag>,
    completions: Vec<Completion>,
    reset_started: Option<Instant>,
    health_requested: bool,
    pool: BufPool,
    /// The namespaces whose labels have not been checked since the last reset. All other commands
    /// wait for them.
    unchecked: Vec<Rc<Namespace>>,
    label_requested: bool,
    pub(super) namespaces: Vec<Weak<Namespace>>,
    pub(super) health: Option<Health>,
    pub(super) resets: u64,
    pub(super) failure: Option<String>,
}

impl Queue {
    pub(super) fn new(
        driver: Box<dyn Driver>,
        identity: &ControllerIdentity,
        pool: &BufPool,
        timeout: Duration,
    ) -> Self {
        Self {
            driver: Some(driver),
            name: identity.name.clone(),
            timeout,
            reset_timeout: identity.reset_timeout,
            retry_policy: RetryPolicy {
                requested_delays: identity.retry_delays,
                delay_max: timeout,
            },
            waiting: VecDeque::new(),
            delayed: VecDeque::new(),
            retry_log_due: Instant::default(),
            in_flight: (0..identity.queue_depth).map(|_| None).collect(),
            free_tags: (0..identity.queue_depth).rev().collect(),
            completions: Vec::new(),
            reset_started: None,
            health_requested: false,
            pool: pool.clone(),
            unchecked: Vec::new(),
            label_requested: false,
            namespaces: Vec::new(),
            health: None,
            resets: 0,
            failure: None,
        }
    }

    fn has_commands_in_flight(&self) -> bool {
        self.free_tags.len() < self.in_flight.len()
    }

    /// True if a caller's operation has not ended. A read of the SMART log does not count.
    pub(super) fn has_operations(&self) -> bool {
        let commands = self.waiting.len() + self.in_flight.len() - self.free_tags.len();
        commands + self.delayed.len() > usize::from(self.health_requested)
    }

    pub(super) fn is_resetting(&self) -> bool {
        self.reset_started.is_some()
    }

    /// When [`Queue::supervise`] has the next command to retry.
    pub(super) fn next_retry(&self) -> Option<Instant> {
        self.delayed.front().map(|entry| entry.0)
    }

    pub(super) fn needs_polling(&self) -> bool {
        (!self.waiting.is_empty() || self.has_commands_in_flight()) && !self.is_resetting()
    }

    /// Queues one of an operation's commands for the next poll.
    pub(super) fn push(&mut self, command: Command, operation: Rc<Operation>, offset: u64) {
        let since = operation.started;
        let owner = QueueOwner::Operation { operation, offset };
        self.waiting.push_back(Request { command, owner, since, retries: 0, status_retries: 0 });
    }

    /// Queues a read of the SMART log into `buffer`, unless one is pending.
    pub(super) fn request_health(&mut self, mut buffer: BufMut, now: Instant) {
        if self.driver.is_some() && !std::mem::replace(&mut self.health_requested, true) {
            let command = Command::HealthLog { buffer: buffer.as_mut_ptr() };
            let owner = QueueOwner::Health(buffer);
            self.waiting.push_back(Request {
                command,
                owner,
                since: now,
                retries: 0,
                status_retries: 0,
            });
        }
    }

    /// Submits waiting commands and handles completions. Returns true if there were any.
    pub(super) fn poll(&mut self, now: Instant) -> bool {
        let submitted = self.submit_waiting(now);
        let Some(driver) = &mut self.driver else { return false };
        let mut completions = std::mem::take(&mut self.completions);
        let mut result = driver.poll(&mut completions);
        let progress = submitted || !completions.is_empty();
        for Completion { tag, status } in completions.drain(..) {
            match self.in_flight.get_mut(usize::from(tag)).and_then(Option::take) {
                Some(request) => {
                    self.free_tags.push(tag);
                    self.complete(request, status, now);
                }
                None => {
                    let why = format!("completion for command {tag}, which is not in flight");
                    result = result.and(Err(ControllerFault::NeedsReset(why)));
                }
            }
        }
        self.completions = completions;
        if let Err(fault) = result {
            self.handle(fault, now);
        }
        progress
    }

    pub(super) fn active_namespaces(&self) -> Vec<NamespaceInfo> {
        self.driver.as_ref().map(|driver| driver.identity().namespaces).unwrap_or_default()
    }

    /// After a reset, fails the open namespaces that have changed, and checks the others' labels.
    fn check_namespaces(&mut self, now: Instant) {
        let active = self.active_namespaces();
        // An interrupted check may use an outdated block size.
        self.waiting.retain(|request| !request.is_label_check());
        self.delayed.retain(|(_, request)| !request.is_label_check());
        self.label_requested = false;
        self.unchecked.clear();
        for open in self.namespaces.iter().filter_map(Weak::upgrade) {
            match active.iter().find(|found| found.id == open.identity.id) {
                None => open.fail("the namespace no longer exists"),
                Some(found) if !found.continues(&open.identity) => {
                    open.fail("the namespace now has another UUID, size or block size");
                }
                Some(_) if matches!(*open.label.borrow(), Label::Known(_)) => {
                    self.unchecked.push(open);
                }
                Some(_) => {}
            }
        }
        self.request_label(now);
    }

    /// Queues the next check of a label. If no buffer is free, the next poll tries again.
    fn request_label(&mut self, now: Instant) {
        if let Some(namespace) = self.unchecked.last().filter(|_| !self.label_requested)
            && let Some(mut buffer) = self.pool.try_alloc(LABEL_READ_BYTES as usize)
        {
            let command = Command::Read(Transfer {
                namespace: namespace.identity.id,
                lba: 0,
                blocks: LABEL_READ_BYTES / namespace.identity.block_bytes,
                buffer: buffer.as_mut_ptr(),
                bytes: buffer.len(),
            });
            let owner = QueueOwner::Label { namespace: namespace.clone(), buffer };
            self.label_requested = true;
            self.waiting.push_front(Request {
                command,
                owner,
                since: now,
                retries: 0,
                status_retries: 0,
            });
        }
    }

    fn submit_waiting(&mut self, now: Instant) -> bool {
        self.request_label(now);
        let Some(driver) = &mut self.driver else { return false };
        let mut progress = false;
        while let Some(&tag) = self.free_tags.last()
            && let Some(next) = self
                .waiting
                .iter()
                .position(|request| self.unchecked.is_empty() || request.is_label_check())
            && let Some(mut request) = self.waiting.remove(next)
        {
            if request.has_failed_namespace() {
                request.end(now);
                continue;
            }
            // SAFETY: the tag is free. The request owns the buffer, and leaves `in_flight` only on
            // completion, after a successful reset, or after the driver has been dropped.
            if unsafe { driver.submit(tag, &request.command) }.is_err() {
                self.waiting.push_front(request);
                break;
            }
            if let QueueOwner::Operation { operation, .. } = &request.owner {
                operation.trace_submission();
            }
            request.since = now;
            self.free_tags.pop();
            self.in_flight[usize::from(tag)] = Some(request);
            progress = true;
        }
        progress
    }

    fn complete(&mut self, request: Request, status: Status, now: Instant) {
        if let Some(delay) =
            self.retry_policy.delay(&request.command, status, request.status_retries)
        {
            return self.retry_later(request, status, delay, now);
        }
        match &request.owner {
            QueueOwner::Operation { operation, offset } => operation.apply(status, *offset),
            QueueOwner::Label { namespace, buffer } => {
                if !status.is_success() {
                    namespace.fail(&format!("cannot read the superblock after a reset: {status}"));
                } else if !namespace.label.borrow().admits(buffer) {
                    namespace.fail("the namespace now has the contents of another volume");
                }
                self.unchecked.pop();
                self.label_requested = false;
                self.request_label(now);
            }
            QueueOwner::Health(page) => {
                self.health_requested = false;
                let page = page.first_chunk().filter(|_| status.is_success());
                self.update_health(page.map(Health::from_log_page));
            }
        }
        request.end(now);
    }

    #[cold]
    fn retry_later(&mut self, mut request: Request, status: Status, delay: Duration, now: Instant) {
        if now >= self.retry_log_due && matches!(request.owner, QueueOwner::Operation { .. }) {
            self.retry_log_due = now + RETRY_LOG_INTERVAL;
            tracing::warn!(controller = self.name, %status, ?delay, "retrying a command");
        }
        request.status_retries += 1;
        let due = now + delay;
        let position = self.delayed.partition_point(|entry| entry.0 <= due);
        self.delayed.insert(position, (due, request));
    }

    fn update_health(&mut self, health: Option<Health>) {
        let warning = |health: Option<Health>| health.map_or(0, |health| health.critical_warning);
        if warning(health) & !warning(self.health) != 0 {
            let bits = format!("{:#04x}", warning(health));
            tracing::warn!(controller = self.name, bits, "SMART critical warning");
        }
        self.health = health;
    }

    /// The periodic work: advances a reset, or starts retries and checks for faults and timeouts.
    pub(super) fn supervise(&mut self, now: Instant) {
        if let Some(started) = self.reset_started {
            return self.advance_reset(started, now);
        }
        let due = self.delayed.partition_point(|entry| entry.0 <= now);
        for (_, request) in self.delayed.drain(..due).rev() {
            self.waiting.push_front(Request { since: now, ..request });
        }
        // If the process was stopped for a while, commands look overdue although they completed.
        if self.needs_polling() {
            self.poll(now);
        }
        if self.is_resetting() {
            return;
        }
        let Some(driver) = &mut self.driver else { return };
        if let Err(fault) = driver.check() {
            return self.handle(fault, now);
        }
        // A driver that accepts no commands although it has none in flight is stuck, too.
        let refused = self.waiting.front().filter(|_| !self.has_commands_in_flight());
        let mut requests = self.in_flight.iter().flatten().chain(refused);
        if requests.any(|request| now - request.since >= self.timeout) {
            self.reset(&format!("a command timed out after {:?}", self.timeout), now);
        }
    }

    fn handle(&mut self, fault: ControllerFault, now: Instant) {
        match fault {
            ControllerFault::Removed => self.fail(&fault.to_string(), now),
            ControllerFault::NeedsReset(why) => self.reset(&why, now),
        }
    }

    /// Starts a reset, unless one is in progress.
    pub(super) fn reset(&mut self, why: &str, now: Instant) {
        if self.is_resetting() {
            return;
        }
        // The first waiting request counts as well: it may be one that the driver keeps refusing.
        let mut exhausted = false;
        for request in self.in_flight.iter_mut().flatten().chain(self.waiting.front_mut()) {
            request.retries += 1;
            exhausted |= request.retries > RETRIES_MAX;
        }
        if exhausted {
            return self.fail(&format!("{why}, and {RETRIES_MAX} retries did not help"), now);
        }
        let Some(driver) = &mut self.driver else { return };
        tracing::warn!(controller = self.name, why, "resetting the controller");
        driver.start_reset();
        self.reset_started = Some(now);
    }

    fn advance_reset(&mut self, started: Instant, now: Instant) {
        let Some(driver) = &mut self.driver else { return };
        match driver.poll_reset() {
            Poll::Pending if now - started < self.reset_timeout => {}
            Poll::Pending => {
                self.fail(&format!("the controller reset took over {:?}", self.reset_timeout), now);
            }
            Poll::Ready(Err(ControllerFault::Removed)) => {
                self.handle(ControllerFault::Removed, now);
            }
            Poll::Ready(Err(why)) => self.fail(&format!("the controller reset failed: {why}"), now),
            Poll::Ready(Ok(())) => {
                self.reset_started = None;
                self.resets += 1;
                self.requeue_in_flight();
                self.waiting.iter_mut().for_each(|request| request.since = now);
                self.check_namespaces(now);
                tracing::info!(controller = self.name, took = ?(now - started), "reset complete");
            }
        }
    }

    fn requeue_in_flight(&mut self) {
        for (slot, tag) in self.in_flight.iter_mut().zip(0..) {
            if let Some(request) = slot.take() {
                self.free_tags.push(tag);
                self.waiting.push_front(request);
            }
        }
    }

    fn fail(&mut self, why: &str, now: Instant) {
        self.namespaces.iter().filter_map(Weak::upgrade).for_each(|namespace| namespace.fail(why));
        self.close(why, now);
    }

    /// Releases the controller. All current and later operations fail with `why`.
    pub(super) fn close(&mut self, why: &str, now: Instant) {
        self.driver = None;
        self.reset_started = None;
        self.unchecked.clear();
        self.failure.get_or_insert_with(|| why.to_owned());
        for namespace in self.namespaces.iter().filter_map(Weak::upgrade) {
            namespace.failure.borrow_mut().get_or_insert_with(|| why.to_owned());
        }
        self.requeue_in_flight();
        self.delayed.drain(..).for_each(|(_, request)| request.end(now));
        self.waiting.drain(..).for_each(|request| request.end(now));
    }
}

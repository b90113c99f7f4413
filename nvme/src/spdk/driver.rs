//! Submits commands to an SPDK controller and collects their completions.

use std::cell::{Cell, RefCell};
use std::ffi::{c_int, c_void};
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use bb_runtime::{BufPool, Instant, Rt};

use super::controller::Controller;
use super::ffi;
use super::memory::Registration;
use crate::address::ControllerAddress;
use crate::device::Provider;
use crate::health::HEALTH_LOG_BYTES;
use crate::opener::AttachError;
use crate::userspace::{
    Command, Completion, ControllerFault, ControllerIdentity, Driver, QueueFull,
    RESET_POLL_INTERVAL, RESET_TIMEOUT_MIN, Status, Tag,
};

/// Commands in flight per controller. SPDK holds back what a smaller hardware queue cannot take.
pub(super) const QUEUE_DEPTH: u16 = 256;

const OPCODE_GET_LOG_PAGE: u32 = 0x02;
/// The SMART page, and its length in dwords minus one.
const HEALTH_LOG_DWORD_10: u32 = 0x02 | (127 << 16);
const INVALID_FIELD: Status =
    Status { code_type: 0, code: 0x02, retry_delay: 0, do_not_retry: true };
const INVALID_NAMESPACE: Status =
    Status { code_type: 0, code: 0x0b, retry_delay: 0, do_not_retry: true };
/// The generic status with which SPDK ends the commands of a queue that has lost its connection.
const ABORTED_SQ_DELETION: u8 = 0x08;
/// The type and the information of an asynchronous event.
const EVENT_MASK: u32 = 0xff07;
/// The notice "Namespace Attribute Changed".
const EVENT_NAMESPACES_CHANGED: u32 = 0x0002;
/// A command is sent at most this long after a look for events. A target announces the removal of a
/// namespace, so a write cannot reach a successor unless that is added within this time.
const EVENT_INTERVAL: Duration = Duration::from_micros(500);

/// The state that completion callbacks update.
#[derive(Default)]
struct Inbox {
    completions: RefCell<Vec<Completion>>,
    in_flight: Cell<usize>,
    /// The tag of the command on the admin queue.
    admin_tag: Cell<Option<Tag>>,
    /// A queue has failed. Only a reset clears this.
    broken: Cell<bool>,
    /// The reason for `broken` is that the namespaces must be identified again.
    namespaces_changed: Cell<bool>,
}

/// The callback context for one tag.
struct Slot {
    tag: Tag,
    inbox: Rc<Inbox>,
}

pub(super) struct SpdkDriver {
    /// Declared first: the detach runs callbacks, and must precede the pool's unregistration.
    controller: Controller,
    slots: Vec<Slot>,
    inbox: Rc<Inbox>,
    rt: Rt,
    name: String,
    events_due: Instant,
    _registration: Registration,
}

impl SpdkDriver {
    pub(super) fn new(
        rt: &Rt,
        address: &ControllerAddress,
        controller: Controller,
        registration: Registration,
    ) -> Self {
        let inbox = Rc::<Inbox>::default();
        let context = Rc::as_ptr(&inbox).cast_mut().cast();
        // SAFETY: the controller is attached, and is dropped before the inbox.
        unsafe { ffi::spdk_nvme_ctrlr_register_aer_callback(controller.raw(), event, context) };
        Self {
            controller,
            slots: (0..QUEUE_DEPTH).map(|tag| Slot { tag, inbox: inbox.clone() }).collect(),
            inbox,
            rt: rt.clone(),
            name: address.to_string(),
            events_due: rt.now(),
            _registration: registration,
        }
    }

    /// Creates the I/O queue pair.
    pub(super) async fn start(&mut self) -> Result<(), AttachError> {
        self.wait(|driver| driver.controller.poll_connect(driver.rt.now())).await
    }

    /// Reads a log page into the pool. SPDK ignores a failure to map the pool in the IOMMU, and
    /// some controllers then report success for transfers that never happened.
    pub(super) async fn check_dma(mut self, pool: &BufPool) -> Result<Self, AttachError> {
        const PATTERN: u8 = 0xa5;
        let mut page = pool.alloc(HEALTH_LOG_BYTES).await;
        page.fill(PATTERN);
        let command = Command::HealthLog { buffer: page.as_mut_ptr() };
        // SAFETY: no tag is in flight. The driver is dropped before the page unless it completes.
        let submitted = unsafe { self.submit(0, &command) };
        let mut driver = self;
        let mut completions = Vec::new();
        driver
            .wait(|driver| match (submitted, driver.poll(&mut completions)) {
                (Err(QueueFull), _) => Poll::Ready(Err("cannot submit a command".to_owned())),
                (_, Err(fault)) => Poll::Ready(Err(fault.to_string())),
                _ if completions.is_empty() => Poll::Pending,
                _ => Poll::Ready(Ok(())),
            })
            .await?;
        if page.iter().all(|byte| *byte == PATTERN) {
            return Err(AttachError::Other(format!(
                "the controller cannot write to the buffers ({}); raise the memlock limit with \
                 `ulimit -l unlimited` or LimitMEMLOCK=infinity",
                completions[0].status
            )));
        }
        Ok(driver)
    }

    async fn wait(
        &mut self,
        mut step: impl FnMut(&mut Self) -> Poll<Result<(), String>>,
    ) -> Result<(), AttachError> {
        let deadline = self.rt.now() + RESET_TIMEOUT_MIN;
        while self.rt.now() < deadline {
            if let Poll::Ready(result) = step(self) {
                return result.map_err(AttachError::Other);
            }
            self.rt.sleep(RESET_POLL_INTERVAL).await;
        }
        Err(AttachError::Other(format!("the controller did not respond in {RESET_TIMEOUT_MIN:?}")))
    }

    /// Passes a command to SPDK. Returns its result, or `None` if the namespace is gone.
    ///
    /// # Safety
    /// As for [`Driver::submit`]; `qpair` must be the controller's.
    unsafe fn issue(
        &self,
        qpair: *mut ffi::spdk_nvme_qpair,
        tag: Tag,
        command: &Command,
    ) -> Option<c_int> {
        let slot = std::ptr::from_ref(&self.slots[usize::from(tag)]).cast_mut().cast();
        let ns = |id| self.controller.namespace(id);
        // SAFETY: the caller keeps the buffer allocated, the slots outlive the controller, and SPDK
        // copies the range and the raw command.
        Some(unsafe {
            match *command {
                Command::Read(io) => {
                    let (ns, buffer) = (ns(io.namespace)?, io.buffer.cast());
                    ffi::spdk_nvme_ns_cmd_read(ns, qpair, buffer, io.lba, io.blocks, done, slot, 0)
                }
                Command::Write { transfer: io, fua } => {
                    let (ns, data) = (ns(io.namespace)?, io.buffer.cast());
                    let flags = if fua { ffi::SPDK_NVME_IO_FLAGS_FORCE_UNIT_ACCESS } else { 0 };
                    ffi::spdk_nvme_ns_cmd_write(
                        ns, qpair, data, io.lba, io.blocks, done, slot, flags,
                    )
                }
                Command::Flush { namespace } => {
                    ffi::spdk_nvme_ns_cmd_flush(ns(namespace)?, qpair, done, slot)
                }
                Command::Deallocate { namespace, lba, blocks } => {
                    ffi::spdk_nvme_ns_cmd_dataset_management(
                        ns(namespace)?,
                        qpair,
                        ffi::SPDK_NVME_DSM_ATTR_DEALLOCATE,
                        &ffi::spdk_nvme_dsm_range {
                            attributes: 0,
                            length: blocks,
                            starting_lba: lba,
                        },
                        1,
                        done,
                        slot,
                    )
                }
                // A raw command, because SPDK's own log page call uses a bounce buffer.
                Command::HealthLog { buffer } => ffi::spdk_nvme_ctrlr_cmd_admin_raw(
                    self.controller.raw(),
                    &mut ffi::spdk_nvme_cmd {
                        _opcode_and_flags: OPCODE_GET_LOG_PAGE,
                        nsid: u32::MAX,
                        cdw10: HEALTH_LOG_DWORD_10,
                        ..Default::default()
                    },
                    buffer.cast(),
                    u32::try_from(HEALTH_LOG_BYTES).expect("one sector"),
                    done,
                    slot,
                ),
            }
        })
    }

    /// Sends delayed commands and runs the callbacks of completed ones.
    fn process(&mut self, with_admin: bool) -> Result<(), ControllerFault> {
        // SAFETY: the controller and its queue pair are valid, and used by this thread only.
        let failed = self.controller.qpair().is_none_or(|qpair| unsafe {
            ffi::spdk_nvme_qpair_process_completions(qpair, 0) < 0
                || with_admin
                    && ffi::spdk_nvme_ctrlr_process_admin_completions(self.controller.raw()) < 0
        });
        if failed || self.inbox.broken.get() {
            self.inbox.broken.set(true);
            self.controller.check_status()?;
            let why = if self.inbox.namespaces_changed.get() {
                "its namespaces have changed"
            } else {
                "the connection to the controller was lost"
            };
            return Err(ControllerFault::NeedsReset(why.to_owned()));
        }
        Ok(())
    }
}

impl Inbox {
    fn complete(&self, tag: Tag, status: Status) {
        self.in_flight.set(self.in_flight.get().saturating_sub(1));
        if self.admin_tag.get() == Some(tag) {
            self.admin_tag.set(None);
        }
        self.completions.borrow_mut().push(Completion { tag, status });
    }
}

unsafe extern "C" fn done(slot: *mut c_void, completion: *const ffi::spdk_nvme_cpl) {
    // SAFETY: the context is a slot, which outlives the controller, and SPDK passes a completion.
    let (slot, raw) = unsafe { (&*slot.cast::<Slot>(), (*completion).status_raw) };
    let status = Status::from_raw(raw);
    if (status.code_type, status.code) == (0, ABORTED_SQ_DELETION) {
        // The controller has not ended this command. It stays in flight until the reset retries it.
        slot.inbox.broken.set(true);
    } else {
        slot.inbox.complete(slot.tag, status);
    }
}

unsafe extern "C" fn event(inbox: *mut c_void, completion: *const ffi::spdk_nvme_cpl) {
    // SAFETY: the context is the inbox, which outlives the controller, and SPDK passes a completion.
    let (inbox, result) = unsafe { (&*inbox.cast::<Inbox>(), (*completion).cdw0) };
    if result & EVENT_MASK == EVENT_NAMESPACES_CHANGED {
        inbox.namespaces_changed.set(true);
        inbox.broken.set(true);
    }
}

impl Driver for SpdkDriver {
    fn identity(&self) -> ControllerIdentity {
        ControllerIdentity {
            name: self.name.clone(),
            provider: Provider::Spdk,
            volatile_cache: self.controller.volatile_cache,
            deallocate: self.controller.has_deallocate(),
            transfer_bytes_max: self.controller.transfer_bytes_max(),
            queue_depth: QUEUE_DEPTH,
            retry_delays: self.controller.retry_delays(),
            reset_timeout: self.controller.reset_timeout(),
            namespaces: self.controller.namespace_infos(),
        }
    }

    unsafe fn submit(&mut self, tag: Tag, command: &Command) -> Result<(), QueueFull> {
        if self.rt.cached_now() >= self.events_due {
            self.events_due = self.rt.cached_now() + EVENT_INTERVAL;
            self.process(true).map_err(|_| QueueFull)?;
        }
        let inbox = &self.inbox;
        let qpair = self.controller.qpair().filter(|_| !inbox.broken.get()).ok_or(QueueFull)?;
        inbox.in_flight.set(inbox.in_flight.get() + 1);
        // SAFETY: the caller upholds the contract of `submit`, and the queue pair is the
        // controller's.
        match unsafe { self.issue(qpair, tag, command) }.map(|result| -result) {
            Some(0) if matches!(command, Command::HealthLog { .. }) => {
                inbox.admin_tag.set(Some(tag));
            }
            Some(0) => {}
            Some(errno @ (libc::ENOMEM | libc::ENXIO)) => {
                inbox.in_flight.set(inbox.in_flight.get() - 1);
                inbox.broken.set(inbox.broken.get() || errno == libc::ENXIO);
                return Err(QueueFull);
            }
            Some(_) => inbox.complete(tag, INVALID_FIELD),
            None => inbox.complete(tag, INVALID_NAMESPACE),
        }
        Ok(())
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) -> Result<(), ControllerFault> {
        let result = self.process(self.inbox.admin_tag.get().is_some());
        completions.append(&mut self.inbox.completions.borrow_mut());
        result
    }

    fn check(&mut self) -> Result<(), ControllerFault> {
        let result = self.controller.check_status().and_then(|()| self.process(true));
        self.inbox.broken.set(result.is_err());
        result
    }

    fn start_reset(&mut self) {
        self.inbox.broken.set(true);
        self.controller.start_reset(self.rt.now());
    }

    fn poll_reset(&mut self) -> Poll<Result<(), ControllerFault>> {
        std::task::ready!(self.controller.poll_reset(self.rt.now()))?;
        self.inbox.completions.borrow_mut().clear();
        self.inbox.in_flight.set(0);
        self.inbox.admin_tag.set(None);
        self.inbox.broken.set(false);
        self.inbox.namespaces_changed.set(false);
        Poll::Ready(Ok(()))
    }
}

impl Drop for SpdkDriver {
    fn drop(&mut self) {
        // A read of the SMART log is harmless, and SPDK completes or aborts it.
        let admin = usize::from(self.inbox.admin_tag.get().is_some());
        self.controller.shut_down_on_drop = self.inbox.in_flight.get() == admin
            && !self.inbox.broken.get()
            && self.controller.qpair().is_some();
    }
}

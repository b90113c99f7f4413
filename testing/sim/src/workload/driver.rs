//! Drives the client processes of one simulated host. Each process runs two tasks that issue random
//! operations. If the process is killed, a new one replaces it.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bb_client::{Error, File};
use bb_runtime::Instant;

use super::context::RunContext;
use super::names::NameOwner;
use crate::check::model::Moment;
use crate::scenario::profile::Feature;
use crate::world::{ClientProcess, client_options, pool_bytes};

/// The maximum number of open files per process.
const HANDLES_MAX: usize = 8;
/// Connection attempts for a client with a short timeout.
const ATTEMPTS_MAX: u32 = 10;
/// Tasks per process.
const TASKS: usize = 2;

/// A host that runs one client process at a time.
#[derive(Default)]
pub struct ClientHost {
    /// The current process.
    pub process: RefCell<Option<Rc<ClientProcess>>>,
    /// Set when the host has finished its work.
    pub ended: Cell<bool>,
}

/// An open file.
pub(super) struct OpenHandle {
    pub(super) id: u64,
    pub(super) file: File,
    pub(super) flags: i32,
    /// When the open returned.
    pub(super) opened: Moment,
    /// Reads must see all writes that were durable before this moment.
    pub(super) fresh: Cell<Moment>,
    /// Sizes must reflect all writes that were durable before this moment.
    pub(super) fresh_size: Moment,
}

/// One task of a process.
#[derive(Clone)]
pub(super) struct Worker {
    pub(super) ctx: Rc<RunContext>,
    pub(super) process: Rc<ClientProcess>,
    pub(super) host: usize,
    pub(super) handles: Rc<RefCell<Vec<Rc<OpenHandle>>>>,
    pub(super) appender: Rc<RefCell<Option<Rc<File>>>>,
    /// When this task's current operation started.
    begun: Cell<Instant>,
}

/// Registers the file and directory names that the run uses.
pub fn register_names(ctx: &RunContext, hosts: usize) {
    let files = if ctx.has(Feature::Hot) { 1 } else { 3 };
    for n in 0..files {
        ctx.names.add(&format!("/shared{n}"), NameOwner::Shared);
    }
    for host in 0..hosts {
        for n in 0..files {
            ctx.names.add(&format!("/own{host}.{n}"), NameOwner::Host(host));
        }
    }
    for n in 0..4 {
        ctx.dirs.add(&format!("/dir{n}"), NameOwner::Shared);
    }
}

/// Runs client processes on a host until the run's operations are used up.
pub async fn run_client_host(ctx: Rc<RunContext>, host: Rc<ClientHost>, number: usize) {
    let short_timeout = ctx.world.setup.stays_full();
    let mut refused = 0;
    while ctx.remaining.get() > 0 {
        let mut options = client_options(ctx.rt(), short_timeout);
        options.job = number as u64;
        // The first host writes to all slices.
        let slice = ctx.world.setup.slices.get(number).filter(|_| number > 0);
        options.slice = slice.map(|slice| (*slice).to_owned());
        let memory = pool_bytes(ctx.rt());
        let process = match ctx.world.connect_with(options, memory).await {
            Ok(process) => process,
            Err(_) if short_timeout && refused < ATTEMPTS_MAX => {
                refused += 1;
                continue;
            }
            Err(why) => {
                ctx.violation(format!("a client cannot connect: {why}"));
                break;
            }
        };
        refused = 0;
        process.client.set_coherent(ctx.claimers.include(number));
        ctx.log_event(|| format!("c{} starts on host {number}", process.actor.0));
        *host.process.borrow_mut() = Some(process.clone());
        let worker = Worker {
            ctx: ctx.clone(),
            process: process.clone(),
            host: number,
            handles: Rc::default(),
            appender: Rc::default(),
            begun: Cell::new(ctx.rt().now()),
        };
        let tasks: Vec<_> = (0..TASKS)
            .map(|_| {
                let worker = worker.clone();
                process.rt.spawn(async move { worker.run().await })
            })
            .collect();
        let mut killed = false;
        for task in tasks {
            killed |= task.await.is_err();
        }
        if !killed {
            let ending = worker.clone();
            killed = process.rt.spawn(async move { ending.finish().await }).await.is_err();
        }
        ctx.log_event(|| format!("c{} has exited, killed: {killed}", process.actor.0));
        *host.process.borrow_mut() = None;
        ctx.world.kill_client(&process);
        drop(worker);
        // Kill the tasks that destructors have spawned.
        ctx.world.kill_client(&process);
    }
    host.ended.set(true);
}

/// Remaps a draw to favour fsync and residency operations, for runs with high contention.
const fn hot(drawn: u64) -> u64 {
    const FSYNC: u64 = 63;
    const RESIDENCY: u64 = 88;
    match drawn {
        28..=34 => FSYNC,
        55..=62 | 76..=78 | 85..=87 | 94..=99 => RESIDENCY,
        other => other,
    }
}

impl Worker {
    pub(super) fn draw(&self, bound: u64) -> u64 {
        self.ctx.world.draw(bound)
    }

    pub(super) fn begun(&self) -> Instant {
        self.begun.get()
    }

    /// Records a failed operation, which is a violation unless a fault explains it.
    pub(super) fn failed(&self, what: &'static str, error: &Error, gone: bool) {
        self.ctx.failed(what, self.process.actor, self.begun.get(), error, gone);
    }

    async fn run(&self) {
        while self.ctx.remaining.get() > 0 {
            self.think().await;
            while (1..=self.ctx.held_back.get()).contains(&self.ctx.remaining.get()) {
                self.ctx.rt().sleep(Duration::from_millis(50)).await;
            }
            let left = self.ctx.remaining.get();
            self.ctx.remaining.set(left.saturating_sub(1));
            if left > 0 {
                self.operate().await;
                self.ctx.completed.set(self.ctx.completed.get() + 1);
            }
        }
    }

    /// Sleeps between operations: usually briefly, to form bursts, and sometimes long enough for
    /// background work.
    async fn think(&self) {
        let longest = match self.draw(20) {
            0 => Duration::from_millis(800),
            1..=4 => Duration::from_millis(50),
            _ => Duration::from_micros(200),
        };
        self.ctx.world.sleep_up_to(longest).await;
    }

    async fn operate(&self) {
        self.begun.set(self.ctx.rt().now());
        if self.draw(100) < self.ctx.world.setup.namespace_percent {
            return self.namespace_operation().await;
        }
        let open = self.handles.borrow().len();
        if open == 0 || open < HANDLES_MAX && self.draw(12) == 0 {
            return self.open_random().await;
        }
        let Some(handle) = self.random_handle() else { return };
        let kind = match self.draw(100) {
            drawn if self.ctx.has(Feature::Hot) => hot(drawn),
            drawn => drawn,
        };
        match kind {
            0..=34 => self.write(&handle).await,
            35..=62 => self.read(&handle).await,
            63..=72 => self.fsync(&handle).await,
            73..=78 => self.close_if_unused(handle).await,
            79..=82 => self.truncate(&handle).await,
            83..=87 => self.fstat(&handle).await,
            // Residency operations need read access.
            88..=93 if handle.flags & libc::O_ACCMODE == libc::O_WRONLY => {}
            88..=93 => self.residency(&handle).await,
            94..=95 => self.append().await,
            _ => self.read_external().await,
        }
    }

    /// Closes all open files.
    async fn finish(&self) {
        loop {
            let Some(handle) = self.handles.borrow_mut().pop() else { break };
            self.begun.set(self.ctx.rt().now());
            self.close(handle).await;
        }
        let appender = self.appender.borrow_mut().take();
        drop(appender);
        let tally = &self.ctx.world.tally;
        tally.borrow_mut().reconstructed += self.process.client.reconstructed_blocks();
    }

    fn random_handle(&self) -> Option<Rc<OpenHandle>> {
        let handles = self.handles.borrow();
        let at = self.draw(handles.len().max(1) as u64);
        handles.get(usize::try_from(at).unwrap_or(0)).cloned()
    }

    /// Closes the handle, unless the process's other task is using it.
    async fn close_if_unused(&self, handle: Rc<OpenHandle>) {
        self.handles.borrow_mut().retain(|other| !Rc::ptr_eq(other, &handle));
        self.close(handle).await;
    }
}

//! Submits transfers, and follows and changes them in the queue.

use std::ffi::{CString, c_char, c_int};
use std::mem::MaybeUninit;
use std::sync::{Arc, Mutex};

use bb_hosted::json::transfer::{TransferList, TransferResult};

use crate::boundary::{
    Array, Code, Error, Out, Result, Text, allocate_list, c_string, call, call_into, choice,
    destructors, given, handle, invalid, lock,
};
use crate::dataset::Dataset;
use crate::job::{Caller, JobHandle};
use crate::names::Name;
use crate::qos::{self, Limit};
use crate::server::{Command, Server};
use crate::status::{Report, Status};

/// A timeout from this length on is no limit. It is about 30 years.
const FOREVER_SECONDS: i64 = 1_000_000_000;

/// `ADM_transfer_t`. It keeps the server that has its queue.
#[derive(Clone, Default)]
pub struct Transfer {
    server: Server,
    id: CString,
    pairs: Vec<[CString; 2]>,
    /// A held transfer has no place in the queue, so it makes these moves at its release.
    places: Arc<Mutex<c_int>>,
}

impl Transfer {
    pub fn new(server: &Server, report: &Report) -> Self {
        let pairs = report.pairs().map(|pair| pair.map(c_string)).collect();
        Self { server: server.clone(), id: c_string(report.id()), pairs, places: Arc::default() }
    }

    /// Runs `bbctl transfer`.
    pub fn submit(server: &Server, command: Command<'_>, names: &[Name]) -> Result<Self> {
        let result: TransferResult = command.operands(names.iter().map(Name::to_bytes)).read()?;
        Ok(Self::new(server, &Report(result.transfer)))
    }

    /// A command whose first operand is this transfer.
    pub fn command(&self, subcommand: &'static str) -> Command<'_> {
        self.server.command(subcommand).operands([self.id.as_bytes()])
    }

    pub fn report(&self) -> Result<Report> {
        Ok(Report(self.command("ops show").read::<TransferResult>()?.transfer))
    }

    /// The transfer's state at its end, or after `seconds`.
    pub fn wait(&self, seconds: Option<i64>) -> Result<Report> {
        let command = self.server.launching("ops wait").operands([self.id.as_bytes()]);
        let waited = reports(command.optional("for", seconds.map(|seconds| seconds.to_string())));
        match waited {
            Ok(listed) => listed.into_iter().next().map_or_else(|| self.report(), Ok),
            // The command also fails if the transfer does.
            Err(error) => {
                let report = self.report()?;
                if report.is_pending() && error.code != Code::Timeout {
                    return Err(error);
                }
                Ok(report)
            }
        }
    }

    fn release(&self) -> Result<()> {
        let places = lock(&self.places);
        let command = self.server.launching("ops release");
        let command = command.optional("places", (*places != 0).then(|| places.to_string()));
        command.operands([self.id.as_bytes()]).run()
    }

    fn reorder(&self, places: c_int) -> Result<()> {
        let mut deferred = lock(&self.places);
        match self.command("ops move").operands([places.to_string()]).run() {
            Err(error) if error.code == Code::Busy && self.report()?.is_held() => {
                *deferred = deferred.saturating_add(places);
                Ok(())
            }
            result => result.map_err(too_late),
        }
    }

    pub fn complete(&self) -> Result<()> {
        self.wait(None)?.outcome()
    }
}

/// Runs a command that lists transfers.
pub fn reports(command: Command<'_>) -> Result<Vec<Report>> {
    Ok(command.read::<TransferList>()?.transfers.into_iter().map(Report).collect())
}

/// The calls on pending transfers do not find one that has started or ended.
pub fn too_late(error: Error) -> Error {
    if error.code == Code::Busy { Error { code: Code::NotFound, ..error } } else { error }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Start {
    Queue,
    Hold,
}

/// An array of handles, and its length.
type Counted<'a, T> = (Array<'a, T>, usize);

fn submit(
    caller: &Caller<'_>,
    [sources, targets]: [Counted<'_, Dataset>; 2],
    limits: &[Limit],
    mapping: c_int,
    start: Start,
) -> Result<Transfer> {
    let is_broadcast = choice(mapping, &[false, true, false], "ADM_transfer_mapping_t")?;
    let sources = sources.0.copy(sources.1, "the sources")?;
    let targets = targets.0.copy(targets.1, "the targets")?;
    let datasets: Vec<&Dataset> = match (is_broadcast, sources.len(), targets.len()) {
        (true, 1, 1..) | (_, 0, 0) => sources.iter().chain(&targets).collect(),
        (false, from, to) if from == to => {
            sources.iter().zip(&targets).flat_map(|(source, target)| [source, target]).collect()
        }
        (true, ..) => return Err(invalid("one-to-n needs one source and at least one target")),
        (false, from, to) => {
            return Err(invalid(format!("the mapping pairs {from} sources with {to} targets")));
        }
    };
    let names = datasets.into_iter().map(|it| caller.resolve(it)).collect::<Result<Vec<_>>>()?;
    let command = caller.transfer().flag("pairs", !is_broadcast || names.is_empty());
    let command = command.flag("broadcast", is_broadcast && !names.is_empty());
    let command = qos::with_limits(command, limits);
    if start == Start::Queue {
        match Transfer::submit(caller.server, command.clone(), &names) {
            // scord accepts a missing source, and `bbctl` does not look for that of a held transfer.
            Err(error) if names.iter().any(|name| name.is_missing(&error)) => {}
            result => return result,
        }
    }
    let transfer = Transfer::submit(caller.server, command.flag("hold", true), &names)?;
    if start == Start::Queue {
        transfer.release()?;
    }
    Ok(transfer)
}

/// Stores the handle before the wait, so that the program can examine a failed transfer.
fn submit_into(
    out: Out<'_, Transfer>,
    should_wait: bool,
    submit: impl FnOnce() -> Result<Transfer>,
) -> Code {
    call(|| {
        let out = given(out, "the pointer for the transfer")?.write(std::ptr::null_mut());
        let transfer = submit()?;
        *out = handle(transfer.clone());
        if should_wait { transfer.complete() } else { Ok(()) }
    })
}

/// Defines a call with the arguments of `ADM_transfer_datasets`.
macro_rules! submission {
    ($name:ident, $start:expr $(, $wait:ident)?) => {
        #[unsafe(no_mangle)]
        pub extern "C" fn $name(
            server: Option<&Server>,
            job: Option<&JobHandle>,
            sources: Array<'_, Dataset>,
            sources_len: usize,
            targets: Array<'_, Dataset>,
            targets_len: usize,
            limits: Array<'_, Limit>,
            limits_len: usize,
            mapping: c_int,
            out: Out<'_, Transfer>,
            $($wait: bool,)?
        ) -> Code {
            submit_into(out, false $(|| $wait)?, || {
                let (ends, limits) = (
                    [(sources, sources_len), (targets, targets_len)],
                    limits.copy(limits_len, "the limits")?,
                );
                submit(&Caller::new(server, job)?, ends, &limits, mapping, $start)
            })
        }
    };
}

submission!(ADM_transfer_datasets, Start::Queue, should_wait);
submission!(ADM_transfer_dataset, Start::Queue);
submission!(ADM_transfer_datasets_held, Start::Hold);

#[unsafe(no_mangle)]
pub extern "C" fn ADM_transfer_datasets_1(
    server: Option<&Server>,
    job: Option<&JobHandle>,
    sources: Array<'_, Dataset>,
    sources_len: usize,
    targets: Array<'_, Dataset>,
    targets_len: usize,
    mib_per_second: u64,
    limits_len: usize,
    mapping: c_int,
    out: Out<'_, Transfer>,
    should_wait: bool,
) -> Code {
    submit_into(out, should_wait, || {
        let limit = (limits_len > 0).then(|| Limit::bandwidth(mib_per_second));
        let ends = [(sources, sources_len), (targets, targets_len)];
        submit(&Caller::new(server, job)?, ends, limit.as_slice(), mapping, Start::Queue)
    })
}

/// `ADM_transfer_datasets` of scord-user.h.
#[unsafe(no_mangle)]
pub extern "C" fn ADM_user_transfer_datasets(
    sources: Array<'_, Dataset>,
    sources_len: usize,
    targets: Array<'_, Dataset>,
    targets_len: usize,
    out: Out<'_, Transfer>,
) -> Code {
    submit_into(out, false, || {
        let (server, ends) = (Server::default(), [(sources, sources_len), (targets, targets_len)]);
        submit(&Caller::new(Some(&server), None)?, ends, &[], 0, Start::Queue)
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_transfer_wait(
    transfer: Option<&Transfer>,
    status: Out<'_, Status>,
    timeout: Option<&libc::timespec>,
) -> Code {
    call(|| {
        let status = status.map(|status| status.write(std::ptr::null_mut()));
        let transfer = given(transfer, "the transfer")?;
        let report = match timeout.map_or((0, 0), |it| (it.tv_sec, it.tv_nsec)) {
            (..0, _) | (_, ..0 | 1_000_000_000..) => return Err(invalid("the timeout is invalid")),
            (0, 0) => transfer.report(),
            (FOREVER_SECONDS.., _) => transfer.wait(None),
            (seconds, ns) => transfer.wait(Some(seconds + i64::from(ns > 0))),
        }?;
        if let Some(status) = status {
            *status = report.allocate()?;
        }
        report.outcome()
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_transfer_open(
    server: Option<&Server>,
    id: Text<'_>,
    out: Out<'_, Transfer>,
) -> Code {
    call_into(out, || {
        let (server, id) = (given(server, "the server")?, c_string(id.utf8("the id")?));
        let report = Transfer { server: server.clone(), id, ..Transfer::default() }.report()?;
        Ok(handle(Transfer::new(server, &report)))
    })
}

destructors!(ADM_transfer_destroy: Transfer);

#[unsafe(no_mangle)]
pub extern "C" fn ADM_transfer_get_id(transfer: Option<&Transfer>) -> *const c_char {
    transfer.map_or(std::ptr::null(), |transfer| transfer.id.as_ptr())
}

fn end_of_pair(transfer: Option<&Transfer>, index: usize, end: usize) -> *const c_char {
    transfer.and_then(|it| it.pairs.get(index)).map_or(std::ptr::null(), |pair| pair[end].as_ptr())
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_transfer_get_source(transfer: Option<&Transfer>, at: usize) -> *const c_char {
    end_of_pair(transfer, at, 0)
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_transfer_get_target(transfer: Option<&Transfer>, at: usize) -> *const c_char {
    end_of_pair(transfer, at, 1)
}

/// Runs a call on a transfer. Its id is unique among all jobs.
pub fn on_transfer(
    server: Option<&Server>,
    transfer: Option<&Transfer>,
    body: impl FnOnce(&Transfer) -> Result<()>,
) -> Code {
    call(|| given(server, "the server").and_then(|_| body(given(transfer, "the transfer")?)))
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_get_transfer_priority(
    server: Option<&Server>,
    _job: Option<&JobHandle>,
    transfer: Option<&Transfer>,
    priority: Option<&mut MaybeUninit<c_int>>,
) -> Code {
    on_transfer(server, transfer, |transfer| {
        let priority = given(priority, "the pointer for the priority")?;
        let report = transfer.report()?;
        if report.is_held() || !report.is_pending() {
            let state = if report.is_held() { "is held" } else { "has ended" };
            return Err(Code::NotFound.because(format!("transfer {} {state}", report.id())));
        }
        let position = report.0.position.unwrap_or(0);
        priority.write(position.try_into().unwrap_or(c_int::MAX));
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_set_transfer_priority(
    server: Option<&Server>,
    _job: Option<&JobHandle>,
    transfer: Option<&Transfer>,
    places: c_int,
) -> Code {
    on_transfer(server, transfer, |transfer| transfer.reorder(places))
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_cancel_transfer(
    server: Option<&Server>,
    _job: Option<&JobHandle>,
    transfer: Option<&Transfer>,
) -> Code {
    on_transfer(server, transfer, |transfer| transfer.command("ops cancel").run())
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_release_transfer(
    server: Option<&Server>,
    _job: Option<&JobHandle>,
    transfer: Option<&Transfer>,
) -> Code {
    on_transfer(server, transfer, Transfer::release)
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_get_pending_transfers(
    server: Option<&Server>,
    job: Option<&JobHandle>,
    out: Out<'_, *mut Transfer>,
) -> Code {
    call_into(out, || {
        let server = given(server, "the server")?;
        let listed = reports(server.command("ops list").optional("job", job.map(|job| &job.id)))?;
        let pending = listed.into_iter().filter(Report::is_pending);
        allocate_list(pending.map(|report| Transfer::new(server, &report)).collect())
    })
}

//! Data operations: programs that run in situ on a dataset, or in transit on a transfer.

use std::collections::BTreeMap;
use std::ffi::c_int;
use std::mem::MaybeUninit;
use std::sync::{Arc, Mutex, Weak};

use crate::boundary::{
    Code, Out, Result, Text, call, call_into, create, destructors, given, handle, invalid, lock,
};
use crate::dataset::Dataset;
use crate::job::{Caller, JobHandle};
use crate::names::absolute;
use crate::server::{Command, Server};
use crate::transfer::{Transfer, on_transfer, too_late};

/// `ADM_DATA_OPERATION_MESSAGE_MAX`
const MESSAGE_BYTES: usize = 4_352;

/// The last operation that was defined for each job, which `ADM_connect_data_operation` uses.
static LAST: Mutex<BTreeMap<Option<String>, Weak<Operation>>> = Mutex::new(BTreeMap::new());

/// `ADM_data_operation_t`
type Handle = Arc<Operation>;

#[derive(Default)]
pub struct Operation {
    program: Mutex<Program>,
    /// The transfers that have run it since it was last finalized.
    runs: Mutex<Vec<Transfer>>,
}

#[derive(Clone, Default)]
struct Program {
    words: Vec<Vec<u8>>,
    suffix: Option<Vec<u8>>,
    stripped_suffix: Option<Vec<u8>>,
    timeout_seconds: u32,
}

/// `ADM_data_operation_status_t`
#[repr(C)]
pub struct Outcome {
    error: Code,
    succeeded: u32,
    failed: u32,
    message: [u8; MESSAGE_BYTES],
}

impl Operation {
    /// Adds the program to `command` as the option `place`.
    fn add_to<'a>(
        &self,
        command: Command<'a>,
        place: &'static str,
        should_stream: c_int,
    ) -> Result<Command<'a>> {
        let Program { mut words, suffix, stripped_suffix, timeout_seconds } =
            lock(&self.program).clone();
        let has = |words: &[Vec<u8>], part: &str| {
            words.iter().any(|word| word.windows(part.len()).any(|it| it == part.as_bytes()))
        };
        let names_input = has(&words, "{input}") || has(&words, "{dataset}");
        if words.is_empty() {
            return Err(invalid("the operation has no program"));
        } else if should_stream != 0 && names_input {
            return Err(invalid("a streaming operation cannot have {input} or {dataset}"));
        } else if should_stream == 0 && !names_input {
            let output = (!has(&words, "{output}")).then_some("{output}");
            words.extend(["{input}"].into_iter().chain(output).map(Vec::from));
        }
        let line = shlex::bytes::try_join(words.iter().map(Vec::as_slice));
        let timeout = (timeout_seconds > 0).then(|| format!("{timeout_seconds}s"));
        let command = command.option(place, line.map_err(|why| invalid(why.to_string()))?);
        let command = command.optional("suffix", suffix).optional("strip-suffix", stripped_suffix);
        Ok(command.optional("operation-timeout", timeout))
    }

    fn start(
        &self,
        caller: &Caller<'_>,
        [input, output]: [Option<&Dataset>; 2],
        should_stream: c_int,
    ) -> Result<Transfer> {
        let names = [
            caller.resolve(given(input, "the input")?)?,
            caller.resolve(given(output, "the output")?)?,
        ];
        let command = self.add_to(caller.transfer(), "in-situ", should_stream)?;
        let transfer = Transfer::submit(caller.server, command, &names)?;
        lock(&self.runs).push(transfer.clone());
        Ok(transfer)
    }

    /// Waits for all runs, and returns their results. A run whose result is unknown stays.
    fn finalize(&self) -> Result<Vec<Result<()>>> {
        let runs = std::mem::take(&mut *lock(&self.runs));
        let wait = |run: &Transfer| match run.report() {
            Ok(report) if report.is_held() => {
                Err(invalid(format!("transfer {} is held; release it first", report.id())))
            }
            Ok(report) if report.is_pending() => run.wait(None).map(|report| report.outcome()),
            Ok(report) => Ok(report.outcome()),
            // The queue has dropped the result, so a later call would not find it either.
            Err(error) if error.code == Code::NotFound => Ok(Err(error)),
            Err(error) => Err(error),
        };
        let results = runs.iter().map(wait).collect::<Result<Vec<_>>>();
        results.inspect_err(|_| lock(&self.runs).extend(runs))
    }
}

fn change(operation: Option<&Handle>, change: impl FnOnce(&mut Program) -> Result<()>) -> Code {
    call(|| change(&mut lock(&given(operation, "the operation")?.program)))
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_data_operation_create() -> Option<Box<Handle>> {
    create(|| Ok(Handle::default()))
}

destructors!(ADM_data_operation_destroy: Handle);

#[unsafe(no_mangle)]
pub extern "C" fn ADM_data_operation_add_argument(op: Option<&Handle>, word: Text<'_>) -> Code {
    change(op, |program| {
        given(word.optional(), "the argument").map(|it| program.words.push(it.into()))
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_data_operation_clear_arguments(op: Option<&Handle>) -> Code {
    change(op, |program| {
        program.words.truncate(1);
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_data_operation_set_suffixes(
    op: Option<&Handle>,
    stripped: Text<'_>,
    added: Text<'_>,
) -> Code {
    change(op, |program| {
        let owned = |text: Text<'_>| text.optional().filter(|it| !it.is_empty()).map(Vec::from);
        (program.stripped_suffix, program.suffix) = (owned(stripped), owned(added));
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_data_operation_set_timeout(op: Option<&Handle>, seconds: u32) -> Code {
    change(op, |program| {
        program.timeout_seconds = seconds;
        Ok(())
    })
}

// The headers declare three calls with `...`, which has neither a count nor a terminator and is never
// read. On Linux for x86-64 and aarch64, a variadic call passes its fixed arguments as any other does.

#[unsafe(no_mangle)]
pub extern "C" fn ADM_define_data_operation(
    server: Option<&Server>,
    job: Option<&JobHandle>,
    path: Text<'_>,
    out: Out<'_, Handle>,
) -> Code {
    call_into(out, || {
        let (caller, path) = (Caller::new(server, job)?, path.bytes("the path")?);
        let operation = Handle::default();
        let path = if path.contains(&b'/') { absolute(path)? } else { path.to_vec() };
        lock(&operation.program).words.push(path);
        let mut last = lock(&LAST);
        last.retain(|_, operation| operation.strong_count() > 0);
        last.insert(caller.job_id, Arc::downgrade(&operation));
        Ok(handle(operation))
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_connect_data_operation(
    server: Option<&Server>,
    job: Option<&JobHandle>,
    input: Option<&Dataset>,
    output: Option<&Dataset>,
    should_stream: c_int,
) -> Code {
    call(|| {
        let caller = Caller::new(server, job)?;
        given(input.and(output), "the input or the output")?;
        let last = lock(&LAST).get(&caller.job_id).and_then(Weak::upgrade);
        let none = || Code::NotFound.because("no data operation is defined for the job");
        last.ok_or_else(none)?.start(&caller, [input, output], should_stream).map(drop)
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_start_data_operation(
    server: Option<&Server>,
    job: Option<&JobHandle>,
    op: Option<&Handle>,
    input: Option<&Dataset>,
    output: Option<&Dataset>,
    should_stream: c_int,
    out: Out<'_, Transfer>,
) -> Code {
    call_into(out, || {
        let (caller, op) = (Caller::new(server, job)?, given(op, "the operation")?);
        op.start(&caller, [input, output], should_stream).map(handle)
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_link_transfer_to_data_operation(
    server: Option<&Server>,
    _job: Option<&JobHandle>,
    op: Option<&Handle>,
    transfer: Option<&Transfer>,
    should_stream: c_int,
) -> Code {
    on_transfer(server, transfer, |transfer| {
        let op = given(op, "the operation")?;
        let command = op.add_to(transfer.command("ops link"), "in-transit", should_stream)?;
        command.run().map_err(too_late)?;
        lock(&op.runs).push(transfer.clone());
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_finalize_data_operation(
    server: Option<&Server>,
    _job: Option<&JobHandle>,
    op: Option<&Handle>,
    status: Option<&mut MaybeUninit<Outcome>>,
) -> Code {
    call(|| {
        let mut outcome =
            Outcome { error: Code::Success, succeeded: 0, failed: 0, message: [0; MESSAGE_BYTES] };
        let results =
            given(server, "the server").and_then(|_| given(op, "the operation")?.finalize());
        for result in results.iter().flatten() {
            *if result.is_ok() { &mut outcome.succeeded } else { &mut outcome.failed } += 1;
        }
        let result: Result<()> = results.and_then(|results| results.into_iter().collect());
        if let Err(error) = &result {
            let len = error.message.floor_char_boundary(MESSAGE_BYTES - 1);
            outcome.message[..len].copy_from_slice(&error.message.as_bytes()[..len]);
            outcome.error = error.code;
        }
        if let Some(status) = status {
            status.write(outcome);
        }
        result
    })
}

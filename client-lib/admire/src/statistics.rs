//! `ADM_get_statistics`

use std::ffi::c_char;

use bb_hosted::json::job::{JobResult, JobStatistics};
use serde_json::json;

use crate::boundary::{Code, Out, Result, Text, allocate_with_text, call_into};
use crate::job::{Caller, JobHandle};
use crate::server::{Server, decode};

/// `ADM_job_stats_t`
#[repr(C)]
pub struct Statistics {
    read_bytes: u64,
    written_bytes: u64,
    json: *const c_char,
}

/// The figures of a job that exists, but of which the servers know no I/O.
fn empty(job: &str, step: Option<&str>, warning: String) -> JobResult {
    let job_statistics = JobStatistics {
        job_id: job.to_owned(),
        job_step: step.map(str::to_owned),
        runtime: "0s".to_owned(),
        partial: true,
        warnings: vec![warning],
        ..JobStatistics::default()
    };
    JobResult { job_statistics }
}

fn fetch(caller: &Caller<'_>, step: Option<&str>) -> Result<*mut Statistics> {
    let job = caller.required_job()?;
    let command = caller.server.command("job stats").optional("step", step);
    // The program gets the whole line, with the keys that a later `bbctl` may add.
    let object = match command.operands([job]).last_line() {
        Err(error) if error.code == Code::NotFound && caller.is_registered() => {
            json!(empty(job, step, error.message))
        }
        result => result?,
    };
    let bytes = decode::<JobResult>(&object)?.job_statistics.bytes;
    allocate_with_text(object.to_string().as_bytes(), |json| Statistics {
        read_bytes: bytes.read,
        written_bytes: bytes.written,
        json,
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_get_statistics(
    server: Option<&Server>,
    job: Option<&JobHandle>,
    out: Out<'_, Statistics>,
) -> Code {
    call_into(out, || fetch(&Caller::new(server, job)?, None))
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_get_step_statistics(
    server: Option<&Server>,
    job: Option<&JobHandle>,
    step: Text<'_>,
    out: Out<'_, Statistics>,
) -> Code {
    call_into(out, || fetch(&Caller::new(server, job)?, Some(step.utf8("the step")?)))
}

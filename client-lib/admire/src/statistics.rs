//! `ADM_get_statistics`

use std::ffi::c_char;

use serde_json::{Value, json};

use crate::boundary::{Code, Out, Result, Text, allocate_with_text, call_into};
use crate::job::{Caller, JobHandle};
use crate::server::Server;

/// `ADM_job_stats_t`
#[repr(C)]
pub struct Statistics {
    read_bytes: u64,
    written_bytes: u64,
    json: *const c_char,
}

/// The figures of a job that exists, but of which the servers know no I/O.
fn empty(job: &str, step: Option<&str>, warning: &str) -> Value {
    json!({ "job_statistics": {
        "job_id": job, "job_step": step, "runtime": "0s",
        "number_of_operations": { "metadata": [], "data": [] },
        "bytes": { "read": 0, "written": 0 },
        "steps": [], "throttled": [], "partial": true, "warnings": [warning],
    }})
}

fn fetch(caller: &Caller<'_>, step: Option<&str>) -> Result<*mut Statistics> {
    let job = caller.required_job()?;
    let command = caller.server.command("job stats").optional("step", step);
    let object = match command.operands([job]).run() {
        Err(error) if error.code == Code::NotFound && caller.is_registered() => {
            empty(job, step, &error.message)
        }
        result => result?,
    };
    let bytes = |key: &str| object["job_statistics"]["bytes"][key].as_u64().unwrap_or(0);
    allocate_with_text(object.to_string().as_bytes(), |json| Statistics {
        read_bytes: bytes("read"),
        written_bytes: bytes("written"),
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

//! `bbctl job`: the I/O of a batch job.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use bb_client::{BatchJob, Observer};
use bb_health::rates::hit_percent;
use bb_health::table::{Table, left, right};
use bb_hosted::json::job::{
    Bytes, JobResult, JobStatistics, OperationCount, Operations, Sources, StepStatistics,
};
use bb_proto::accounting::{AccountingQuery, Call, MERGED_STEPS, Row, Usage, sum_rows};
use bb_proto::qos::Throttled;
use bb_runtime::Rt;
use bb_staging::values::parse_job;
use clap::{Args, Subcommand};
use serde_json::json;

use crate::admin::qos::show::{label, wait_object};
use crate::admin::{first_reply, observe_as};
use crate::connection::{Connection, ConnectionArgs};
use crate::error::CommandError;
use crate::output::{bytes, line};
use crate::usage::{ClusterUsage, REPORT_DELAY, TIMEOUT};
use crate::{FAILED, report};

const STEPS: Table<9> = Table([
    left("step", 6),
    right("uid", 7),
    right("runtime", 7),
    right("read", 11),
    right("hit%", 4),
    right("written", 11),
    right("reads", 9),
    right("writes", 9),
    right("metadata", 8),
]);
const CALLS: Table<2> = Table([left("operation", 9), right("count", 13)]);

/// How long the command waits for partitions that are changing their primary.
const FAILOVER_WAIT: Duration = Duration::from_secs(15);

/// Slurm's name for the part of a job that runs outside its steps.
const BATCH_STEP: &str = "batch";

/// `job`
#[derive(Args, Debug)]
pub struct Job {
    /// What to do.
    #[command(subcommand)]
    pub command: JobCommand,
}

/// Commands of `bbctl job`.
#[derive(Subcommand, Debug)]
pub enum JobCommand {
    /// Show the bytes and operations of a running or recent job.
    ///
    /// The figures cover the mount, the preload library and the tools. They cover the C API if
    /// IM_CLIENT_JOB_TRACKING_ENABLED is 1. With munge, you see only your own jobs, unless you are
    /// an administrator.
    ///
    /// The exit status is 1 if no I/O of the job is known. Partial figures cause only a warning.
    Stats(Stats),
}

/// `job stats`
#[derive(Args, Debug)]
pub struct Stats {
    /// The job's id, as in SLURM_JOB_ID or PBS_JOBID
    #[arg(value_name = "JOB", value_parser = parse_job)]
    job: String,
    /// Show only this step; "batch" is the I/O outside all steps
    #[arg(long, value_name = "N", value_parser = parse_step)]
    step: Option<Step>,
    /// Show only the I/O of this user
    #[arg(long, value_name = "UID")]
    uid: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Step(Option<u32>);

impl Step {
    fn name(self) -> String {
        match self.0 {
            None => BATCH_STEP.to_owned(),
            Some(MERGED_STEPS) => "merged".to_owned(),
            Some(number) => number.to_string(),
        }
    }
}

fn parse_step(text: &str) -> Result<Step, &'static str> {
    match text {
        BATCH_STEP => Ok(Step(None)),
        _ => text.parse().map(|n| Step(Some(n))).map_err(|_| "expected a number or \"batch\""),
    }
}

/// Runs the command.
pub fn run(connection: &ConnectionArgs, job: &Job) -> ExitCode {
    let JobCommand::Stats(what) = &job.command;
    observe_as("bbctl", connection, async |rt, observer, connection| {
        stats(rt, observer, connection, what).await
    })
}

async fn stats(rt: &Rt, observer: &Observer, connection: &Connection, what: &Stats) -> u8 {
    let map = first_reply(rt, observer, connection, async || observer.map(TIMEOUT).await).await;
    let Some(map) = map else { return FAILED };
    // A job script expects the figures to include its previous command.
    if BatchJob::of_this_process().is_some_and(|own| own.id == what.job) {
        rt.sleep(REPORT_DELAY).await;
    }
    let query = AccountingQuery { job: Some(what.job.clone()), ..AccountingQuery::default() };
    let deadline = rt.now() + FAILOVER_WAIT.min(Duration::from_secs(connection.timeout));
    let (usage, lacks_partitions) = loop {
        let usage =
            ClusterUsage::fetch(observer, &map, &query).await.without_needless_failures(&map);
        let is_replicated = usage.replies().any(|(_, reply)| reply.uptime_ms == u64::MAX);
        let lacks_partitions = is_replicated && !usage.has_all_partitions(&map);
        if !lacks_partitions || rt.now() >= deadline {
            break (usage, lacks_partitions);
        }
        rt.sleep(Duration::from_millis(250)).await;
    };
    let mut waits =
        Throttled::sum(usage.replies().flat_map(|(_, reply)| reply.throttled.clone()).collect());
    waits.retain(|wait| what.step.is_none() && what.uid.is_none_or(|uid| uid == wait.uid));
    let mut rows = sum_rows(usage.rows().map(|(_, row)| row.clone()));
    let has_merged = rows.iter().any(|row| row.account.step == Some(MERGED_STEPS));
    rows.retain(|Row { account, .. }| {
        what.step.is_none_or(|step| step.0 == account.step)
            && what.uid.is_none_or(|uid| uid == account.uid)
    });
    let mut total = Usage::default();
    rows.iter().for_each(|row| total.add(&row.usage));
    let users: BTreeSet<u32> = rows.iter().map(|row| row.account.uid).collect();
    let mut warnings = usage.gaps(total.first_age_ms, |uid| users.contains(&uid));
    if has_merged && what.step.is_some() {
        warnings.push(
            "the figures may be partial: a full table has merged steps of this job".to_owned(),
        );
    }
    if lacks_partitions {
        warnings.push("the figures are partial: some partitions have no primary".to_owned());
    }
    warnings.iter().for_each(report::warning);
    if rows.is_empty() {
        report::error(CommandError::new(libc::ENOENT, unknown(what, usage.is_restricted())));
        return FAILED;
    }
    let output = if connection.json {
        format!("{}\n", json!(object(what, &total, &rows, &waits, &warnings)))
    } else {
        text(what, &total, &rows, &waits)
    };
    if std::io::stdout().write_all(output.as_bytes()).is_ok() { 0 } else { FAILED }
}

fn subject(what: &Stats) -> String {
    let step = what.step.map(|step| format!(", step {}", step.name())).unwrap_or_default();
    format!("job {}{step}", line(&what.job))
}

fn unknown(what: &Stats, is_restricted: bool) -> String {
    let scope = if is_restricted { " among your jobs" } else { "" };
    format!(
        "no I/O is known for {}{scope}; servers forget a job after job-retention, and the C API \
         needs IM_CLIENT_JOB_TRACKING_ENABLED=1",
        subject(what)
    )
}

/// The time from the first call to the last.
fn runtime(usage: &Usage) -> String {
    format!("{}s", usage.first_age_ms.saturating_sub(usage.last_age_ms).saturating_add(500) / 1_000)
}

fn operations(usage: &Usage) -> Operations {
    let counts = |is_metadata| {
        let calls = Call::ALL.iter().filter(|call| call.is_metadata() == is_metadata);
        let count = |call: &Call| OperationCount {
            name: call.name().to_owned(),
            ops: usage.count(*call).to_string(),
        };
        calls.map(count).collect()
    };
    Operations { metadata: counts(true), data: counts(false) }
}

const fn transferred(usage: &Usage) -> Bytes {
    Bytes { read: usage.read_bytes, written: usage.written_bytes }
}

const fn sources(usage: &Usage) -> Sources {
    Sources { buffer: usage.hit_bytes, backing: usage.miss_bytes }
}

fn object(
    what: &Stats,
    total: &Usage,
    rows: &[Row],
    waits: &[Throttled],
    warnings: &[String],
) -> JobResult {
    let step = |row: &Row| StepStatistics {
        uid: row.account.uid,
        job_step: Step(row.account.step).name(),
        runtime: runtime(&row.usage),
        number_of_operations: operations(&row.usage),
        bytes: transferred(&row.usage),
        read_from: sources(&row.usage),
    };
    let job_statistics = JobStatistics {
        job_id: what.job.clone(),
        job_step: what.step.map(Step::name),
        runtime: runtime(total),
        number_of_operations: operations(total),
        bytes: transferred(total),
        read_from: sources(total),
        steps: rows.iter().map(step).collect(),
        throttled: waits.iter().map(wait_object).collect(),
        partial: !warnings.is_empty(),
        warnings: warnings.to_vec(),
    };
    JobResult { job_statistics }
}

fn text(what: &Stats, total: &Usage, rows: &[Row], waits: &[Throttled]) -> String {
    let row = |step: &str, uid: &str, usage: &Usage| {
        let (read, written) = (bytes(usage.read_bytes), bytes(usage.written_bytes));
        let (reads, writes) = (usage.count(Call::Read), usage.count(Call::Write));
        let metadata = usage.metadata_calls();
        let hits = hit_percent(usage.hit_bytes as f64, usage.miss_bytes as f64);
        let hits = hits.map_or_else(|| "-".to_owned(), |percent| format!("{percent:.0}"));
        STEPS.row([
            &step,
            &uid,
            &runtime(usage),
            &read,
            &hits,
            &written,
            &reads,
            &writes,
            &metadata,
        ])
    };
    let mut lines = vec![subject(what), String::new(), STEPS.heading()];
    for Row { account, usage } in rows {
        lines.push(row(&Step(account.step).name(), &account.uid.to_string(), usage));
    }
    if rows.len() > 1 {
        lines.push(row("all", "", total));
    }
    if total.hit_bytes > 0 || total.miss_bytes > 0 {
        lines.push(String::new());
        lines.push(format!(
            "read {} from the buffer and {} from the backing file system",
            bytes(total.hit_bytes),
            bytes(total.miss_bytes)
        ));
    }
    lines.extend(waits.first().map(|_| String::new()));
    for wait in waits {
        let (seconds, class) = (wait.waited_ms as f64 / 1e3, wait.class().name());
        let rule = label(&wait.subject);
        lines.push(format!(
            "throttled for {seconds:.1}s by the limit on {class} of the rule for {rule}"
        ));
    }
    lines.extend([String::new(), CALLS.heading()]);
    for call in Call::ALL.iter().filter(|call| total.count(**call) > 0) {
        lines.push(CALLS.row([&call.name(), &total.count(*call)]));
    }
    lines.join("\n") + "\n"
}

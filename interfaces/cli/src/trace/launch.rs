//! Runs a program under the tracer and the layers, and waits until its trace is complete.

use std::ffi::{OsStr, OsString};
use std::fs::{DirBuilder, File};
use std::io::{BufRead, BufReader, Lines, Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, ExitCode, Stdio};

use bb_hosted::preloading::{self, LAYERS_ONLY, LIBRARY, TRACER};
use bb_icf::{Flavor, Icf, Run, VARIABLE};
use bb_instances::programs::find_library;
use bb_instances::{directory, process};
use bb_proto::bb_conf::{FILE_BYTES_MAX, decode};
use bb_staging::error::{cannot, invalid};
use bb_staging::text::shown;
use bb_trace_tools::collect::{Outcome, announcement, host_name};
use bb_trace_tools::sink::Address;
use serde_json::json;

use super::arguments::Launch;
use super::program::Program;
use super::{Result, proxies};
use crate::connection::ConnectionArgs;
use crate::output::{self, counted};
use crate::report;
use crate::run::{NOT_PREPARED, not_started, sanitizer_options};

/// Replaces /dev/shm as the place of the spools.
const SPOOL_VARIABLE: &str = "BB_TRACE_SPOOL";
/// The tracer builds a spool's path in a small buffer.
const SPOOL_PATH_BYTES_MAX: usize = 400;
/// The probes of a run without an icf file.
const DEFAULT_PROBES: [&str; 4] = ["diskstats", "netstats", "meminfo", "cpustat"];
/// Open MPI passes on only the variables in this list.
const OMPI_VARIABLES: &str = "OMPI_MCA_mca_base_env_list";
/// The variables by which the launchers of one job step know each other.
const STEP_VARIABLES: [&str; 4] =
    ["SLURM_JOB_ID", "SLURM_STEP_ID", "PMIX_NAMESPACE", "OMPI_MCA_ess_base_jobid"];

fn read_icf(path: &Path) -> Result<String> {
    let mut bytes = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    read.map_err(cannot("read", path))?;
    decode(&bytes).map_err(|why| invalid(format!("{}: {why}", shown(path))))
}

/// The command line as directives.
fn directives(launch: &Launch, icf: &Icf) -> String {
    let defaults = DEFAULT_PROBES.into_iter().filter(|_| launch.icf.is_none());
    let probes = defaults.chain(launch.probe.iter().map(String::as_str));
    let probes = probes.filter(|name| icf.probes.iter().all(|it| it.probe.name() != *name));
    let mut all: Vec<String> = probes.map(|name| format!("{name}.interval=500")).collect();
    all.extend(launch.detail.map(|level| format!("trc.detail={level}")));
    all.extend(launch.from_mpi_init.then(|| "mpi.delay=true".to_owned()));
    all.join(" ")
}

fn describe(launch: &Launch) -> Result<(Run, Icf)> {
    let id = format!("{:016x}", u64::from_le_bytes(directory::random()?));
    let parent =
        std::env::var_os(SPOOL_VARIABLE).filter(|it| !it.is_empty()).unwrap_or("/dev/shm".into());
    let mut run = Run {
        spools: std::path::absolute(parent)?.join(format!("bbtrace-{id}")),
        id,
        host: OsString::from_vec(host_name()),
        bbctl: std::env::current_exe()?,
        directory: std::env::current_dir().map_err(cannot("find", Path::new(".")))?,
        output: launch.collect.clone().unwrap_or_default(),
        flavor: launch.mpi,
        text: launch.icf.as_deref().map(read_icf).transpose()?.unwrap_or_default(),
        ..Run::default()
    };
    if run.spools.as_os_str().len() > SPOOL_PATH_BYTES_MAX {
        return Err(invalid(format!("the path in {SPOOL_VARIABLE} is too long")));
    }
    if run.rank().is_some() {
        let step = STEP_VARIABLES.map(|name| std::env::var(name).unwrap_or_default());
        run.id = format!("step {}", step.join(" "));
    }
    let mistake =
        |it| invalid(format!("{}: {it}", shown(launch.icf.as_deref().unwrap_or(Path::new("")))));
    run.options = directives(launch, &run.icf().map_err(mistake)?);
    run.resolve_links().map_err(mistake)?;
    let icf = run.icf().map_err(mistake)?;
    let has_receiver = !matches!(Address::parse(&run.output, &run.directory), Address::File(_));
    if has_receiver || icf.rules().any(|rule| rule.proxy.is_some()) {
        run.instances = bb_client::config::instance::home().map_err(invalid)?.into();
    }
    Ok((run, icf))
}

/// The variables that load the libraries. The tracer comes first, so that it sees the program's calls.
fn environment(
    run: &Run,
    icf: &Icf,
    options: &ConnectionArgs,
) -> Result<Vec<(&'static str, OsString)>> {
    let present = std::env::var_os("LD_PRELOAD").unwrap_or_default();
    let others =
        preloading::entries(present.as_bytes()).filter(|it| !Path::new(it).ends_with(TRACER));
    let mut libraries: Vec<PathBuf> =
        [find_library(TRACER)?].into_iter().chain(others.map(Into::into)).collect();
    let has_layers = icf.rules().any(|rule| rule.is_cached || rule.proxy.is_some());
    let adds_library =
        has_layers && !libraries.iter().any(|it| preloading::is_library(it.as_ref()));
    libraries.extend(adds_library.then(|| find_library(LIBRARY)).transpose()?);
    // The translator passes syscall(2) directly to the kernel.
    libraries.sort_by_key(|path| preloading::is_translator(path.as_ref()));
    let list = libraries.iter().map(|it| it.as_os_str()).collect::<Vec<_>>().join(OsStr::new(":"));
    let mut all = vec![(VARIABLE, run.encode().into()), ("ASAN_OPTIONS", sanitizer_options())];
    all.extend(adds_library.then(|| (LAYERS_ONLY, list.clone())));
    all.push(("LD_PRELOAD", list));
    if !options.servers.is_empty() {
        all.push(("BB_SERVERS", options.servers.join(",").into()));
    }
    match run.flavor {
        Some(Flavor::Ompi) => {
            let names = all.iter().map(|it| it.0.to_owned());
            let names: Vec<String> =
                std::env::var(OMPI_VARIABLES).into_iter().chain(names).collect();
            all.push((OMPI_VARIABLES, names.join(";").into()));
        }
        // MPT otherwise forks its ranks after the libraries have read their rank.
        Some(Flavor::Mpt) if std::env::var_os("MPI_SHEPHERD").is_none() => {
            all.push(("MPI_SHEPHERD", "true".into()));
        }
        _ => {}
    }
    Ok(all)
}

/// The collector of this host.
struct Collector {
    child: Child,
    replies: Lines<BufReader<ChildStdout>>,
}

impl Collector {
    fn start(run: &Run, options: &ConnectionArgs) -> Result<Self> {
        let created = DirBuilder::new().mode(0o700).create(&run.spools);
        created.map_err(|error| {
            format!(
                "{}; set {SPOOL_VARIABLE} to a local directory",
                cannot("create", &run.spools)(error)
            )
        })?;
        let mut command = process::in_new_session(&run.bbctl);
        command
            .envs((!options.servers.is_empty()).then(|| ("BB_SERVERS", options.servers.join(","))));
        command.args(["trace", "collect", "--launched"]).env(VARIABLE, run.encode());
        let child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
        let mut child = child
            .inspect_err(|_| drop(std::fs::remove_dir(&run.spools)))
            .map_err(cannot("run", &run.bbctl))?;
        let replies =
            BufReader::new(child.stdout.take().ok_or("the collector has no pipe")?).lines();
        let mut collector = Self { child, replies };
        match collector.reply().and_then(|it| it.error.map_or(Ok(()), |why| Err(why.into()))) {
            Ok(()) => Ok(collector),
            Err(error) => collector.finish().and(Err(error)),
        }
    }

    fn reply(&mut self) -> Result<Outcome> {
        let outcome = self.replies.next().and_then(|line| serde_json::from_str(&line.ok()?).ok());
        outcome.ok_or_else(|| "the collector has died, so the trace is incomplete".into())
    }

    /// Waits until the events so far are stored.
    fn finish(&mut self) -> Result<Outcome> {
        drop(self.child.stdin.take());
        let outcome = self.reply();
        if outcome.as_ref().is_ok_and(|it| it.running == 0) {
            let _ = self.child.wait();
        }
        outcome
    }
}

/// The likely reason for a trace without events.
fn reason_for_nothing(icf: &Icf, outcome: &Outcome) -> Option<&'static str> {
    match outcome {
        _ if !icf.rules().any(|rule| rule.is_traced) || outcome.events + outcome.dropped > 0 => {
            None
        }
        Outcome { processes: 0, .. } => {
            Some("no traceable program on this host has matched PROGRAMS")
        }
        _ if icf.waits_for_mpi => {
            Some("no process on this host has used a selected file after MPI_Init")
        }
        _ => Some(
            "no call on this host was on a file that FILES selects; a directory's pattern is DIRECTORY/**",
        ),
    }
}

fn report_outcome(launch: &Launch, icf: &Icf, options: &ConnectionArgs, outcome: &Outcome) {
    let Outcome { events, dropped, processes, running, files: (first, files), notes, error } =
        outcome;
    let trace = launch.collect.as_ref().map_or(first.clone(), |it| output::path(it.as_bytes()));
    let mut warnings: Vec<String> = error.iter().chain(notes).cloned().collect();
    warnings.extend(
        (*dropped > 0).then(|| format!("the trace lacks {}", counted(*dropped, "dropped event"))),
    );
    warnings.extend(
        (*running > 0)
            .then(|| format!("the trace continues for processes that still run: {running}")),
    );
    let has_selection = launch.icf.is_some() || launch.from_mpi_init;
    warnings.extend(reason_for_nothing(icf, outcome).filter(|_| has_selection).map(Into::into));
    if options.json {
        let object = json!({ "trace": trace, "events": events, "dropped": dropped, "processes": processes, "running": running, "warnings": warnings });
        return report::to_stderr(format_args!("{object}\n"));
    }
    warnings.iter().for_each(report::warning);
    let others = files
        .checked_sub(1)
        .filter(|it| *it > 0)
        .map(|it| format!(" and {}", counted(it as u64, "other file")));
    if !launch.quiet && !trace.is_empty() {
        let (events, others) = (counted(*events, "event"), others.unwrap_or_default());
        report::to_stderr(format_args!("traced {events} on this host into {trace}{others}\n"));
    }
}

fn try_run(options: &ConnectionArgs, launch: &Launch) -> Result<ExitCode> {
    let [program, words @ ..] = &launch.command[..] else {
        return Ok(ExitCode::from(crate::USAGE));
    };
    let (run, icf) = describe(launch)?;
    let mut command = Command::new(program);
    command.args(words).envs(environment(&run, &icf, options)?);
    if bb_instances::programs::find(program).is_none_or(|path| !path.exists()) {
        // The previous trace stays.
        return Ok(not_started(program, &std::io::Error::from_raw_os_error(libc::ENOENT)));
    }
    icf.rules()
        .filter_map(|rule| rule.proxy.as_ref())
        .try_for_each(|it| proxies::ensure(it, options, launch.quiet))?;
    let mut collector = Collector::start(&run, options)?;
    let mut child = match Program::start(&mut command) {
        Ok(child) => child,
        Err(error) => return collector.finish().map(|_| not_started(program, &error)),
    };
    let path = bb_instances::programs::find(program)
        .and_then(|it| std::path::absolute(it).ok())
        .unwrap_or_default();
    collector.child.stdin.as_mut().map(|it| it.write_all(&announcement(child.id(), path.as_ref())));
    let status = child.wait()?;
    match collector.finish() {
        Ok(outcome) => report_outcome(launch, &icf, options, &outcome),
        Err(error) => {
            directory::remove_tree(&run.spools);
            report::warning(error);
        }
    }
    Ok(child.mirror(status))
}

pub fn run(options: &ConnectionArgs, launch: &Launch) -> ExitCode {
    report::reserve_stdout();
    try_run(options, launch).map_err(report::error).unwrap_or(ExitCode::from(NOT_PREPARED))
}

//! Runs many seeds on all cores. The program starts a worker process for each small batch of seeds.
//! This isolates the batches from each other, and a hang or abort can be attributed to its seed.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader};
use std::process::{Child, ChildStdout, Command, Stdio};

use crate::report::{decode, encode};
use crate::run::{RunOutcome, RunSpec, run};
use crate::scenario::profile::Scenario;

/// A run that uses more processor time than this is hung. Real time would also count the time in
/// which other programs use the cores.
const RUN_SECONDS_MAX: libc::time_t = 120;

/// The work of one worker process: consecutive seeds, starting at `first`.
#[derive(Clone, Debug)]
pub struct SeedBatch {
    /// First seed.
    pub first: u64,
    /// Number of seeds.
    pub count: u64,
    /// The scenario. `None` uses each seed's default.
    pub scenario: Option<Scenario>,
    /// Client operations per run.
    pub operations: u64,
    /// The name of the mutant to enable.
    pub mutant: Option<String>,
    /// Stop at the first seed that fails.
    pub stop_at_failure: bool,
}

/// A completed run.
pub struct CompletedRun {
    /// The seed.
    pub seed: u64,
    /// The run's scenario.
    pub scenario: Scenario,
    /// The run's outcome.
    pub outcome: RunOutcome,
}

impl SeedBatch {
    fn run_spec(&self, seed: u64) -> Result<RunSpec, String> {
        let mutant = self.mutant.as_deref().map(crate::mutants::catalog::find).transpose()?;
        let scenario = self.scenario.unwrap_or_else(|| Scenario::of_seed(seed));
        Ok(RunSpec { seed, scenario, operations: self.operations, mutant, verbose: false })
    }

    fn arguments(&self) -> Vec<String> {
        let mut args = vec![
            "--worker".to_owned(),
            "--seed".to_owned(),
            self.first.to_string(),
            "--seeds".to_owned(),
            self.count.to_string(),
            "--operations".to_owned(),
            self.operations.to_string(),
        ];
        if let Some(scenario) = self.scenario {
            args.extend(["--scenario".to_owned(), scenario.to_string()]);
        }
        if let Some(mutant) = &self.mutant {
            args.extend(["--mutant".to_owned(), mutant.clone()]);
        }
        if self.stop_at_failure {
            args.push("--stop".to_owned());
        }
        args
    }

    /// Runs the batch in this process and reports each run on standard output.
    ///
    /// # Errors
    /// The mutant is unknown or not compiled in.
    pub fn run_in_process(&self) -> Result<(), String> {
        for seed in self.first..self.first + self.count {
            let spec = self.run_spec(seed)?;
            println!("BEGIN\t{seed}\t{}", spec.scenario);
            restart_watchdog();
            let outcome = run(&spec);
            println!("{}", encode(seed, spec.scenario, &outcome));
            if self.stop_at_failure && !outcome.violations.is_empty() {
                break;
            }
        }
        Ok(())
    }
}

/// Ends this process with SIGPROF after [`RUN_SECONDS_MAX`].
fn restart_watchdog() {
    let seconds = |tv_sec| libc::timeval { tv_sec, tv_usec: 0 };
    let timer = libc::itimerval { it_interval: seconds(0), it_value: seconds(RUN_SECONDS_MAX) };
    // SAFETY: `timer` is valid for the call, and the old value is not requested.
    unsafe { libc::setitimer(libc::ITIMER_PROF, &raw const timer, std::ptr::null_mut()) };
}

/// The start of the violation for a run whose process died without reporting.
const WORKER_DIED: &str = "the worker process died";

/// For a failed run: false if its process died before it reported a result.
pub fn has_result(outcome: &RunOutcome) -> bool {
    outcome.violations.iter().any(|violation| !violation.starts_with(WORKER_DIED))
}

struct Worker {
    child: Child,
    lines: BufReader<ChildStdout>,
    begun: Option<(u64, Scenario)>,
}

fn start(batch: &SeedBatch) -> Result<Worker, String> {
    let own = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut child = Command::new(own)
        .args(batch.arguments())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(|error| format!("cannot start a worker: {error}"))?;
    let output = child.stdout.take().ok_or("the worker has no standard output")?;
    Ok(Worker { child, lines: BufReader::new(output), begun: None })
}

impl Worker {
    /// The next completed run, or `None` at the end of the batch.
    fn next(&mut self) -> Result<Option<CompletedRun>, String> {
        loop {
            let mut line = String::new();
            let read = self.lines.read_line(&mut line).map_err(|error| error.to_string())?;
            if read == 0 {
                return self.ended();
            }
            let line = line.trim_end_matches('\n');
            if let Some(rest) = line.strip_prefix("BEGIN\t")
                && let Some((seed, scenario)) = rest.split_once('\t')
            {
                self.begun = seed.parse().ok().zip(scenario.parse().ok());
            } else if let Some((seed, scenario, outcome)) = decode(line) {
                self.begun = None;
                return Ok(Some(CompletedRun { seed, scenario, outcome }));
            } else {
                println!("{line}");
            }
        }
    }

    fn ended(&mut self) -> Result<Option<CompletedRun>, String> {
        let status = self.child.wait().map_err(|error| error.to_string())?;
        match self.begun.take() {
            Some((seed, scenario)) => {
                let text = format!("{WORKER_DIED} ({status}): the run hung or aborted");
                let outcome = RunOutcome { violations: vec![text], ..RunOutcome::default() };
                Ok(Some(CompletedRun { seed, scenario, outcome }))
            }
            None if status.success() => Ok(None),
            None => Err(format!("a worker failed: {status}")),
        }
    }
}

/// Runs all batches on `cores` worker processes. `each` is called for every run and returns whether
/// to continue.
///
/// # Errors
/// A worker process cannot be started, or fails outside a run.
pub fn run_batches(
    batches: Vec<SeedBatch>,
    cores: usize,
    mut each: impl FnMut(CompletedRun) -> bool,
) -> Result<(), String> {
    let (sender, receiver) = std::sync::mpsc::channel();
    let queue = std::sync::Arc::new(std::sync::Mutex::new(VecDeque::from(batches)));
    std::thread::scope(|scope| {
        for _ in 0..cores {
            let (sender, queue) = (sender.clone(), queue.clone());
            scope.spawn(move || {
                loop {
                    let batch = queue.lock().ok().and_then(|mut queue| queue.pop_front());
                    let Some(batch) = batch else { return };
                    let result = drive(&batch, &sender);
                    if let Err(why) = result {
                        let _ = sender.send(Err(why));
                        return;
                    }
                }
            });
        }
        drop(sender);
        let mut result = Ok(());
        for ended in receiver {
            match ended {
                Ok(ended) => {
                    if !each(ended)
                        && let Ok(mut queue) = queue.lock()
                    {
                        queue.clear();
                    }
                }
                Err(why) => result = Err(why),
            }
        }
        result
    })
}

fn drive(
    batch: &SeedBatch,
    sender: &std::sync::mpsc::Sender<Result<CompletedRun, String>>,
) -> Result<(), String> {
    let mut batch = batch.clone();
    loop {
        let mut worker = start(&batch)?;
        let mut last = None;
        while let Some(ended) = worker.next()? {
            last = Some(ended.seed);
            let failed = !ended.outcome.violations.is_empty();
            if sender.send(Ok(ended)).is_err() || failed && batch.stop_at_failure {
                return worker.child.wait().map(drop).map_err(|error| error.to_string());
            }
            if worker.child.try_wait().is_ok_and(|status| status.is_some_and(|s| !s.success())) {
                break;
            }
        }
        // If the worker died, start another for the remaining seeds.
        let end = batch.first + batch.count;
        match last {
            Some(seed)
                if seed + 1 < end
                    && worker.child.try_wait().is_ok_and(|s| s.is_some_and(|s| !s.success())) =>
            {
                batch.count = end - seed - 1;
                batch.first = seed + 1;
            }
            _ => return Ok(()),
        }
    }
}

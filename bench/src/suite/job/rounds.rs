//! A whole run of `--job`: starts the systems, runs the rounds, and reports.

use std::path::Path;
use std::time::Instant;

use super::backing::Backing;
use super::plan::{Dataset, Sizes};
use super::report::Report;
use super::stack::Stack;
use super::steps::{Trial, source_files};
use super::timings::Timing;
use super::tools::{Action, Route, Tools};
use super::{goals, headline};
use crate::suite::cluster::Dimensions;
use crate::suite::core_time::CoreTime;
use crate::suite::metadata::{self, await_grace, settle, site};
use crate::suite::options::Options;
use crate::suite::peers::{CEPH, MOOSE};
use crate::suite::run::busy_note;
use crate::suite::systems::{EXT4, posix_shape};
use crate::suite::workdir::{Workdir, free_bytes};
use crate::suite::{clock, many_files, namespace, output};

const BACKINGS: [&str; 3] = [MOOSE, CEPH, EXT4];
/// Without `--rounds`, a run starts no round that would end later. The rest of eight minutes is
/// for the shutdown.
const BUDGET_SECONDS: u64 = 455;
/// The pause before each timed command but a sync. A round has 42 of them, so it must be short.
const PAUSE_MS: u64 = 250;
/// A backing file system holds three copies of a dataset, each with up to two replicas, and those
/// of the previous round until it has freed them.
const BACKING_BYTES_PER_BYTE: u64 = 12;

struct Runner<'a> {
    options: &'a Options,
    tools: &'a Tools,
    sources: &'a Path,
    rounds: u64,
    report: Report,
}

/// Measures the selected backing file systems, and prints the tables and the goals.
pub fn run(
    options: &Options,
    workdir: &Workdir,
    programs: &Path,
    library: &Path,
) -> Result<(), String> {
    let began = clock::now();
    let backings = selected(options)?;
    let sizes = Sizes::of(options)?;
    // The buffer holds three copies of a dataset. Its devices get room for more than four.
    let shape = posix_shape(options, sizes.bytes(Dataset::Checkpoint) * 3 / 2);
    check_space(options, workdir, sizes, shape, backings.len())?;
    namespace::enter()?;
    site::check_reachable(&workdir.path)?;
    let notes = initial_notes(options);
    let tools = Tools::install(sizes, workdir, programs, library)?;
    let mut stacks = Vec::new();
    for &name in &backings {
        let stack = Backing::start(options, workdir, name)
            .and_then(|backing| Stack::start(backing, workdir, programs, shape));
        stacks.push(stack.map_err(|why| format!("{name}: {why}"))?);
    }
    let sources = workdir.folder("sources")?;
    for files in [Dataset::Checkpoint, Dataset::Samples].map(source_files) {
        tools.create_directories(&sources, &files)?;
        tools.load(Action::Write, Route::Kernel(&sources), &files)?;
    }
    let rounds = options.rounds.unwrap_or(if options.smoke || options.quick { 1 } else { 3 });
    let report = Report { sizes, shape, backings, timings: Vec::new(), notes };
    let mut runner = Runner { options, tools: &tools, sources: &sources, rounds, report };
    let measured = runner.run_rounds(&mut stacks, began);
    let mut report = runner.report;
    if let Err(error) = &measured {
        report.notes.push(format!("the run is incomplete: {error}"));
    }
    let presented = present(options, &report);
    measured.and(presented)
}

fn selected(options: &Options) -> Result<Vec<&'static str>, String> {
    if options.systems.is_empty() {
        return Ok(vec![MOOSE, CEPH]);
    }
    metadata::selected(options, &BACKINGS)
}

fn check_space(
    options: &Options,
    workdir: &Workdir,
    sizes: Sizes,
    shape: Dimensions,
    stacks: usize,
) -> Result<(), String> {
    let backing_bytes = BACKING_BYTES_PER_BYTE * sizes.bytes(Dataset::Checkpoint);
    let needed = stacks as u64 * (shape.disk_bytes() + backing_bytes);
    if needed > free_bytes(&workdir.path)?.saturating_sub(options.reserve << 30) {
        return Err(format!(
            "not enough disk space: --job needs {} MiB beyond a reserve of {} GiB; use --size, \
             --reserve, --systems or --directory",
            needed >> 20,
            options.reserve
        ));
    }
    Ok(())
}

fn initial_notes(options: &Options) -> Vec<String> {
    let mut notes = Vec::new();
    notes.extend(busy_note(CoreTime::busy_cores()));
    if options.quick {
        notes.push("--quick does not wait for the end of the servers' grace period".to_owned());
    }
    notes
}

fn present(options: &Options, report: &Report) -> Result<(), String> {
    output::out(&report.text());
    // A missed goal is an error under `--strict`, and must not prevent the plot.
    let judged = many_files::report(options, &goals::goals(&report.timings), report.json());
    if let Some(path) = &options.svg {
        output::save(path, &headline::svg(report))?;
    }
    judged
}

impl Runner<'_> {
    fn run_rounds(&mut self, stacks: &mut [Stack], began: Instant) -> Result<(), String> {
        for round in 0..self.rounds {
            let mut round_seconds = 0;
            for stack in stacks.iter_mut() {
                if !self.options.quick {
                    await_grace(self.options, stack.started)?;
                }
                let stack_began = clock::now();
                for dataset in Dataset::ALL {
                    self.run_trial(stack, dataset, round)?;
                }
                round_seconds += stack_began.elapsed().as_secs();
            }
            let is_late = began.elapsed().as_secs() + round_seconds > BUDGET_SECONDS;
            if is_late && self.options.rounds.is_none() && round + 1 < self.rounds {
                let note = format!("the run had no time for round {}; use --rounds", round + 2);
                self.report.notes.push(note);
                break;
            }
        }
        Ok(())
    }

    fn run_trial(&mut self, stack: &mut Stack, dataset: Dataset, round: u64) -> Result<(), String> {
        let backing = stack.backing.name;
        let name = dataset.name();
        let mut trial = Trial {
            tools: self.tools,
            stack,
            sources: self.sources,
            dataset,
            round,
            pause_ms: if self.options.smoke || self.options.quick { 0 } else { PAUSE_MS },
            notes: &mut self.report.notes,
        };
        for step in dataset.steps(round) {
            let seconds = trial
                .run(step)
                .map_err(|why| format!("{backing}: {name} {}: {why}", step.name()))?;
            output::progress(&format!(
                "bench: round {} of {}: {backing:<10} {name:<10} {:<13} {seconds:.2} s",
                round + 1,
                self.rounds,
                step.name()
            ));
            self.report.timings.push(Timing { round, backing, dataset, step, seconds });
        }
        trial.finish().map_err(|why| format!("{backing}: {name}: {why}"))?;
        settle(self.options);
        Ok(())
    }
}

//! A complete run: start the systems, measure, report and clean up.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::core_time::CoreTime;
use super::goals::{self, OURS};
use super::load::Loader;
use super::options::Options;
use super::peers::{CEPH, MOOSE};
use super::profile::Profile;
use super::reference_run::Reference;
use super::report::{Run, builds, devices, json, small_files, summaries};
use super::rounds::Runner;
use super::shares::Machine;
use super::statistic::Samples;
use super::systems::{self, LIBRARY, OTHER, Posix, REFERENCE};
use super::workdir::{Workdir, has_no_journal};
use super::{
    adhoc, clock, encryption, engine, instructions, many_files, metadata, output, plot, qos,
    rebuild, shard_counts, table, workloads,
};

/// Time budget for the rounds of `--quick`.
const QUICK: Duration = Duration::from_secs(180);
/// Repetitions for the memory-growth goal.
const REPEATS: u64 = 4;

/// Runs the benchmarks that the options select. It always stops its processes and removes its
/// files.
///
/// # Errors
/// Fails if a prerequisite is missing, the run is interrupted, a measurement fails or is invalid,
/// or a goal is missed under `--strict`.
pub fn run(options: &Options) -> Result<(), String> {
    options.check()?;
    clock::watch_signals();
    let options = &options.narrowed();
    let chosen = workloads::chosen(&options.only)?;
    let programs = programs(options)?;
    let directory = options.directory.clone().unwrap_or_else(|| parent_of(&programs));
    if options.instructions {
        let workdir = Workdir::create(&directory)?;
        let library = library(options, &programs)?;
        if options.shards {
            return shard_counts::run(&workdir, &programs, &library);
        }
        return instructions::run(options, &workdir, &programs, &library);
    }
    if options.write_back {
        return metadata::measure_write_back(options, &Workdir::create(&directory)?, &programs);
    }
    if options.calls {
        return metadata::count_calls(options, &Workdir::create(&directory)?, &programs);
    }
    if options.metadata {
        let library = library(options, &programs)?;
        return metadata::measure_rates(
            options,
            &Workdir::create(&directory)?,
            &programs,
            &library,
        );
    }
    if options.adhoc {
        let library = library(options, &programs)?;
        return adhoc::run(options, &Workdir::create(&directory)?, &programs, &library);
    }
    if options.python {
        let library = library(options, &programs)?;
        return super::python::run(options, &Workdir::create(&directory)?, &programs, &library);
    }
    if options.trace {
        let library = library(options, &programs)?;
        return super::trace::run(options, &Workdir::create(&directory)?, &programs, &library);
    }
    if options.transfers {
        return super::transfers::run(options, &Workdir::create(&directory)?, &programs);
    }
    if options.mpi {
        return super::mpi::run(options, &Workdir::create(&directory)?, &programs);
    }
    if options.job {
        let library = library(options, &programs)?;
        return super::job::run(options, &Workdir::create(&directory)?, &programs, &library);
    }
    if options.qos {
        return qos::run(options, &Workdir::create(&directory)?, &programs);
    }
    if options.engine {
        return engine::run(options, &Workdir::create(&directory)?, &programs);
    }
    if options.rebuild {
        return rebuild::run(options, &Workdir::create(&directory)?, &programs);
    }
    if options.listing.is_some() || options.walk.is_some() {
        return many_files::run(options, &Workdir::create(&directory)?, &programs);
    }
    let size = systems::size(options, &directory)?;
    let workdir = Workdir::create(&directory)?;
    output::progress(&format!(
        "bench: in {}; large transfers of {} MiB, {} clients, {} rounds",
        workdir.path.display(),
        size >> 20,
        options.clients,
        options.rounds()
    ));
    let (busy, cores_before) = (CoreTime::busy_cores(), CoreTime::now());
    let library = library(options, &programs)?;
    let mut loader = Loader::compile(&workdir.folder("client")?, &library)?;
    loader.keeps_user_settings = options.cluster.is_some();
    let peers = systems::start_peers(options, &workdir, &[CEPH, MOOSE]);
    let reference = match options.wants(REFERENCE) {
        true => Some(Reference::prepare(&workdir, options.clients, size)?),
        false => None,
    };
    let mut started = systems::start(options, &workdir, &programs, size)?;
    let posix = Posix { options, workdir: &workdir, programs: &programs, size };
    posix.add_mount(&mut started)?;
    posix.add_preload(&mut started, &loader, &library)?;
    posix.add_job(&mut started, &loader)?;
    started.all.extend(peers.all);
    started.missing.extend(peers.missing);
    let mut runner = Runner::new(options, size, workdir.device, &loader, started, reference);
    runner.notes.extend(busy_note(busy));
    let uses_disk = options.cluster.is_none();
    if uses_disk && has_no_journal(workdir.device) {
        let note = "the backing file system is ext4 without a journal: creates slow down after recent \
             removals, and a directory fsync does not make new files durable; choose another with \
             --directory";
        runner.notes.push(note.to_owned());
    }
    if uses_disk && bb_nvme::has_volatile_cache(workdir.device) == Some(true) {
        let note = "the disk has a volatile write cache, so every acknowledgement waits for a flush; \
             large writes can take twice as long as on drives with power-loss protection (see \
             docs/reference/performance.md)";
        runner.notes.push(note.to_owned());
    }
    if size < options.size_min() {
        let note = format!(
            "large transfers are {} MiB, less than twice the clients' caches ({} MiB); reads may \
             hit the cache",
            size >> 20,
            options.size_min() >> 20
        );
        runner.notes.push(note);
    }
    if let Some(benchmark) = &options.profile {
        runner.profile = Some(Profile::new(benchmark, &workdir.path)?).into();
    }
    runner.prepare(&chosen)?;
    let measured = rounds(options, &mut runner, &chosen)
        .and_then(|()| memory(options, &mut runner, &chosen))
        .and_then(|()| slow(options, &mut runner, &chosen, (&workdir, &programs)));
    if let Err(error) = &measured {
        runner.notes.push(format!("the run is incomplete: {error}"));
    }
    runner.notes.extend(CoreTime::now().since(&cores_before).note());
    // Report partial results even after an error.
    let reported = print_results(options, &runner, &chosen);
    measured.and(reported)
}

/// Prints and returns a warning if other work used `busy` cores, and that is more than a quarter.
pub fn busy_note(busy: f64) -> Option<String> {
    if busy <= cores() / 4.0 {
        return None;
    }
    let note = format!(
        "the machine was busy at the start ({busy:.1} of {} cores); the results are unreliable",
        cores()
    );
    output::progress(&format!("bench: {note}"));
    Some(note)
}

/// Runs all rounds. Without `--rounds`, `--quick` stops when another round would exceed its time
/// budget.
fn rounds(
    options: &Options,
    runner: &mut Runner<'_>,
    chosen: &[&'static workloads::Benchmark],
) -> Result<(), String> {
    let start = clock::now();
    for round in 0..options.rounds() {
        let used = start.elapsed();
        let next = used * u32::try_from(round + 1).unwrap_or(u32::MAX)
            / u32::try_from(round.max(1)).unwrap_or(1);
        if round > 0 && options.quick && options.rounds.is_none() && next > QUICK {
            runner.notes.push(format!("the time budget allowed only {round} rounds"));
            break;
        }
        runner.round(round, chosen)?;
    }
    Ok(())
}

/// Measures memory growth in a quick run, which has too few rounds to show it.
fn memory(
    options: &Options,
    runner: &mut Runner<'_>,
    chosen: &[&'static workloads::Benchmark],
) -> Result<(), String> {
    let wanted = options.quick && options.only.is_empty() && !chosen.is_empty();
    if wanted { runner.repeat(REPEATS) } else { Ok(()) }
}

/// Measures the effect of a slow server on writes.
fn slow(
    options: &Options,
    runner: &mut Runner<'_>,
    chosen: &[&'static workloads::Benchmark],
    (workdir, programs): (&Workdir, &Path),
) -> Result<(), String> {
    let wanted = systems::SLOW_SYSTEMS.iter().any(|name| options.wants(name));
    if !wanted || !chosen.iter().any(|benchmark| benchmark.phase == "stream-write") {
        return Ok(());
    }
    let size = runner.size;
    runner.replace_systems(|| systems::start_slow(options, workdir, programs, size))?;
    (0..options.rounds()).try_for_each(|round| runner.slow_round(round, chosen))
}

fn print_results(
    options: &Options,
    runner: &Runner<'_>,
    chosen: &[&'static workloads::Benchmark],
) -> Result<(), String> {
    let machine = Machine {
        samples: Samples(&runner.samples),
        repeats: Samples(&runner.repeats),
        limits: &runner.limits,
        cores: cores(),
    };
    let summaries = summaries(chosen, &runner.names, &machine);
    let mut goals = goals::goals(&machine);
    goals.extend(encryption::goals(&machine.samples));
    output::out(&format!("{}\n{}", table::benchmarks(&summaries), table::limits(&runner.limits)));
    output::out(&devices(&machine, OURS, chosen));
    output::out(&format!("{}\n{}", small_files(&machine, OURS), table::goals(&goals)));
    if options.against.is_some() {
        output::out(&builds(&machine, (OURS, OTHER), chosen));
    }
    for (system, why) in &runner.systems.missing {
        output::out(&format!("{system}: {why}"));
    }
    runner.notes.iter().for_each(|note| output::out(&format!("note: {note}")));
    let form = match (options.smoke, options.quick) {
        (true, _) => "smoke",
        (_, true) => "quick",
        _ => "full",
    };
    let about = Run {
        form,
        size: runner.size,
        clients: options.clients,
        beyond_caches: runner.size >= options.size_min(),
        missing: &runner.systems.missing,
        notes: &runner.notes,
    };
    if let Some(path) = &options.json {
        let text = format!("{:#}\n", json(&about, &machine, &summaries, &goals));
        output::save(path, &text)?;
    }
    if let Some((profile, path)) = runner.profile.borrow().as_ref().zip(options.svg.as_ref()) {
        output::save(path, &profile.svg()?)?;
    } else if let Some(path) = &options.svg {
        let cores = machine.cores;
        let title = format!("Burstbay on one machine of {cores} cores: clients, servers and disk");
        output::save(path, &plot::svg(&title, &plot::panels(&summaries)))?;
    }
    verdict(options, runner, &goals)
}

/// Returns an error for failed or invalid measurements, and under `--strict` for missed goals.
fn verdict(options: &Options, runner: &Runner<'_>, goals: &[goals::Goal]) -> Result<(), String> {
    let failed = runner.samples.iter().filter(|sample| !sample.is_valid()).count();
    if failed > 0 {
        return Err(format!("{failed} of {} measurements failed", runner.samples.len()));
    }
    let missed = goals.iter().filter(|goal| goal.met() == Some(false)).count();
    if options.strict && missed > 0 {
        return Err(format!("{missed} goals are not met"));
    }
    Ok(())
}

fn cores() -> f64 {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    f64::from(u32::try_from(cores).unwrap_or(u32::MAX))
}

fn programs(options: &Options) -> Result<PathBuf, String> {
    let here = std::env::current_exe().map_err(|error| error.to_string())?;
    let folder = options.programs.clone().or_else(|| Some(here.parent()?.to_path_buf()));
    let folder = folder.ok_or("cannot find the programs' directory; use --programs")?;
    for name in ["bbd", "bbadm"] {
        if !folder.join(name).exists() {
            return Err(format!("{} not found in {}; use --programs", name, folder.display()));
        }
    }
    Ok(folder)
}

fn parent_of(programs: &Path) -> PathBuf {
    programs.parent().unwrap_or(programs).to_path_buf()
}

/// Finds the client library, preferring the unwinding build that applications get.
fn library(options: &Options, programs: &Path) -> Result<PathBuf, String> {
    if let Some(path) = &options.library {
        return Ok(path.clone());
    }
    let candidates = [parent_of(programs).join("library").join(LIBRARY), programs.join(LIBRARY)];
    // Only the profile `release` has its libraries elsewhere.
    let skipped = usize::from(!programs.ends_with("release"));
    let found = candidates.iter().skip(skipped).find(|path| path.exists());
    found.cloned().ok_or_else(|| format!("{LIBRARY} not found next to the programs; use --library"))
}

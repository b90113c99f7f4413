//! `bench --metadata`: runs the rounds, and reports rates and their ratios within each round.

use std::path::Path;

use serde_json::{Map, Value, json};

use super::package::Package;
use super::site::{self, USER};
use super::targets::{self, CACHED, TIMEOUT, Target, WRITE_BACK};
use super::workloads::{Run, WORKLOADS, files_per_client, requests_per_stat};
use crate::suite::goals::{Bound, Goal, OURS};
use crate::suite::load::Loader;
use crate::suite::many_files::report;
use crate::suite::options::Options;
use crate::suite::peers::{CEPH, MOOSE};
use crate::suite::plot::{self, Bar, Panel};
use crate::suite::statistic::{Spread, spread};
use crate::suite::systems::MOUNT;
use crate::suite::workdir::{Workdir, has_no_journal};
use crate::suite::workloads::Unit;
use crate::suite::{clock, namespace, output};

/// `--quick` starts no round that would end later.
const QUICK_SECONDS: u64 = 210;

/// The systems of a ratio's numerator and denominator.
type Pair = (&'static str, &'static str);

const COLUMNS: [(&str, Pair); 9] = [
    ("mount/C API", (MOUNT, OURS)),
    ("mount/Ceph", (MOUNT, CEPH)),
    ("mount/Moose", (MOUNT, MOOSE)),
    ("timeout/Moose", (TIMEOUT, MOOSE)),
    ("cached/mount", (CACHED, MOUNT)),
    ("cached/Moose", (CACHED, MOOSE)),
    ("back/mount", (WRITE_BACK, MOUNT)),
    ("back/Ceph", (WRITE_BACK, CEPH)),
    ("back/Moose", (WRITE_BACK, MOOSE)),
];

/// Number, text, benchmark, systems and lower bound.
const GOALS: [(&str, &str, &str, Pair, f64); 26] = [
    ("12a", "create: mount / C API", "create", (MOUNT, OURS), 0.6),
    ("12b", "stat: mount / C API", "stat", (MOUNT, OURS), 0.6),
    ("12c", "remove: mount / C API", "remove", (MOUNT, OURS), 0.6),
    ("12d", "create: mount / CephFS", "create", (MOUNT, CEPH), 1.0),
    ("12e", "stat: mount / CephFS", "stat", (MOUNT, CEPH), 1.2),
    ("12f", "remove: mount / CephFS", "remove", (MOUNT, CEPH), 1.2),
    ("12g", "Python start-up: mount / CephFS", "import-again", (MOUNT, CEPH), 1.2),
    ("12h", "second epoch: mount / CephFS", "epoch-again", (MOUNT, CEPH), 1.0),
    ("12i", "Python start-up: cached tree / MooseFS", "import-again", (CACHED, MOOSE), 1.0),
    ("12j", "second epoch: cached tree / MooseFS", "epoch-again", (CACHED, MOOSE), 1.0),
    ("12k", "read a tree: mount / CephFS", "tree-again", (MOUNT, CEPH), 1.2),
    ("12l", "create: mount / MooseFS", "create", (MOUNT, MOOSE), 1.2),
    ("12m", "stat: entry_timeout / MooseFS", "stat", (TIMEOUT, MOOSE), 1.0),
    ("12n", "Python start-up: entry_timeout / MooseFS", "import-again", (TIMEOUT, MOOSE), 1.0),
    ("12o", "read a tree: entry_timeout / MooseFS", "tree-again", (TIMEOUT, MOOSE), 1.0),
    ("12p", "first import: cached tree / MooseFS", "import-first", (CACHED, MOOSE), 1.0),
    ("12q", "first read: cached tree / MooseFS", "tree-first", (CACHED, MOOSE), 1.0),
    ("18a", "create: write-back tree / CephFS", "create", (WRITE_BACK, CEPH), 2.0),
    ("18b", "remove: write-back tree / CephFS", "remove", (WRITE_BACK, CEPH), 2.0),
    ("18c", "untar: write-back tree / MooseFS", "untar", (WRITE_BACK, MOOSE), 1.0),
    ("18d", "create: write-back tree / MooseFS", "create", (WRITE_BACK, MOOSE), 1.0),
    ("12r", "read a tree: write-back tree / MooseFS", "tree-again", (WRITE_BACK, MOOSE), 1.0),
    ("12s", "shared remove: write-back tree / CephFS", "remove-shared", (WRITE_BACK, CEPH), 1.5),
    ("12t", "empty create: mount / CephFS", "create-empty", (MOUNT, CEPH), 1.2),
    ("12u", "open and close: mount / CephFS", "open-close", (MOUNT, CEPH), 1.2),
    ("30a", "untar: mount / CephFS", "untar", (MOUNT, CEPH), 1.2),
];

/// The goals of `--on-moosefs`, in the same form.
const GOALS_ON_MOOSEFS: [(&str, &str, &str, Pair, f64); 6] = [
    ("12w", "read prestaged: mount / MooseFS", "epoch-first", (MOUNT, MOOSE), 0.6),
    ("12x", "read prestaged: cached tree / MooseFS", "epoch-first", (CACHED, MOOSE), 1.5),
    ("12y", "write samples: mount / MooseFS", "epoch-write", (MOUNT, MOOSE), 1.1),
    ("12z", "write samples: write-back tree / MooseFS", "epoch-write", (WRITE_BACK, MOOSE), 1.5),
    ("30b", "stat: mount / MooseFS", "stat", (MOUNT, MOOSE), 0.3),
    ("30c", "remove: mount / MooseFS", "remove", (MOUNT, MOOSE), 0.2),
];

struct Rate {
    round: u64,
    benchmark: &'static str,
    system: &'static str,
    per_second: f64,
}

struct Rates(Vec<Rate>);

impl Rates {
    fn of(&self, benchmark: &str, system: &str) -> impl Iterator<Item = &Rate> {
        self.0.iter().filter(move |rate| rate.benchmark == benchmark && rate.system == system)
    }

    /// The benchmarks, in the order in which they ran.
    fn benchmarks(&self) -> Vec<&'static str> {
        let mut names = Vec::new();
        for rate in &self.0 {
            if !names.contains(&rate.benchmark) {
                names.push(rate.benchmark);
            }
        }
        names
    }

    fn rate(&self, benchmark: &str, system: &str) -> Option<Spread> {
        spread(&self.of(benchmark, system).map(|rate| rate.per_second).collect::<Vec<_>>())
    }

    fn ratio(&self, benchmark: &str, (system, baseline): Pair) -> Option<Spread> {
        let ratios = self.of(benchmark, system).filter_map(|rate| {
            let by = self.of(benchmark, baseline).find(|by| by.round == rate.round)?;
            Some(rate.per_second / by.per_second)
        });
        spread(&ratios.collect::<Vec<_>>())
    }

    /// Prints one line of medians per benchmark.
    fn print(&self, title: &str, headings: &[&str], cell: impl Fn(&str, usize) -> Option<Spread>) {
        let line = |first: &str, cell: &dyn Fn(usize) -> String| {
            let cells: Vec<_> = (0..headings.len()).map(|at| format!("{:>15}", cell(at))).collect();
            output::out(&format!("{first:<14}{}", cells.concat()));
        };
        line(title, &|at| headings[at].to_owned());
        for benchmark in self.benchmarks() {
            let text = |spread: Spread| format!("{:.2}", spread.median);
            line(benchmark, &|at| cell(benchmark, at).map_or_else(|| "-".to_owned(), text));
        }
        output::out("");
    }

    fn svg(&self, targets: &[Target]) -> String {
        let mut panels = Vec::new();
        for name in self.benchmarks() {
            let bar = |system| Some(Bar { system, rate: self.rate(name, system)? });
            let bars = targets.iter().map(|target| target.name).filter_map(bar).collect();
            panels.push(Panel { name, about: "", unit: Unit::Operations, bars, limit: None });
        }
        plot::svg("Names and small files", &panels)
    }
}

/// Measures the selected systems, and prints the goals.
pub fn run(
    options: &Options,
    workdir: &Workdir,
    programs: &Path,
    library: &Path,
) -> Result<(), String> {
    if options.against.is_some() {
        return Err("--metadata compares two builds only with --calls".to_owned());
    }
    let began = clock::now();
    let names =
        targets::selected(options, &[OURS, MOUNT, TIMEOUT, CACHED, WRITE_BACK, CEPH, MOOSE])?;
    namespace::enter()?;
    site::check_reachable(&workdir.path)?;
    let mut loader = Loader::compile(&workdir.folder("client")?, library)?;
    loader.user = Some(USER);
    let loader = &loader;
    let package = &Package::pack(options, workdir)?;
    let mut missing = Vec::new();
    let targets = targets::start(options, workdir, programs, &names, &mut missing)?;
    if targets.is_empty() {
        return Err("none of the selected systems started".to_owned());
    }
    let mut notes = Vec::new();
    if has_no_journal(workdir.device) {
        notes.push(
            "the disk has ext4 without a journal, which distorts creates; see --directory"
                .to_owned(),
        );
    }
    let (mut rates, mut measured) = (Rates(Vec::new()), Ok(()));
    let mut order: Vec<&Target> = targets.iter().collect();
    for round in 0..options.rounds() {
        let round_began = clock::now();
        let runs = order.iter().map(|&target| Run { options, loader, package, target, round });
        measured = measure(&runs.collect::<Vec<_>>(), &mut rates);
        // A system's deferred work slows the next one, so the neighbours alternate.
        order.reverse();
        if let Err(error) = &measured {
            notes.push(format!("the run is incomplete: {error}"));
            break;
        }
        let is_late = (began.elapsed() + round_began.elapsed()).as_secs() > QUICK_SECONDS;
        if options.quick && options.rounds.is_none() && is_late && round + 1 < options.rounds() {
            notes.push(format!("--quick had no time for round {}", round + 2));
            break;
        }
    }
    notes.extend(missing.iter().map(|(name, why)| format!("{name} is missing: {why}")));
    print(&targets, &rates, &notes);
    let table = if options.on_moosefs { &GOALS_ON_MOOSEFS[..] } else { &GOALS };
    let goal = |&(number, text, benchmark, pair, bound)| Goal {
        number,
        text,
        bound: Bound::AtLeast(bound),
        measured: rates.ratio(benchmark, pair),
    };
    let mut goals: Vec<Goal> = table.iter().map(goal).collect();
    let mount = targets.iter().find(|target| target.name == MOUNT && measured.is_ok());
    goals.push(Goal {
        number: "12v",
        text: "requests for a repeated stat at depth 6",
        bound: Bound::AtMost(1.2),
        measured: spread(mount.map(requests_per_stat).transpose()?.as_slice()),
    });
    let sample = |rate: &Rate| {
        let Rate { round, benchmark, system, per_second } = rate;
        json!({"round": round, "row": benchmark, "system": system, "rate": per_second})
    };
    let durable = targets.iter().map(|target| (target.name.into(), target.durability().into()));
    let results = json!({
        "clients": options.clients,
        "files": options.clients * files_per_client(options),
        "package": {"name": package.name, "files": package.files},
        "durable_at_close": durable.collect::<Map<_, _>>(),
        "notes": notes,
        "samples": rates.0.iter().map(sample).collect::<Value>(),
    });
    let reported = report(options, &goals, results);
    if let Some(path) = &options.svg {
        output::save(path, &rates.svg(&targets))?;
    }
    measured.and(reported)
}

/// Runs each workload on all systems in turn, so that the rates of a ratio are close in time.
fn measure(runs: &[Run<'_>], rates: &mut Rates) -> Result<(), String> {
    for workload in WORKLOADS {
        for run in runs {
            let (round, system) = (run.round, run.target.name);
            for (benchmark, per_second) in
                workload(run).map_err(|why| format!("{system}: {why}"))?
            {
                let (number, rounds) = (round + 1, run.options.rounds());
                output::progress(&format!(
                    "bench: round {number} of {rounds}: {system:<13} {benchmark:<13} {per_second:.1}/s"
                ));
                rates.0.push(Rate { round, benchmark, system, per_second });
            }
        }
    }
    Ok(())
}

fn print(targets: &[Target], rates: &Rates, notes: &[String]) {
    let names: Vec<&str> = targets.iter().map(|target| target.name).collect();
    rates.print("per second", &names, |benchmark, at| rates.rate(benchmark, names[at]));
    let headings = COLUMNS.map(|(heading, _)| heading);
    rates.print("ratio", &headings, |benchmark, at| rates.ratio(benchmark, COLUMNS[at].1));
    output::out("durable when close returns");
    for target in targets {
        output::out(&format!("  {:<13} {}", target.name, target.durability()));
    }
    for note in notes {
        output::out(&format!("note: {note}"));
    }
    output::out("");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_pair_rates_of_one_round() {
        let all =
            [(0, MOUNT, 7.0), (1, MOUNT, 50.0), (1, CEPH, 100.0), (2, CEPH, 4.0), (2, MOUNT, 1.0)];
        let rate =
            |(round, system, per_second)| Rate { round, benchmark: "stat", system, per_second };
        let rates = Rates(all.map(rate).into());
        assert_eq!(rates.ratio("stat", (MOUNT, CEPH)), spread(&[0.25, 0.5]));
        assert_eq!(rates.ratio("stat", (MOUNT, MOOSE)), None);
    }
}

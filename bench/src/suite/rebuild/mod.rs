//! `bench --rebuild`: the cost and the rate of a rebuild, as ratios within one run. The method is in
//! README.md.

mod ejection;

use std::path::Path;

use bb_testkit::{ClusterSpec, LocalCluster, ServerSpec};
use serde_json::{Map, Value, json};

pub use self::ejection::bbadm;
use self::ejection::{Ejection, Rebuild};
use super::options::Options;
use super::output;
use super::workdir::{Workdir, free_bytes};
use super::writers::Writers;

/// Three servers are ejected, and three remain for the geometry 2+1.
const SERVERS: usize = 6;
const DEVICES: usize = 2;
const DATA_BLOCKS: f64 = 2.0;
const LOG_BYTES: u64 = 128 << 20;
/// The smallest size with which every server is all but certain to hold a block.
const SIZE_BYTES_MIN: u64 = 64 << 20;
/// The default of `rebuild-share`.
const THROTTLED_PERCENT: &str = "20";

/// A ratio and its bound.
struct Goal {
    name: &'static str,
    text: &'static str,
    ratio: Option<f64>,
    bound: Bound,
}

#[derive(Clone, Copy)]
enum Bound {
    AtMost(f64),
    AtLeast(f64),
}

impl Goal {
    fn verdict(&self) -> &'static str {
        match (self.ratio, self.bound) {
            (None, _) => "not measured",
            (Some(ratio), Bound::AtMost(bound)) if ratio <= bound => "met",
            (Some(ratio), Bound::AtLeast(bound)) if ratio >= bound => "met",
            _ => "NOT MET",
        }
    }

    fn bound(&self) -> String {
        match self.bound {
            Bound::AtMost(bound) => format!("<= {bound:.2}"),
            Bound::AtLeast(bound) => format!(">= {bound:.2}"),
        }
    }
}

/// The raw results. Rates are in bytes per second.
struct Measurements {
    small: Rebuild,
    large: Rebuild,
    /// The write rate before the large rebuild.
    healthy_rate: f64,
    /// The write rate during the throttled rebuild, if that lasted as long as the writes.
    foreground_rate: Option<f64>,
    /// The write rate after the throttled rebuild.
    recovered_rate: f64,
}

/// Runs the benchmark and prints its goals.
pub fn run(options: &Options, workdir: &Workdir, programs: &Path) -> Result<(), String> {
    let size = options.size_wanted().max(SIZE_BYTES_MIN);
    let mut cluster = start(options, workdir, programs, size)?;
    let measured = measure(&mut cluster, options.clients, size)?;
    let goals = goals(&measured);
    output::out(&format!(
        "writes: {:.0} MB/s before the large rebuild, {:.0} MB/s after the throttled one",
        measured.healthy_rate / 1e6,
        measured.recovered_rate / 1e6
    ));
    output::out(&format!("small rebuild: {}\nlarge rebuild: {}\n", measured.small, measured.large));
    for goal in &goals {
        let ratio = goal.ratio.map_or_else(|| "-".to_owned(), |ratio| format!("{ratio:.2}"));
        output::out(&format!("{:<54} {ratio:>5}  {}  {}", goal.text, goal.bound(), goal.verdict()));
    }
    if let Some(file) = &options.json {
        std::fs::write(file, format!("{:#}\n", report(size, &measured, &goals)))
            .map_err(|error| format!("{}: {error}", file.display()))?;
    }
    match goals.iter().find(|goal| options.strict && goal.verdict() != "met") {
        Some(goal) => Err(format!("{}: {}", goal.text, goal.verdict())),
        None => Ok(()),
    }
}

fn start(
    options: &Options,
    workdir: &Workdir,
    programs: &Path,
    size: u64,
) -> Result<LocalCluster, String> {
    // At the end, six devices hold 1.5 times `size` with its parity, which is 0.375 each.
    let device_bytes = (size / 2 + (128 << 20)).next_multiple_of(1 << 20);
    let needed = SERVERS as u64 * (DEVICES as u64 * device_bytes + LOG_BYTES);
    if !options.smoke && free_bytes(&workdir.path)? < needed + (options.reserve << 30) {
        return Err(format!(
            "{} MiB of disk space are needed beyond --reserve; choose a smaller --size",
            needed >> 20
        ));
    }
    output::progress(&format!(
        "bench: in {}; rebuild of {} MiB",
        workdir.path.display(),
        size >> 20
    ));
    let server = ServerSpec {
        buffer_bytes: Some(128 << 20),
        ..ServerSpec::on_files(LOG_BYTES, DEVICES, device_bytes)
    };
    let mut cluster = LocalCluster::create(ClusterSpec {
        partitions: Some(if options.smoke { 12 } else { 64 }),
        format_arguments: options.smoke.then(|| "--sparse".to_owned()).into_iter().collect(),
        // The measured rebuild must find all data in the buffer.
        automatic: false,
        ..ClusterSpec::new(programs, &workdir.path, vec![server; SERVERS])
    })?;
    cluster.bootstrap()?;
    cluster.wait_until_balanced(120)?;
    Ok(cluster)
}

fn measure(cluster: &mut LocalCluster, clients: u64, size: u64) -> Result<Measurements, String> {
    // The scrubber's reads would count as the rebuild's.
    bbadm(cluster, &["cluster", "set", "scrub-interval", "never"])?;
    bbadm(cluster, &["cluster", "set", "rebuild-share", "100"])?;
    let mut writers = Writers::new(cluster.addresses(), clients);
    writers.write(size / 8)?;
    let small = Ejection::start(cluster)?.finish(cluster)?;

    let healthy_rate = writers.write(size - size / 8)?;
    let large = Ejection::start(cluster)?.finish(cluster)?;

    bbadm(cluster, &["cluster", "set", "rebuild-share", THROTTLED_PERCENT])?;
    let mut throttled = Ejection::start(cluster)?;
    throttled.wait_for_progress(cluster)?;
    let foreground_rate = writers.write(size / 4)?;
    let foreground_rate = ejection::is_rebuilding(cluster)?.then_some(foreground_rate);
    throttled.finish(cluster)?;
    let recovered_rate = writers.write(size / 4)?;

    output::progress("bench: comparing all data");
    writers.verify()?;
    Ok(Measurements { small, large, healthy_rate, foreground_rate, recovered_rate })
}

fn goals(measured: &Measurements) -> [Goal; 5] {
    let Measurements { small, large, .. } = measured;
    let goal = |name, text, ratio: Option<f64>, bound| Goal {
        name,
        text,
        ratio: ratio.filter(|ratio| ratio.is_finite()),
        bound,
    };
    let per_lost = |bytes: u64| Some(bytes as f64 / large.lost_bytes as f64);
    [
        goal(
            "blocks_read",
            "blocks read per lost block",
            per_lost(large.read_bytes),
            Bound::AtMost(1.05 * DATA_BLOCKS),
        ),
        goal(
            "blocks_written",
            "blocks written per lost block",
            per_lost(large.written_bytes),
            Bound::AtMost(1.05),
        ),
        goal(
            "rate",
            "unthrottled rebuild / healthy sequential writes",
            large.rate.map(|rate| rate / measured.healthy_rate),
            Bound::AtLeast(0.5),
        ),
        goal(
            "foreground",
            "writes during a throttled rebuild / healthy writes",
            measured.foreground_rate.map(|rate| rate / measured.recovered_rate),
            Bound::AtLeast(0.7),
        ),
        goal(
            "memory",
            "servers' memory in a large rebuild / in a small one",
            Some(large.memory_growth() / small.memory_growth()),
            Bound::AtMost(1.05),
        ),
    ]
}

fn report(size: u64, measured: &Measurements, goals: &[Goal]) -> Value {
    let entry = |goal: &Goal| {
        let value =
            json!({ "ratio": goal.ratio, "bound": goal.bound(), "verdict": goal.verdict() });
        (goal.name.to_owned(), value)
    };
    json!({
        "version": 1,
        "size_bytes": size,
        "small": measured.small.to_json(),
        "large": measured.large.to_json(),
        "write_rates": {
            "healthy": measured.healthy_rate, "foreground": measured.foreground_rate,
            "recovered": measured.recovered_rate,
        },
        "goals": goals.iter().map(entry).collect::<Map<_, _>>(),
    })
}
